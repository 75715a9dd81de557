/** Lets a process that polls the database ask the node for the commits that it postpones. */
import { existsSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { errorCode } from "../core/errors.ts";

const FILE_NAME = "commit-request";
/** A caller that cannot write the data directory waits until the node commits by itself. */
const EXPECTED_CODES = ["EEXIST", "EACCES", "EPERM", "EROFS", "ENOENT", "ENOSPC", "EDQUOT"];

/** Call it at every poll. Beside leased work, the node ignores a single request, which a finished wait may have left. */
export function requestCommit(folder: string): void {
  try {
    writeFileSync(join(folder, FILE_NAME), "", { flag: "wx", mode: 0o600 });
  } catch (error) {
    if (!EXPECTED_CODES.includes(errorCode(error) ?? "")) throw error;
  }
}

/** Returns true if a commit has been requested since the previous call. */
export function takeCommitRequest(folder: string): boolean {
  const exists = existsSync(join(folder, FILE_NAME));
  if (exists) rmSync(join(folder, FILE_NAME), { force: true });
  return exists;
}
