/** File system helpers for the torture test. */
import { existsSync } from "node:fs";
import { rm, stat } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";

const RETRY_DELAY_MS = 200;
const REMOVE_ATTEMPTS = 50;

/** Returns the size of a file in bytes, or 0 if it does not exist. */
export async function fileSize(path: string): Promise<number> {
  return await stat(path).then(({ size }) => size, () => 0);
}

/** Deletes a path recursively. Retries because the broker of a killed node may briefly continue to write. */
export async function removeAll(path: string): Promise<void> {
  for (let attemptsLeft = REMOVE_ATTEMPTS; existsSync(path); attemptsLeft--) {
    await rm(path, { recursive: true, force: true }).catch((error) => {
      if (attemptsLeft === 0) throw error;
    });
    await sleep(RETRY_DELAY_MS);
  }
}
