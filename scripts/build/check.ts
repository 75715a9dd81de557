/** Runs packaging/check.mjs on a new executable. */
import { execFile } from "node:child_process";
import { dirname, resolve } from "node:path";
import { execPath } from "node:process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

const SCRIPT = fileURLToPath(new URL("../../packaging/check.mjs", import.meta.url));

export class FailedCheckError extends Error {
  /** @param report the output of the check */
  constructor(runtime: string, readonly report: string) {
    super(`Cannot build with ${runtime}: the executable does not work on this machine. ${report}`);
  }
}

/**
 * Returns the check's report.
 * @param runtime the name and version of the executable's runtime, for the error
 * @throws FailedCheckError
 */
export async function runCheck(program: string, runtime: string): Promise<string> {
  const args = ["run", "--quiet", "--allow-all", "--no-config", SCRIPT, resolve(program)];
  const { stdout } = await promisify(execFile)(execPath, args, { cwd: dirname(program) })
    .catch((error: { stderr?: string; message: string }) => {
      throw new FailedCheckError(runtime, (error.stderr || error.message).trim());
    });
  return stdout.trim();
}
