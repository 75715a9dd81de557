/** Tells a SQLite database that an application uses from one that is merely stored, such as an upload or an export. */
import { Buffer } from "node:buffer";
import { existsSync, lstatSync, readdirSync, readlinkSync, readSync } from "node:fs";
import { errorCode, unlessFailing } from "../../core/errors.ts";
import { closeOnExit, openUntrusted } from "../../runtime/files.ts";

const HEADER = Buffer.from("SQLite format 3\0");
const MIN_PAGE_BYTES = 512;
const OWNER_WRITE_BIT = 0o200;
const INACCESSIBLE = ["ENOENT", "ESRCH", "ENOTDIR", "ELOOP", "EACCES", "EPERM"];

export class LiveDatabases {
  /** For each database, the entry of /proc that last had it open. A search reads those of all processes. */
  private readonly writers = new Map<string, string>();

  /** @param size that of the file, or 0 if it is missing or not a regular file */
  has(file: string, size: number): boolean {
    if (existsSync(`${file}-shm`) && existsSync(`${file}-wal`)) return true;
    if (size === 0 || size % MIN_PAGE_BYTES !== 0 || !ifAccessible(() => hasHeader(file))) return false;
    if (["-journal", "-wal"].some((suffix) => existsSync(file + suffix) && readSize(file + suffix) > 0)) return true;
    // Between two transactions, a connection with a rollback journal has neither a lock nor a second file.
    const last = this.writers.get(file);
    if (last !== undefined && isWriter(last, file)) return true;
    const writer = listDescriptors().find((link) => isWriter(link, file));
    if (writer === undefined) this.writers.delete(file);
    else this.writers.set(file, writer);
    return writer !== undefined;
  }
}

export function readSize(file: string): number {
  const stats = ifAccessible(() => lstatSync(file, { throwIfNoEntry: false }));
  return stats?.isFile() ? stats.size : 0;
}

function hasHeader(file: string): boolean {
  const start = Buffer.alloc(HEADER.length);
  using opened = closeOnExit(openUntrusted(file));
  readSync(opened.descriptor, start, 0, start.length, 0);
  return start.equals(HEADER);
}

function* listDescriptors(): Generator<string> {
  const list = (directory: string) => ifAccessible(() => readdirSync(directory)) ?? [];
  for (const pid of list("/proc").filter((name) => /^\d+$/.test(name))) {
    yield* list(`/proc/${pid}/fd`).map((descriptor) => `/proc/${pid}/fd/${descriptor}`);
  }
}

/** The permissions of the link show how the file was opened. */
function isWriter(link: string, file: string): boolean {
  return ifAccessible(() => readlinkSync(link) === file && (lstatSync(link).mode & OWNER_WRITE_BIT) !== 0) === true;
}

/** Processes and their files come and go, and may be another user's. */
function ifAccessible<T>(read: () => T): T | undefined {
  // Deno reads /proc only with all permissions.
  const isForbidden = (error: unknown) => (error as Error).name === "NotCapable";
  return unlessFailing(read, (error) => INACCESSIBLE.includes(errorCode(error) ?? "") || isForbidden(error));
}
