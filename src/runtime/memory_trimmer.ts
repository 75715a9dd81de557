/**
 * Returns freed memory to the operating system. The C library otherwise keeps what SQLite has freed after loading a large
 * schema or applying a backlog, because it can only shrink its heap from the end.
 */
import process from "node:process";
import { sleepUnlessAborted } from "../core/async.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { timeUntilTick } from "../core/ticks.ts";
import { loadHeapTrim } from "./libc.ts";

/** Trimming is repeated because prepared statements are freed only by a later garbage collection. */
const TRIM_INTERVAL_MS = 30_000;
/** A process that uses more than this share of a core would soon need the memory again. */
const MAX_CPU_SHARE = 0.25;

/** Trims the heap now, and again after each quiet interval until the signal is aborted. */
export async function runMemoryTrimmer(
  clock: Clock,
  signal: AbortSignal,
  trim: (() => void) | undefined = loadHeapTrim(),
): Promise<void> {
  if (trim === undefined) return;
  for (let isQuiet = true; !signal.aborted;) {
    if (isQuiet) trim();
    const [start, before] = [clock.now(), process.cpuUsage()];
    await sleepUnlessAborted(clock, timeUntilTick(start, TRIM_INTERVAL_MS), signal);
    const { user, system } = process.cpuUsage(before);
    isQuiet = (user + system) / 1_000 < MAX_CPU_SHARE * (clock.now() - start);
  }
}
