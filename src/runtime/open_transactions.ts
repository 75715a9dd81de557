/**
 * Tells whether other processes, in other containers too, are inside a transaction on a database in WAL mode, by SQLite's
 * own locks on its -shm file. sqlite.org/walformat.html describes what is read here.
 */
import { statSync } from "node:fs";
import type { OpenTransactions } from "../core/runtime_interface.ts";
import { fileLocks } from "./file_locks.ts";
import type { FileLocks, Range } from "./file_locks_interface.ts";

/** In the -shm file, by byte: number and last frame of the last commit, frames that are in the database, what readers see */
const COMMITS = 8;
const LAST_FRAME = 16;
const BACKFILLED = 96;
const READ_MARKS = 100;
const HEADER_BYTES = 120;
/** Locks: of the writer, one for each read mark, and one that every connection holds */
const WRITER: Range = { start: 120, length: 1 };
const READERS: Range = { start: 123, length: 5 };
const CONNECTIONS: Range = { start: 128, length: 1 };

/** The path is looked up this often, ms: the file is made anew when nobody had the database open */
const LOOK_UP_MS = 250;

/** Undefined where the system can't tell. */
export type TellsTransactions = (dbPath: string) => OpenTransactions | undefined;

/** One for all nodes of a process. */
export function transactionsBy(locks: FileLocks | undefined): TellsTransactions {
  if (locks === undefined) return () => undefined;
  const files = new SharedFiles(locks);
  return (dbPath) => new WalReaders(`${dbPath}-shm`, files);
}

let ofSystem: TellsTransactions | undefined;

export const openTransactions: TellsTransactions = (dbPath) => (ofSystem ??= transactionsBy(fileLocks()))(dbPath);

/**
 * Descriptors of -shm files. A process that closes any descriptor of a file loses all its locks on it, SQLite's included:
 * they stay open until nobody has the file open any more.
 */
class SharedFiles {
  /** by device and inode */
  private readonly descriptors = new Map<string, number>();

  constructor(readonly locks: FileLocks) {}

  /** @returns undefined when there is no such file, or it can't be opened */
  descriptorOf(path: string): number | undefined {
    const found = statSync(path, { bigint: true, throwIfNoEntry: false });
    if (found === undefined) return undefined;
    const file = `${found.dev}:${found.ino}`;
    const known = this.descriptors.get(file);
    if (known !== undefined) return known;
    for (const [other, descriptor] of this.descriptors) {
      if (this.locks.isLocked(descriptor, CONNECTIONS, "anybody")) continue;
      this.locks.close(descriptor);
      this.descriptors.delete(other);
    }
    const opened = this.locks.open(path);
    if (opened !== undefined) this.descriptors.set(file, opened);
    return opened;
  }
}

class WalReaders implements OpenTransactions {
  private descriptor: number | undefined;
  private lookUpAfter = -Infinity;
  private readonly header = new DataView(new ArrayBuffer(HEADER_BYTES));
  private readonly headerBytes = new Uint8Array(this.header.buffer);

  constructor(private readonly path: string, private readonly files: SharedFiles) {}

  reading(): number | undefined {
    if (performance.now() >= this.lookUpAfter) this.lookUp();
    const { descriptor, files: { locks } } = this;
    if (descriptor === undefined || !locks.isLocked(descriptor, READERS, "others")) return undefined;
    if (this.writing() || !locks.read(descriptor, this.headerBytes)) return undefined;
    for (let reader = 0; reader < READERS.length; reader++) {
      const lock = { start: READERS.start + reader, length: 1 };
      const isReading = this.seesLastCommit(reader) && locks.isLocked(descriptor, lock, "others");
      if (isReading) return this.header.getUint32(COMMITS, true);
    }
    return undefined;
  }

  writing(): boolean {
    return this.descriptor !== undefined && this.files.locks.isLocked(this.descriptor, WRITER, "others");
  }

  /** Does whoever holds this lock see the last commit? The first one is for readers that need nothing of the WAL. */
  private seesLastCommit(reader: number): boolean {
    const mark = this.header.getUint32(reader === 0 ? BACKFILLED : READ_MARKS + 4 * reader, true);
    return mark === this.header.getUint32(LAST_FRAME, true);
  }

  private lookUp(): void {
    this.lookUpAfter = performance.now() + LOOK_UP_MS;
    this.descriptor = this.files.descriptorOf(this.path);
  }
}
