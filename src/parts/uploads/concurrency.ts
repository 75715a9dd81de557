/** Lets operations on many files or blocks share their waits for the disk and the network. */
import { setImmediate } from "node:timers/promises";

export const CONCURRENT_FILES = 32;

/** Starts no further action after a failure, and rejects once the running ones have ended. */
export async function forEachConcurrently<T>(
  items: Iterable<T>,
  limit: number,
  action: (item: T) => Promise<unknown>,
): Promise<void> {
  const iterator = items[Symbol.iterator]();
  const errors: unknown[] = [];
  const work = async (first: IteratorResult<T>) => {
    for (let next = first; !next.done && errors.length === 0; next = iterator.next()) await action(next.value);
  };
  const workers: Promise<unknown>[] = [];
  while (workers.length < limit) {
    const first = iterator.next();
    if (first.done) break;
    workers.push(work(first).catch((error) => errors.push(error)));
  }
  await Promise.all(workers);
  if (errors.length > 0) throw errors[0];
}

/** Combines the calls of one turn of the event loop into one call of `run`, which returns a result for each item. */
export function batchCalls<T, R>(run: (items: readonly T[]) => R[] | Promise<R[]>): (item: T) => Promise<R> {
  let waiting: T[] = [];
  let results: Promise<R[]>;
  const runWaiting = () => {
    const items = waiting;
    waiting = [];
    return run(items);
  };
  return async (item) => {
    const index = waiting.push(item) - 1;
    if (index === 0) results = setImmediate().then(runWaiting);
    return (await results)[index]!;
  };
}

/** Resumes all callers together, so that they can share a sync. */
export const fallIntoStep: () => Promise<void> = batchCalls<void, void>(() => []);

let lastTurn: Promise<void> = Promise.resolve();

/** Resumes one caller per turn of the event loop, so that many busy callers cannot starve the node's connections. */
export function waitForTurn(): Promise<void> {
  return lastTurn = lastTurn.then(() => setImmediate());
}

/** Limits how many operations run at once. They start in the order of their calls. */
export class Slots {
  private used = 0;
  private readonly waiting: (() => void)[] = [];

  constructor(public limit: number) {}

  async take(): Promise<Disposable> {
    await new Promise<void>((resolve) => {
      this.waiting.push(resolve);
      this.admit();
    });
    return { [Symbol.dispose]: () => (this.used--, this.admit()) };
  }

  recordTransfer(isSlow: boolean, maxLimit: number): void {
    this.limit = isSlow ? Math.ceil(this.limit / 2) : Math.min(maxLimit, this.limit + 1);
  }

  private admit(): void {
    for (; this.used < this.limit && this.waiting.length > 0; this.used++) this.waiting.shift()!();
  }
}
