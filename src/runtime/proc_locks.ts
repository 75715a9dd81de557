/**
 * Queries file locks through Linux's /proc file system.
 *
 * /proc/locks lists the locks of all processes, but reading it blocks all file locking for about 50 µs, or for 10 ms
 * and more on a busy system. Reading one descriptor's fdinfo file takes a few microseconds. /proc/locks is therefore
 * used only to discover which processes have the file open.
 */
import { closeSync, fstatSync, openSync, readdirSync, readFileSync, readSync, statSync } from "node:fs";
import process from "node:process";
import { unlessFailing } from "../core/errors.ts";
import type { ByteRange, FileLocks } from "./file_locks_interface.ts";

const PROC_LOCKS_PATH = "/proc/locks";
/** The pause between two reads of /proc/locks, as a multiple of the time that the last read took. */
const PAUSE_FACTOR = 4;
/** Queries within this interval share one read of /proc/locks. */
const CACHE_TTL_MS = 0.2;
/** Matches "1: POSIX  ADVISORY  READ 4711 08:01:131 124 124", but not a waiting request ("1: -> POSIX …"). */
const LOCK_PATTERN = /\d+: POSIX +\w+ +\w+ (\d+) \w+:\w+:(\d+) (\d+) (\d+|EOF)$/gm;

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
export function createProcLocks(): FileLocks | undefined {
  return readLocks(PROC_LOCKS_PATH) === undefined ? undefined : new ProcLocks();
}

class ProcLocks implements FileLocks {
  /**
   * The fdinfo path of each lock holder, by inode and process ID. The path is undefined for another user's process,
   * whose /proc directory is unreadable. Its locks are read from /proc/locks instead.
   */
  private readonly holders = new Map<string, Map<string, string | undefined>>();
  private allLocks: readonly Lock[] = [];
  private refreshedAt = -Infinity;
  private nextRefreshAt = -Infinity;

  open(path: string): number | undefined {
    return unlessFailing(() => openSync(path, "r"));
  }

  close(descriptor: number): void {
    closeSync(descriptor);
  }

  read(descriptor: number, buffer: Uint8Array): boolean {
    return readSync(descriptor, buffer, 0, buffer.length, 0) === buffer.length;
  }

  isLocked(descriptor: number, range: ByteRange, scope: "others" | "anybody"): boolean {
    const inode = String(fstatSync(descriptor, { bigint: true }).ino);
    const overlaps = (lock: Lock) =>
      lock.inode === inode && lock.start < range.start + range.length && lock.end >= range.start;
    if (scope === "anybody" && mayHoldOwnLock(inode, overlaps)) return true;
    const known = this.holders.get(inode);
    const holders = known ?? new Map<string, string | undefined>();
    this.holders.set(inode, holders);
    const needsAllLocks = known === undefined || [...holders.values()].includes(undefined);
    if (!needsAllLocks && this.isHeld(holders, overlaps, inode)) return true;
    if (performance.now() < (needsAllLocks ? this.refreshedAt + CACHE_TTL_MS : this.nextRefreshAt)) {
      return needsAllLocks && this.isHeld(holders, overlaps, inode);
    }
    this.refresh();
    // Read the fdinfo files again, because reading /proc/locks may have been slow.
    return this.isHeld(holders, overlaps, inode);
  }

  private isHeld(holders: Map<string, string | undefined>, overlaps: (lock: Lock) => boolean, inode: string): boolean {
    for (const [pid, path] of holders) {
      const locks = path === undefined ? this.allLocks.filter((lock) => lock.pid === pid) : readLocks(path);
      if (locks?.some(overlaps)) return true;
      // The process has closed the file or exited.
      if (!locks?.some((lock) => lock.inode === inode)) holders.delete(pid);
    }
    return false;
  }

  private refresh(): void {
    const start = performance.now();
    this.allLocks = readLocks(PROC_LOCKS_PATH) ?? [];
    this.refreshedAt = performance.now();
    this.nextRefreshAt = this.refreshedAt + PAUSE_FACTOR * (this.refreshedAt - start);
    for (const { pid, inode } of this.allLocks) {
      const holders = this.holders.get(inode);
      if (holders === undefined || holders.has(pid) || Number(pid) === process.pid) continue;
      holders.set(pid, listFdinfoPaths(pid, inode)?.[0]);
    }
  }
}

/** Parses the locks in a /proc file. Returns undefined if the file no longer exists. */
function readLocks(path: string): Lock[] | undefined {
  try {
    return [...readFileSync(path, "latin1").matchAll(LOCK_PATTERN)].map(([, pid = "", inode = "", start, end]) => ({
      pid,
      inode,
      start: Number(start),
      end: end === "EOF" ? Infinity : Number(end),
    }));
  } catch {
    return undefined;
  }
}

/** An fdinfo file lists only the locks that were taken through its descriptor, so SQLite's descriptors are needed. */
function mayHoldOwnLock(inode: string, overlaps: (lock: Lock) => boolean): boolean {
  return listFdinfoPaths("self", inode)?.some((path) => readLocks(path)?.some(overlaps)) ?? true;
}

/** Returns the fdinfo paths of a process's descriptors for an inode, or undefined if they cannot be determined. */
function listFdinfoPaths(pid: string, inode: string): string[] | undefined {
  return unlessFailing(() =>
    readdirSync(`/proc/${pid}/fd`).filter((name) => {
      const found = statSync(`/proc/${pid}/fd/${name}`, { bigint: true, throwIfNoEntry: false });
      return String(found?.ino) === inode;
    }).map((name) => `/proc/${pid}/fdinfo/${name}`)
  );
}
