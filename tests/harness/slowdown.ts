/** Corrects time measurements for the load that other processes put on the machine. */
import process from "node:process";

/** The CPU time to spend on one measurement. */
const SPIN_MS = 60;

/** Returns the ratio of elapsed time to CPU time for a busy loop. The ratio is 1 on an idle machine. */
export function measureSlowdown(): number {
  const started = performance.now();
  const before = process.cpuUsage();
  let used = 0;
  while (used < SPIN_MS) {
    const { user, system } = process.cpuUsage(before);
    used = (user + system) / 1_000;
  }
  return Math.max(1, (performance.now() - started) / used);
}

/** Estimates how many milliseconds `action` would take on an idle machine, using the slowdown before and after it. */
export async function measureAdjustedMs(action: () => Promise<unknown>): Promise<number> {
  const before = measureSlowdown();
  const started = performance.now();
  await action();
  const elapsedMs = performance.now() - started;
  return elapsedMs / Math.max(before, measureSlowdown());
}
