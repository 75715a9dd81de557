/** Runs one operation at a time on each path. Other paths do not wait for it, because it may wait for the broker. */
export class PathLocks {
  /** The last operation on each busy path. */
  readonly operations = new Map<string, Promise<unknown>>();

  /** @param signal fails the operations that have not started */
  constructor(private readonly signal: AbortSignal) {}

  async run<T>(path: string, operation: () => Promise<T>): Promise<T> {
    const start = () => (this.signal.throwIfAborted(), operation());
    const running = (this.operations.get(path) ?? Promise.resolve()).then(start, start);
    this.operations.set(path, running);
    try {
      return await running;
    } finally {
      if (this.operations.get(path) === running) this.operations.delete(path);
    }
  }
}
