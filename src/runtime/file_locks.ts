/** Queries file locks through fcntl, or through /proc on Node, which cannot call the C library. */
import process from "node:process";
import { type CLibrary, loadCLibrary, O_CLOEXEC } from "./libc.ts";
import { createProcLocks } from "./proc_locks.ts";
import type { ByteRange, FileLocks } from "./file_locks_interface.ts";

/** Constants from fcntl.h and the layout of struct flock on 64-bit Linux. */
const F_GETLK = 5;
/** Like F_GETLK, but also reports this process's own locks. */
const F_OFD_GETLK = 36;
const F_WRLCK = 1;
const F_UNLCK = 2;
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
    const opened = this.libc.open(new TextEncoder().encode(`${path}\0`), O_CLOEXEC);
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
  isLocked(descriptor: number, { start, length }: ByteRange, scope: "others" | "anybody"): boolean {
    const { lock } = this;
    this.lockBytes.fill(0);
    lock.setInt16(0, F_WRLCK, true);
    lock.setBigInt64(FLOCK_START, BigInt(start), true);
    lock.setBigInt64(FLOCK_LENGTH, BigInt(length), true);
    const command = scope === "others" ? F_GETLK : F_OFD_GETLK;
    if (this.libc.fcntl(descriptor, command, this.lockBytes) !== 0) return scope === "anybody";
    return lock.getInt16(0, true) !== F_UNLCK;
  }
}
