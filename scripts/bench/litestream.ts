/** Litestream, beside which snapshots are measured where it is there. */
import { runProgram } from "../../tests/harness/process.ts";

const ON_PATH = "litestream";

export interface Litestream {
  readonly program: string;
  /** with its version */
  readonly name: string;
}

/**
 * @param path of its program; left out: the one on PATH
 * @returns undefined when there is none on PATH
 */
export async function findLitestream(path?: string): Promise<Litestream | undefined> {
  const program = path ?? ON_PATH;
  const answer = await runProgram([program, "version"]).catch((error: Error) => error);
  if (!(answer instanceof Error) && answer.code === 0) {
    return { program, name: `Litestream ${answer.stdout.trim().replace(/^v/, "")}` };
  }
  if (path === undefined) return undefined;
  throw new Error(`Cannot run ${path}: ${answer instanceof Error ? answer.message : answer.stderr}`);
}
