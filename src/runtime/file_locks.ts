/** Who holds locks on a file: by fcntl, or by /proc where a runtime calls no functions of the C library, as Node. */
import process from "node:process";
import { type CLibrary, cLibrary } from "./libc.ts";
import { listedLocks } from "./proc_locks.ts";
import type { FileLocks, Range } from "./file_locks_interface.ts";

/** Of fcntl.h and struct flock, on 64-bit Linux */
const O_CLOEXEC = 0o2000000;
const F_GETLK = 5;
/** as F_GETLK, but this process's own locks count, too */
const F_OFD_GETLK = 36;
const F_WRLCK = 1;
const F_UNLCK = 2;
const FLOCK_BYTES = 32;
const FLOCK_START = 8;
const FLOCK_LENGTH = 16;

/** Undefined where the system can't tell. */
export function fileLocks(): FileLocks | undefined {
  const functions = cLibrary();
  if (functions !== undefined) return new SystemLocks(functions);
  // Deno would ask the user whether it may read it
  const isNode = process.versions.deno === undefined && process.versions.bun === undefined;
  return isNode ? listedLocks() : undefined;
}

class SystemLocks implements FileLocks {
  private readonly lock = new DataView(new ArrayBuffer(FLOCK_BYTES));
  private readonly lockBytes = new Uint8Array(this.lock.buffer);

  constructor(private readonly c: CLibrary) {}

  open(path: string): number | undefined {
    const opened = this.c.open(new TextEncoder().encode(`${path}\0`), O_CLOEXEC);
    return opened < 0 ? undefined : opened;
  }

  close(descriptor: number): void {
    this.c.close(descriptor);
  }

  read(descriptor: number, buffer: Uint8Array): boolean {
    return this.c.pread(descriptor, buffer, BigInt(buffer.length), 0n) === buffer.length;
  }

  /** Where the system does not answer, the file counts as locked by anybody, and by nobody else. */
  isLocked(descriptor: number, { start, length }: Range, who: "others" | "anybody"): boolean {
    const { lock } = this;
    this.lockBytes.fill(0);
    lock.setInt16(0, F_WRLCK, true);
    lock.setBigInt64(FLOCK_START, BigInt(start), true);
    lock.setBigInt64(FLOCK_LENGTH, BigInt(length), true);
    const command = who === "others" ? F_GETLK : F_OFD_GETLK;
    if (this.c.fcntl(descriptor, command, this.lockBytes) !== 0) return who === "anybody";
    return lock.getInt16(0, true) !== F_UNLCK;
  }
}
