/** Queries and sets file locks through fcntl. Node cannot call the C library, and only queries them through /proc. */
import process from "node:process";
import { type CLibrary, loadCLibrary, O_CLOEXEC } from "./libc.ts";
import { createProcLocks } from "./proc_locks.ts";
import type { ByteRange, FileLocks, LockMode } from "./file_locks_interface.ts";

/** Constants from fcntl.h and the layout of struct flock on 64-bit Linux. */
const F_GETLK = 5;
/** Like F_GETLK, but also reports this process's own locks. */
const F_OFD_GETLK = 36;
const F_SETLK = 6;
const F_OFD_SETLK = 37;
const O_RDWR = 2;
const LOCK_TYPES = { shared: 0, exclusive: 1, none: 2 };
const FLOCK_BYTES = 32;
const FLOCK_START = 8;
const FLOCK_LENGTH = 16;
const FLOCK_PID = 24;

/** Returns the lock query implementation for this system, or undefined if there is none. */
export function createFileLocks(): FileLocks | undefined {
  const libc = loadCLibrary();
  if (libc !== undefined) return new FcntlLocks(libc);
  // On Deno, reading /proc would prompt the user for permission.
  const isNode = process.versions.deno === undefined && process.versions.bun === undefined;
  return isNode ? createProcLocks() : undefined;
}

class FcntlLocks implements FileLocks {
  readonly isExact = true;
  private readonly lock = new DataView(new ArrayBuffer(FLOCK_BYTES));
  private readonly lockBytes = new Uint8Array(this.lock.buffer);

  constructor(private readonly libc: CLibrary) {}

  open(path: string): number | undefined {
    const name = new TextEncoder().encode(`${path}\0`);
    // Only an exclusive lock needs write access.
    const writable = this.libc.open(name, O_CLOEXEC | O_RDWR);
    const opened = writable < 0 ? this.libc.open(name, O_CLOEXEC) : writable;
    return opened < 0 ? undefined : opened;
  }

  close(descriptor: number): void {
    this.libc.close(descriptor);
  }

  read(descriptor: number, buffer: Uint8Array): boolean {
    return this.libc.pread(descriptor, buffer, BigInt(buffer.length), 0n) === buffer.length;
  }

  findHolder(descriptor: number, range: ByteRange): number | undefined {
    return this.isLocked(descriptor, range, "others") ? this.lock.getInt32(FLOCK_PID, true) : undefined;
  }

  /** If fcntl fails, this returns true for the scope "anybody" and false for "others". */
  isLocked(descriptor: number, range: ByteRange, scope: "others" | "anybody"): boolean {
    const command = scope === "others" ? F_GETLK : F_OFD_GETLK;
    if (!this.callFcntl(descriptor, command, range, "exclusive")) return scope === "anybody";
    return this.lock.getInt16(0, true) !== LOCK_TYPES.none;
  }

  setLock(descriptor: number, range: ByteRange, mode: LockMode, owner: "process" | "descriptor"): boolean {
    return this.callFcntl(descriptor, owner === "process" ? F_SETLK : F_OFD_SETLK, range, mode);
  }

  private callFcntl(descriptor: number, command: number, { start, length }: ByteRange, mode: LockMode): boolean {
    const { lock } = this;
    this.lockBytes.fill(0);
    lock.setInt16(0, LOCK_TYPES[mode], true);
    lock.setBigInt64(FLOCK_START, BigInt(start), true);
    lock.setBigInt64(FLOCK_LENGTH, BigInt(length), true);
    return this.libc.fcntl(descriptor, command, this.lockBytes) === 0;
  }
}
