/**
 * Makes other processes wait before they read a WAL database, by holding exclusively the two read locks that a new reader
 * would choose. It never weakens a lock that SQLite holds, and never writes to the -shm file.
 */
import { createFileLocks } from "./file_locks.ts";
import type { ByteRange } from "./file_locks_interface.ts";
import { HEADER_BYTES, READ_LOCKS, seesLastCommit } from "./open_transactions.ts";

const WRITE_AND_CHECKPOINT_LOCKS: ByteRange = { start: 120, length: 2 };
const READERS = Array.from({ length: READ_LOCKS.length }, (_, reader) => reader);

/**
 * Keeps readers out until the next commit, or until the result is disposed of. This process can still read.
 * @returns "busy" if a transaction is open. Undefined if waiting would not help: the system lacks these locks, or a reader
 * has outlasted a commit, as that of a backup does.
 */
export function closeWalToReaders(
  descriptor: number,
  beginRead: () => Disposable | undefined,
): DisposableStack | "busy" | undefined {
  const locks = createFileLocks();
  if (locks?.setLock === undefined) return undefined;
  const header = new DataView(new ArrayBuffer(HEADER_BYTES));
  const isCurrent = (reader: number) =>
    locks.read(descriptor, new Uint8Array(header.buffer)) && seesLastCommit(header, reader);
  const listHeld = () => READERS.filter((reader) => locks.isLocked(descriptor, locateLock(reader), "anybody"));
  if (locks.isLocked(descriptor, WRITE_AND_CHECKPOINT_LOCKS, "others")) return "busy";
  if (!listHeld().every(isCurrent)) return undefined;

  using stack = new DisposableStack();
  // This process must avoid lock 0 too, because a writer exchanges it for another one during its transaction.
  if (!locks.setLock(descriptor, locateLock(0), "exclusive", "descriptor")) return "busy";
  stack.defer(() => locks.setLock!(descriptor, locateLock(0), "none", "descriptor"));
  if (stack.use(beginRead()) === undefined) return undefined;
  // The query omits the descriptor's own lock. If it finds a single one, that belongs to the read that has just begun.
  const [own, ...others] = listHeld();
  if (own === undefined) return undefined;
  if (others.length > 0 || !locks.setLock(descriptor, locateLock(own), "exclusive", "process")) return "busy";
  stack.defer(() => locks.setLock!(descriptor, locateLock(own), "shared", "process"));
  // A new reader chooses the last lock whose mark is current.
  return READERS.findLast(isCurrent) === own ? stack.move() : "busy";
}

function locateLock(reader: number): ByteRange {
  return { start: READ_LOCKS.start + reader, length: 1 };
}
