/** Lets another process see why the node postpones a commit, ask for that commit and wait for it. */
import { existsSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { errorCode } from "../core/errors.ts";
import { pollUntil } from "../core/retry.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { findDatabase } from "./data_directory.ts";

export type CommitWaitReason =
  | "application"
  | "leased_work"
  | "short_work"
  | "start"
  | "schema"
  | "batch"
  | "throttle"
  | "window";

export const COMMIT_WAITS: Readonly<Record<CommitWaitReason, string>> = {
  application: "the application to pause; it only deletes entries that the cluster already has",
  leased_work: "the work under the write lease to end or pause",
  short_work: "work under the write lease that has just begun",
  start: "the application to finish its start or pause",
  schema: "a schema change",
  batch: "more messages to share it",
  throttle: "the application's share of the write lock",
  window: "a gap between the application's transactions",
};

const POLL_INTERVAL_MS = 50;
const FILE_NAME = "commit-request";
/** A caller that cannot write the data directory waits until the node commits by itself. */
const EXPECTED_CODES = ["EEXIST", "EACCES", "EPERM", "EROFS", "ENOENT", "ENOSPC", "EDQUOT"];

/** Waits for a condition that depends on the node's commits. Returns false after the timeout. */
export function waitForCommit(
  dbPath: string,
  condition: () => boolean,
  { clock, signal }: { readonly clock: Clock; readonly signal: AbortSignal },
  timeoutMs?: number,
): Promise<boolean> {
  const { folder } = findDatabase(dbPath, false);
  const check = () => {
    if (condition()) return true;
    requestCommit(folder);
    return false;
  };
  return pollUntil(check, POLL_INTERVAL_MS, clock, signal, timeoutMs);
}

/** The request must be repeated, because the node ignores one that precedes the postponement. */
export function requestCommit(folder: string): void {
  try {
    writeFileSync(join(folder, FILE_NAME), "", { flag: "wx", mode: 0o600 });
  } catch (error) {
    if (!EXPECTED_CODES.includes(errorCode(error) ?? "")) throw error;
  }
}

/** Returns true if a commit has been requested since the previous call. */
export function takeCommitRequest(folder: string): boolean {
  const exists = existsSync(join(folder, FILE_NAME));
  if (exists) rmSync(join(folder, FILE_NAME), { force: true });
  return exists;
}
