/**
 * Returns freed memory to the operating system. The C library otherwise keeps what SQLite has freed after loading a large
 * schema or applying a backlog, because it can only shrink its heap from the end.
 */
import { sleepUnlessAborted } from "../core/async.ts";
import type { Clock } from "../core/runtime_interface.ts";
import { timeUntilTick } from "../core/ticks.ts";
import { loadHeapTrim } from "./libc.ts";
import { hasLittleMemory } from "./memory_limit.ts";
import { shrinkHeapAfterTransfer } from "./buffer_collector.ts";

/** Trimming is repeated because prepared statements are freed only by a later garbage collection. */
const TRIM_INTERVAL_MS = 30_000;
/** The interval on a machine with little memory, where the next thread needs what the previous one has freed. */
const SMALL_TRIM_INTERVAL_MS = 1_000;

/** Trims the heap until the signal is aborted. A busy node needs it too: it cannot reuse what another thread freed. */
export async function runMemoryTrimmer(
  clock: Clock,
  signal: AbortSignal,
  trim: (() => void) | undefined = loadHeapTrim(),
): Promise<void> {
  if (trim === undefined) return;
  const intervalMs = hasLittleMemory() ? SMALL_TRIM_INTERVAL_MS : TRIM_INTERVAL_MS;
  while (!signal.aborted) {
    if (hasLittleMemory()) shrinkHeapAfterTransfer();
    trim();
    await sleepUnlessAborted(clock, timeUntilTick(clock.now(), intervalMs), signal);
  }
}
