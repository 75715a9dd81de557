/** Starts worker threads that run one of Marmot's modules. */
import { isMainThread, type MessagePort, parentPort, Worker, workerData } from "node:worker_threads";
import { recoverWorkingDirectory } from "./working_directory.ts";

/** The build of the Bun executable defines this. */
declare const HAS_THREAD_BUNDLES: true | undefined;

/** scripts/build/compile.ts maps each name to its module. */
export type ThreadName = "gateway" | "routes" | "proxy" | "migration" | "files" | "chunks" | "backup";

interface ThreadStart<Data> {
  readonly marmotThread: ThreadName;
  readonly data: Data;
}

/** Returns the name of the current thread, or undefined if Marmot has not started it. */
function getThreadName(): ThreadName | undefined {
  return isMainThread ? undefined : (workerData as Partial<ThreadStart<unknown>> | undefined)?.marmotThread;
}

/**
 * Makes the calling module the program of a thread. In that thread, this runs `main` at once, so call it after the
 * module's other declarations.
 *
 * The thread loads the file that contains the module. In the Bun executable that file is the whole program, which
 * would cost each thread about 10 MB more, so the thread loads a bundle of its own.
 * @param url the module's `import.meta.url`
 * @returns A function that starts the thread, and passes a copy of its argument to `main`.
 */
export function defineThread<Data>(
  name: ThreadName,
  url: string,
  main: (data: Data, port: MessagePort) => void,
): (data: Data) => Worker {
  if (getThreadName() === name) main((workerData as ThreadStart<Data>).data, parentPort!);
  return (data) => {
    recoverWorkingDirectory();
    const file = typeof HAS_THREAD_BUNDLES === "undefined" ? new URL(url) : new URL(`${name}.js`, url);
    // Bun shows the name in /proc, and so in tools such as `top`.
    return new Worker(file, { name, workerData: { marmotThread: name, data } satisfies ThreadStart<Data> });
  };
}
