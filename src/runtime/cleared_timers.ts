/**
 * Keeps a cleared timer from firing on Deno 2.6. That version collects the due timers before it completes I/O, and runs
 * them even if the code that awaited the I/O has cleared them. A timeout could thus release a lease that is in use.
 */
import process from "node:process";

/** Replaces this thread's global timer functions if necessary. Call it only in threads that belong to Marmot. */
export function guardClearedTimers(): void {
  if (!process.versions.deno?.startsWith("2.6.")) return;
  const { setTimeout, setInterval, clearTimeout } = globalThis;
  const active = new Set<Parameters<typeof clearTimeout>[0]>();
  const guard =
    (start: typeof setInterval) => (action: (...args: unknown[]) => void, ms?: number, ...args: unknown[]) => {
      const timer = start(() => {
        if (!active.has(timer)) return;
        if (start === setTimeout) active.delete(timer);
        action(...args);
      }, ms);
      active.add(timer);
      return timer;
    };
  const clear: typeof clearTimeout = (timer) => {
    active.delete(timer);
    clearTimeout(timer);
  };
  Object.assign(globalThis, { setTimeout: guard(setTimeout), clearTimeout: clear });
  Object.assign(globalThis, { setInterval: guard(setInterval), clearInterval: clear });
}
