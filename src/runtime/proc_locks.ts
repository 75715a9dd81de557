/**
 * Queries file locks through Linux's /proc file system.
 *
 * /proc/locks lists the locks of all processes, but reading it blocks all file locking for about 50 µs, or for 10 ms
 * and more on a busy system. Reading one descriptor's fdinfo file takes a few microseconds. /proc/locks is therefore
 * used only to discover which processes have the file open.
 */
import { closeSync, fstatSync, openSync, readdirSync, readFileSync, readSync, statSync } from "node:fs";
import process from "node:process";
import type { FileLocks, Range } from "./file_locks_interface.ts";

const ALL = "/proc/locks";
/** The pause between two reads of /proc/locks, as a multiple of the time that the last read took. */
const REST_TIMES = 4;
/** Queries within this interval share one read of /proc/locks. */
const SAME_MOMENT_MS = 0.2;
/** Matches "1: POSIX  ADVISORY  READ 4711 08:01:131 124 124", but not a waiting request ("1: -> POSIX …"). */
const LOCK = /\d+: POSIX +\w+ +\w+ (\d+) \w+:\w+:(\d+) (\d+) (\d+|EOF)$/gm;

interface Lock {
  readonly pid: string;
  readonly inode: string;
  readonly start: number;
  readonly end: number;
}

/**
 * Returns a lock query implementation, or undefined if /proc/locks is unreadable. It cannot see processes in other
 * containers, and sees a process that has just opened the file only after the next read of /proc/locks.
 */
export function listedLocks(): FileLocks | undefined {
  try {
    readFileSync(ALL);
    return new ListedLocks();
  } catch {
    return undefined;
  }
}

class ListedLocks implements FileLocks {
  /**
   * The fdinfo path of each lock holder, by inode and process ID. The path is undefined for another user's process,
   * whose /proc directory is unreadable. Its locks are read from /proc/locks instead.
   */
  private readonly holders = new Map<string, Map<string, string | undefined>>();
  private all: readonly Lock[] = [];
  private listedAt = -Infinity;
  private listAfter = -Infinity;

  open(path: string): number | undefined {
    try {
      return openSync(path, "r");
    } catch {
      return undefined;
    }
  }

  close(descriptor: number): void {
    closeSync(descriptor);
  }

  read(descriptor: number, buffer: Uint8Array): boolean {
    return readSync(descriptor, buffer, 0, buffer.length, 0) === buffer.length;
  }

  isLocked(descriptor: number, range: Range, who: "others" | "anybody"): boolean {
    const inode = String(fstatSync(descriptor, { bigint: true }).ino);
    const concerns = (lock: Lock) =>
      lock.inode === inode && lock.start < range.start + range.length && lock.end >= range.start;
    if (who === "anybody" && locksIn(`/proc/self/fdinfo/${descriptor}`)?.some(concerns)) return true;
    const known = this.holders.get(inode);
    const holders = known ?? new Map<string, string | undefined>();
    this.holders.set(inode, holders);
    const needsAll = known === undefined || [...holders.values()].includes(undefined);
    if (!needsAll && this.isHeld(holders, concerns, inode)) return true;
    if (performance.now() < (needsAll ? this.listedAt + SAME_MOMENT_MS : this.listAfter)) {
      return needsAll && this.isHeld(holders, concerns, inode);
    }
    this.list();
    // Read the fdinfo files again, because reading /proc/locks may have been slow.
    return this.isHeld(holders, concerns, inode);
  }

  private isHeld(holders: Map<string, string | undefined>, concerns: (lock: Lock) => boolean, inode: string): boolean {
    for (const [pid, path] of holders) {
      const locks = path === undefined ? this.all.filter((lock) => lock.pid === pid) : locksIn(path);
      if (locks?.some(concerns)) return true;
      // The process has closed the file or exited.
      if (!locks?.some((lock) => lock.inode === inode)) holders.delete(pid);
    }
    return false;
  }

  private list(): void {
    const start = performance.now();
    this.all = locksIn(ALL) ?? [];
    this.listedAt = performance.now();
    this.listAfter = this.listedAt + REST_TIMES * (this.listedAt - start);
    for (const { pid, inode } of this.all) {
      const holders = this.holders.get(inode);
      if (holders === undefined || holders.has(pid) || Number(pid) === process.pid) continue;
      holders.set(pid, listOf(pid, inode));
    }
  }
}

/** Parses the locks in a /proc file. Returns undefined if the file no longer exists. */
function locksIn(path: string): Lock[] | undefined {
  try {
    return [...readFileSync(path, "latin1").matchAll(LOCK)].map(([, pid = "", inode = "", start, end]) => ({
      pid,
      inode,
      start: Number(start),
      end: end === "EOF" ? Infinity : Number(end),
    }));
  } catch {
    return undefined;
  }
}

/** Returns the fdinfo path of a process's descriptor for an inode, or undefined if it cannot be determined. */
function listOf(pid: string, inode: string): string | undefined {
  try {
    const descriptor = readdirSync(`/proc/${pid}/fd`).find((name) => {
      const found = statSync(`/proc/${pid}/fd/${name}`, { bigint: true, throwIfNoEntry: false });
      return String(found?.ino) === inode;
    });
    return descriptor === undefined ? undefined : `/proc/${pid}/fdinfo/${descriptor}`;
  } catch {
    return undefined;
  }
}
