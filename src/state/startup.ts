/**
 * Tells commands that a node has its lock but has not finished starting, and what it is waiting for. This is not part
 * of status.json, whose absence marks a new node and whose old cursors reveal a restored file.
 */
import { existsSync } from "node:fs";
import { errorMessage } from "../core/errors.ts";
import { pollUntil } from "../core/retry.ts";
import type { Clock, Log, Runtime } from "../core/runtime_interface.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import {
  describeStartup,
  hasFile,
  type NodePlace,
  readStartupStep,
  startupMarkerPath,
  tryLockNode,
} from "./data_directory.ts";
import type { DatabasePaths } from "./database_paths.ts";

const POLL_INTERVAL_MS = 50;
/** Any positive time outwaits a probe that is testing the lock. */
const LOCK_WAIT_MS = 1;
/** How long a command waits for a node to start or to install a new schema. */
export const STARTUP_WAIT_MS = 15_000;

/** Marks the node as starting until the result is disposed. The caller must hold the node's lock. */
export function markStarting(folder: string, log: Log, step = "preparing the database and connecting"): Disposable {
  try {
    writeFileAtomic(startupMarkerPath(folder), step, { sync: false });
  } catch (error) {
    // A full disk must not prevent the start, and the node reports it when it writes its status.
    log.debug("cannot record the progress of the start", { reason: errorMessage(error) });
  }
  return { [Symbol.dispose]: () => rmSync(startupMarkerPath(folder), { force: true }) };
}

/** Records what the node is waiting for, unless it has started. */
export function recordStartupWait(folder: string, log: Log, reason: string | undefined): void {
  if (existsSync(startupMarkerPath(folder))) markStarting(folder, log, reason);
}

/**
 * Runs a step that precedes the database file, so that commands and probes can say what the node is waiting for.
 * @param action receives a runtime that records its waits
 */
export async function withStartupStep<T>(
  paths: DatabasePaths,
  step: string,
  runtime: Runtime,
  action: (runtime: Runtime) => Promise<T>,
): Promise<T> {
  // Another process that has the lock reports its own progress.
  const lock = hasFile(paths.dbPath) ? undefined : tryLockNode({ ...paths, created: false }, LOCK_WAIT_MS);
  if (lock === undefined) return await action(runtime);
  try {
    using _starting = markStarting(paths.folder, runtime.log, step);
    const onWait = (reason = step) => recordStartupWait(paths.folder, runtime.log, reason);
    return await action(Object.setPrototypeOf({ ...runtime, onWait }, runtime));
  } finally {
    lock.release();
  }
}

/**
 * Waits briefly until the node has started or stopped, or until the caller has what it needs.
 * @returns the reason why it gave up, if it did
 */
export async function waitForStartup(
  place: NodePlace,
  clock: Clock,
  isSufficient: () => boolean = () => false,
): Promise<string | undefined> {
  const isOver = () => readStartupStep(place) === undefined || isSufficient();
  if (await pollUntil(isOver, POLL_INTERVAL_MS, clock, new AbortController().signal, STARTUP_WAIT_MS)) return undefined;
  const step = readStartupStep(place);
  return step && describeStartup(step);
}
