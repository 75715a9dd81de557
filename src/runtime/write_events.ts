/**
 * Reports writes to a file on Deno and Linux. Deno's own watcher also wakes two threads whenever any process opens or
 * closes the file, which PHP and Django do for every page.
 */
import { IN, type Inotify, openInotify } from "./inotify.ts";
import { loadReadableWait, type ReadableWait } from "./libc.ts";

/** Closing the last watch ends the wait at once. This bounds it for a worker that is terminated instead. */
const WAIT_MS = 10_000;

/** @param hasEnded whether the file was moved or deleted, or events were lost. The watch must then be closed. */
type Listener = (hasEnded: boolean) => void;

/** All watches share one inotify instance and one waiting thread, because both are scarce. */
let shared: WriteEvents | undefined;

/** Returns undefined on other runtimes and systems, and if no watch is available. */
export function watchWrites(path: string, listener: Listener, mask: number = IN.MODIFY): { close(): void } | undefined {
  if (shared === undefined) {
    const wait = loadReadableWait();
    const inotify = wait && openInotify();
    if (wait !== undefined && inotify !== undefined) shared = new WriteEvents(inotify, wait);
  }
  return shared?.watch(path, listener, mask);
}

class WriteEvents {
  /** Watches of the same file have the same number. */
  private readonly listeners = new Map<number, Set<Listener>>();
  private isDispatching = false;

  constructor(private readonly inotify: Inotify, private readonly wait: ReadableWait) {}

  watch(path: string, listener: Listener, mask: number): { close(): void } | undefined {
    const watch = this.inotify.watch(path, mask | IN.MOVE_DELETE_SELF);
    if (watch === undefined) return undefined;
    const listeners = this.listeners.get(watch) ?? new Set();
    this.listeners.set(watch, listeners.add(listener));
    if (!this.isDispatching) void this.dispatch();
    return {
      close: () => {
        if (!listeners.delete(listener) || listeners.size > 0) return;
        this.listeners.delete(watch);
        this.inotify.unwatch(watch);
      },
    };
  }

  private async dispatch(): Promise<void> {
    this.isDispatching = true;
    while (this.listeners.size > 0) {
      await this.wait(this.inotify.descriptor, WAIT_MS);
      for (const { watch, mask } of this.inotify.read()) {
        for (const affected of mask === IN.Q_OVERFLOW ? [...this.listeners.keys()] : [watch]) {
          this.listeners.get(affected)?.forEach((listener) => listener(mask !== IN.MODIFY));
        }
      }
    }
    this.isDispatching = false;
  }
}
