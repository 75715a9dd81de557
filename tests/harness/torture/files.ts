/** What is done to the files of a node beside SQLite. */
import { existsSync } from "node:fs";
import { rm, stat } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";

const LOOK_MS = 200;
const REMOVE_ATTEMPTS = 50;

export async function sizeOf(path: string): Promise<number> {
  return await stat(path).then(({ size }) => size, () => 0);
}

/** The broker of a node that was killed writes on for a moment. */
export async function removeAll(path: string): Promise<void> {
  for (let left = REMOVE_ATTEMPTS; existsSync(path); left--) {
    await rm(path, { recursive: true, force: true }).catch((error) => {
      if (left === 0) throw error;
    });
    await sleep(LOOK_MS);
  }
}
