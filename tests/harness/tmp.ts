/** Creates temporary directories for tests. */
import { lstatSync } from "node:fs";
import { mkdtemp, realpath, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";

export interface TempFolder extends AsyncDisposable {
  /** The absolute path, with symbolic links resolved. */
  readonly path: string;
  /** Returns a path inside the directory. */
  file(...names: string[]): string;
}

/** Creates a directory that is deleted when it is disposed of: `await using folder = await tempFolder();` */
export async function tempFolder(): Promise<TempFolder> {
  const path = await realpath(await mkdtemp(join(tmpdir(), "marmot-test-")));
  return {
    path,
    file: (...names) => join(path, ...names),
    [Symbol.asyncDispose]: () => rm(path, { recursive: true, force: true, maxRetries: 5, retryDelay: 50 }),
  };
}

/** A filter for `cpSync`, which rejects the socket in the data directory of a running or killed node. */
export function isCopyable(path: string): boolean {
  return !lstatSync(path).isSocket();
}
