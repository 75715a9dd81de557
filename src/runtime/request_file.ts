/** Lets a process ask the running node for something by giving a file a size, which needs no disk space. */
import { constants, existsSync, ftruncateSync, openSync, type Stats, statSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { msSince } from "../core/problems.ts";
import { alignDelay } from "../core/ticks.ts";
import { writeFileAtomic } from "./atomic_file.ts";
import { watchFile } from "./file_watcher.ts";
import { closeOnExit } from "./files.ts";

/** In case the file system reports no writes. */
const CHECK_INTERVAL_MS = 5_000;
const RETRY_MS = 1_000;
const POLL_INTERVAL_MS = 10;

/** Follows no link, because a command may run as root in another user's directory. */
export function setRequested(path: string, isRequested: boolean): void {
  using file = closeOnExit(openSync(path, constants.O_WRONLY | constants.O_NOFOLLOW));
  ftruncateSync(file.descriptor, Number(isRequested));
}

/** Waits until the request is answered or overdue. Returns false if the caller cannot write the file. */
export async function sendRequest(path: string, mayAnswer: () => boolean): Promise<boolean> {
  if (!existsSync(path) || !mayAnswer()) return true;
  const isPending = ({ size, mtime }: Stats) => size > 0 && Math.abs(msSince(mtime)) < CHECK_INTERVAL_MS + RETRY_MS;
  try {
    if (statSync(path).size === 0) setRequested(path, true);
    while (isPending(statSync(path)) && mayAnswer()) await sleep(POLL_INTERVAL_MS);
    return true;
  } catch {
    return false;
  }
}

/** Runs until the signal is aborted. */
export async function answerRequests(
  path: string,
  answer: () => unknown,
  onError: (error: unknown) => void,
  signal: AbortSignal,
): Promise<void> {
  const watcher = watchFile(path);
  while (!signal.aborted) {
    try {
      if (!existsSync(path)) writeFileAtomic(path, "", { sync: false });
      if (statSync(path).size > 0) {
        await answer();
        setRequested(path, false);
      }
      await watcher.wait(alignDelay(performance.now(), CHECK_INTERVAL_MS), signal);
    } catch (error) {
      if (signal.aborted) break;
      onError(error);
      await sleep(RETRY_MS, undefined, { ref: false });
    }
  }
  watcher.close();
}
