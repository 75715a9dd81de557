/**
 * Tells commands that a node has its lock but has not finished starting, and what it is waiting for. This is not part
 * of status.json, whose absence marks a new node and whose old cursors reveal a restored file.
 */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { errorMessage } from "../core/errors.ts";
import { pollUntil } from "../core/retry.ts";
import type { Clock, Log } from "../core/runtime_interface.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists } from "../runtime/files.ts";
import { isRunning, type NodePlace } from "./data_directory.ts";

const POLL_INTERVAL_MS = 50;
/** How long a command waits for a node to start or to install a new schema. */
export const STARTUP_WAIT_MS = 15_000;

function markerPath(folder: string): string {
  return join(folder, "starting");
}

/** Marks the node as starting until the result is disposed. The caller must hold the node's lock. */
export function markStarting(folder: string, log: Log, step = "preparing the database and connecting"): Disposable {
  try {
    writeFileAtomic(markerPath(folder), step, { sync: false });
  } catch (error) {
    // A full disk must not prevent the start, and the node reports it when it writes its status.
    log.debug("cannot record the progress of the start", { reason: errorMessage(error) });
  }
  return { [Symbol.dispose]: () => rmSync(markerPath(folder), { force: true }) };
}

/** Records what the node is waiting for, unless it has started. */
export function recordStartupWait(folder: string, log: Log, reason: string | undefined): void {
  if (existsSync(markerPath(folder))) markStarting(folder, log, reason);
}

/** Returns what a starting node is doing, or undefined if it has started or is not running. */
export function readStartupStep(place: NodePlace): string | undefined {
  return existsSync(markerPath(place.folder)) && isRunning(place) ? readIfExists(markerPath(place.folder)) : undefined;
}

export function describeStartup(step: string): string {
  return `Marmot is still starting (${step})`;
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
