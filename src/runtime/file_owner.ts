/** Opens a database that root has created to the application, which often runs as another user. */
import { closeSync, fchmodSync, fchownSync, fstatSync, statSync } from "node:fs";
import { dirname } from "node:path";
import process from "node:process";
import { errorMessage } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { openUntrusted } from "./files.ts";

const GROUP_WRITE = 0o020;
const GROUP_READ_WRITE = 0o060;
const STICKY = 0o1000;

/**
 * If Marmot runs as root, gives a new file the owner and group of its directory. The group gets access only if it could
 * replace the file anyway. The file must not be open, because closing a descriptor releases SQLite's locks.
 */
export function giveToDirectoryOwner(path: string, log: Log): void {
  if (process.geteuid?.() !== 0) return;
  const { uid, gid, mode } = statSync(dirname(path));
  const descriptor = openUntrusted(path);
  try {
    const file = fstatSync(descriptor);
    if (file.nlink > 1) throw new Error("it has another hard link");
    if ((mode & (GROUP_WRITE | STICKY)) === GROUP_WRITE) fchmodSync(descriptor, file.mode & 0o777 | GROUP_READ_WRITE);
    if (file.uid !== uid || file.gid !== gid) fchownSync(descriptor, uid, gid);
  } catch (error) {
    log.warn("cannot give the database to its directory's owner; check that the application can write to it", {
      reason: errorMessage(error),
    });
  } finally {
    closeSync(descriptor);
  }
}
