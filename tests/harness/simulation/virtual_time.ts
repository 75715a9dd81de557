/**
 * Implements a clock that jumps from event to event, so that nothing waits and a seed determines the order of events.
 */

/** Stops a runaway history. A normal one has a few thousand events. */
const MAX_EVENTS = 500_000;

interface Event {
  readonly time: number;
  readonly order: number;
  action: (() => void) | undefined;
}

export interface Timer {
  cancel(): void;
}

export class VirtualTime {
  /** The current time in milliseconds. */
  now = 0;
  events = 0;
  /** Work that takes real time. No event runs until it has finished. */
  realTimeWork: Promise<unknown> | undefined;
  private readonly heap: Event[] = [];
  private count = 0;

  /** Runs no further event until the returned function is called. */
  hold(): () => void {
    const { promise, resolve } = Promise.withResolvers<void>();
    this.realTimeWork = Promise.all([this.realTimeWork, promise]);
    return resolve;
  }

  after(delay: number, action: () => void): Timer {
    const event: Event = { time: this.now + Math.max(0, delay), order: this.count++, action };
    this.push(event);
    return { cancel: () => event.action = undefined };
  }

  /**
   * Runs the next event that is due by `limit`, and the promise callbacks that it triggers.
   * @returns false if no event is due, after advancing the time to `limit`
   */
  async step(limit: number): Promise<boolean> {
    for (;;) {
      const event = this.heap[0];
      if (event === undefined || event.time > limit) {
        this.now = Math.max(this.now, limit);
        return false;
      }
      this.pop();
      if (event.action === undefined) continue;
      this.now = event.time;
      if (++this.events > MAX_EVENTS) throw new Error("the history exceeded the event limit");
      event.action();
      await settled();
      for (let work = this.realTimeWork; work !== undefined; work = this.realTimeWork) {
        this.realTimeWork = undefined;
        await work;
        await settled();
      }
      return true;
    }
  }

  private push(event: Event): void {
    const { heap } = this;
    let at = heap.length;
    heap.push(event);
    while (at > 0) {
      const parent = (at - 1) >> 1;
      if (!isEarlier(event, heap[parent]!)) break;
      heap[at] = heap[parent]!;
      at = parent;
    }
    heap[at] = event;
  }

  private pop(): void {
    const { heap } = this;
    const last = heap.pop()!;
    if (heap.length === 0) return;
    let at = 0;
    for (;;) {
      let child = 2 * at + 1;
      if (child >= heap.length) break;
      if (child + 1 < heap.length && isEarlier(heap[child + 1]!, heap[child]!)) child++;
      if (!isEarlier(heap[child]!, last)) break;
      heap[at] = heap[child]!;
      at = child;
    }
    heap[at] = last;
  }
}

function isEarlier(a: Event, b: Event): boolean {
  return a.time < b.time || (a.time === b.time && a.order < b.order);
}

/** Resolves after all queued promise callbacks have run, by waiting for a turn of the real event loop. */
export function settled(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}

/** Returns a promise that never settles, for the waits of a killed process. */
export function never<T>(): Promise<T> {
  return new Promise<T>(() => {});
}
