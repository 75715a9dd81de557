/** Finds SQLite files that change next to a site's data, although no node replicates them. */
import { createReadStream, existsSync } from "node:fs";
import { readdir, stat } from "node:fs/promises";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { errorCode } from "../../core/errors.ts";
import { isRunning, lockFilePath } from "../../state/data_directory.ts";

const SQLITE_HEADER = "SQLite format 3\0";
/** SQLite's companion files, and Marmot's temporary ones. */
const IGNORED_NAME = /-(wal|shm|journal)$|\.marmot-/;
const INACCESSIBLE = ["ENOENT", "ENOTDIR", "ELOOP", "EACCES", "EPERM"];
/** A file that was written once, and has been closed and unchanged for this many scans, is a copy such as a backup. */
const COPY_IDLE_SCANS = 6;

interface Suspect {
  readonly idleScans: number;
  /** It has changed again after a pause. */
  readonly isInUse: boolean;
}

/**
 * Finds the SQLite files that have changed since its first scan. Closing a file drops this process's locks on it, so
 * the process must have no other database open in these directories than the listed ones.
 */
export class UnlistedDatabases {
  private stamps: ReadonlyMap<string, string> | undefined;
  private suspects = new Map<string, Suspect>();

  constructor(private readonly listed: readonly string[], private readonly directories: readonly string[]) {}

  get scannedFiles(): number {
    return this.stamps?.size ?? 0;
  }

  /** A file that is in use stays in the result until it is removed, or another node replicates it. */
  async scan(): Promise<string[]> {
    const stamps = await this.readStamps();
    const suspects = new Map<string, Suspect>();
    for (const [path, stamp] of stamps) {
      const hasChanged = this.stamps !== undefined && this.stamps.get(path) !== stamp;
      const isSuspect = this.suspects.has(path) || (hasChanged && await isSqlite(path));
      if (!isSuspect || hasOwnNode(path)) continue;
      const { idleScans = 0, isInUse = false } = this.suspects.get(path) ?? {};
      suspects.set(path, {
        idleScans: hasChanged ? 0 : idleScans + 1,
        isInUse: isInUse || (hasChanged && idleScans > 0),
      });
    }
    this.stamps = stamps;
    this.suspects = suspects;
    const isReported = (path: string, { idleScans, isInUse }: Suspect) =>
      isInUse || idleScans < COPY_IDLE_SCANS || existsSync(`${path}-wal`);
    return [...suspects].filter((entry) => isReported(...entry)).map(([path]) => path).sort();
  }

  private async readStamps(): Promise<Map<string, string>> {
    const candidates = new Map<string, readonly [path: string, stamp: string]>();
    for (const directory of new Set(this.directories)) {
      const names = new Set(await ifAccessible(readdir(directory)));
      for (const name of names) {
        const path = join(directory, name);
        if (IGNORED_NAME.test(name) || this.listed.includes(path)) continue;
        const file = await ifAccessible(stat(path));
        if (!file?.isFile()) continue;
        const wal = names.has(`${name}-wal`) ? await ifAccessible(stat(`${path}-wal`)) : undefined;
        // A reader also creates a WAL, but leaves it empty.
        const stamp = [file.size, file.mtimeMs, wal?.size ? wal.mtimeMs : 0].join();
        candidates.set(`${file.dev} ${file.ino}`, [path, stamp]);
      }
    }
    // A link gives a listed database another name.
    for (const path of this.listed) {
      const file = await ifAccessible(stat(path));
      if (file !== undefined) candidates.delete(`${file.dev} ${file.ino}`);
    }
    return new Map(candidates.values());
  }
}

async function isSqlite(path: string): Promise<boolean> {
  return await ifAccessible(text(createReadStream(path, { end: SQLITE_HEADER.length - 1 }))) === SQLITE_HEADER;
}

function hasOwnNode(dbPath: string): boolean {
  const place = { dbPath, folder: `${dbPath}-marmot`, created: false };
  // The data directory of another user's node is not accessible.
  return existsSync(lockFilePath(place)) && isRunning(place);
}

/** Other programs' files come and go, and need not be readable. */
function ifAccessible<T>(reading: Promise<T>): Promise<T | undefined> {
  return reading.catch((error) => INACCESSIBLE.includes(errorCode(error) ?? "") ? undefined : Promise.reject(error));
}
