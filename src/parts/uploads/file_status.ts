/** Reads a file's status for large scans. On Deno, node:fs takes five times as long as the runtime's own call. */
import { lstatSync, type Stats } from "node:fs";
import process from "node:process";

export type FileStatus = Pick<Stats, "ino" | "size" | "mode" | "mtimeMs" | "ctimeMs" | "isDirectory">;

const USES_DENO = process.versions.deno !== undefined && process.platform !== "win32";

/** Does not follow a link. Returns undefined if the path does not exist. */
export function readFileStatus(path: string): FileStatus | undefined {
  try {
    if (USES_DENO) {
      const { ino, size, mode, mtime, ctime, isDirectory } = Deno.lstatSync(path);
      return { ino: ino!, size, mode: mode!, mtimeMs: +mtime!, ctimeMs: +ctime!, isDirectory: () => isDirectory };
    }
  } catch {
    // node:fs reports the failure with its usual code.
  }
  return lstatSync(path, { throwIfNoEntry: false });
}
