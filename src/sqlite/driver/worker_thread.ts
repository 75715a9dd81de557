/**
 * Runs long work in threads: that of SQLite, which answers no signal meanwhile, and that which would keep Marmot's own thread from
 * everything else.
 */
import { Worker } from "node:worker_threads";

/** Of such work, as `nice` counts: applications come first, and Marmot's own thread */
const NICENESS = 10;

/** What a thread answers with. An Error would lose its code on the way. */
type Answer<Result> =
  | { readonly result: Result }
  | { readonly failure: { readonly message: string; readonly errcode: unknown; readonly code: unknown } };

/**
 * A thread that does one kind of work, one piece after the other. The text of `work` is the thread's program, so that an
 * executable needs no second file: it may use nothing from outside itself.
 */
export class Thread<Data, Result> implements AsyncDisposable {
  private readonly worker: Worker;
  private readonly waiting: PromiseWithResolvers<Result>[] = [];

  constructor(work: (data: Data) => Result | Promise<Result>, niceness: number = NICENESS) {
    const program = `
      const { parentPort } = process.getBuiltinModule("node:worker_threads");
      try {
        const thread = process.getBuiltinModule("node:fs").readlinkSync("/proc/thread-self").split("/").at(-1);
        process.getBuiltinModule("node:os").setPriority(Number(thread), ${niceness});
      } catch { /* only Linux has priorities for threads */ }
      const work = ${work};
      const answer = (result) =>
        parentPort.postMessage({ result }, result?.data instanceof ArrayBuffer ? [result.data] : []);
      const failed = ({ message, errcode, code }) => parentPort.postMessage({ failure: { message, errcode, code } });
      let turn = Promise.resolve();
      parentPort.on("message", (data) => turn = turn.then(() => work(data)).then(answer, failed));`;
    this.worker = new Worker(program, { eval: true });
    this.worker.on("message", (answer: Answer<Result>) => {
      const { resolve, reject } = this.waiting.shift()!;
      if ("result" in answer) return resolve(answer.result);
      const { message, ...codes } = answer.failure;
      reject(Object.assign(new Error(message), codes));
    });
    this.worker.on("error", (error) => {
      for (const { reject } of this.waiting.splice(0)) reject(error);
    });
  }

  /**
   * @param data its `data`, if that is an ArrayBuffer, moves to the thread, and that of the result comes back so
   * @param signal left out for what is to be done in any case
   * @returns what the work returns. Rejects with what it throws, or, at once, with the signal's reason
   */
  async run(data: Data, signal?: AbortSignal): Promise<Result> {
    signal?.throwIfAborted();
    const done = Promise.withResolvers<Result>();
    this.waiting.push(done);
    const moved = (data as { data?: unknown } | null)?.data;
    this.worker.postMessage(data, moved instanceof ArrayBuffer ? [moved] : []);
    const abort = () => done.reject(signal?.reason);
    signal?.addEventListener("abort", abort, { once: true });
    try {
      return await done.promise;
    } finally {
      signal?.removeEventListener("abort", abort);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.worker.terminate();
  }
}

/** Runs `work` on `data` in a thread that ends with it: see Thread. */
export async function inThread<Data, Result>(
  work: (data: Data) => Result | Promise<Result>,
  data: Data,
  signal: AbortSignal,
): Promise<Result> {
  signal.throwIfAborted();
  await using thread = new Thread(work);
  return await thread.run(data, signal);
}
