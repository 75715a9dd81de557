/**
 * Locks as Linux lists them in /proc. /proc/locks has those of all processes, but the system stops whoever locks a file while it
 * makes that list: some 50 µs, and 10 ms and more where much else runs. What a single process has locked is in its own folder,
 * and takes some µs. So the long list only shows which processes have the file open.
 */
import { closeSync, fstatSync, openSync, readdirSync, readFileSync, readSync, statSync } from "node:fs";
import process from "node:process";
import type { FileLocks, Range } from "./file_locks_interface.ts";

const ALL = "/proc/locks";
/** The long list is made again after so many times as long as it took */
const REST_TIMES = 4;
/** Questions that come at once are answered from one, ms */
const SAME_MOMENT_MS = 0.2;
/** "1: POSIX  ADVISORY  READ 4711 08:01:131 124 124"; "1: -> POSIX …" waits for a lock */
const LOCK = /\d+: POSIX +\w+ +\w+ (\d+) \w+:\w+:(\d+) (\d+) (\d+|EOF)$/gm;

interface Lock {
  readonly pid: string;
  readonly inode: string;
  readonly start: number;
  readonly end: number;
}

/**
 * It does not show processes of other containers, and a process that has just opened the file only with the next long list.
 * @returns undefined where there is no such list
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
  /** By inode and process: its own list. None for a process of another user, whose folder is closed: the long one has to do */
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
    // by now, since that may have taken long
    return this.isHeld(holders, concerns, inode);
  }

  private isHeld(holders: Map<string, string | undefined>, concerns: (lock: Lock) => boolean, inode: string): boolean {
    for (const [pid, path] of holders) {
      const locks = path === undefined ? this.all.filter((lock) => lock.pid === pid) : locksIn(path);
      if (locks?.some(concerns)) return true;
      // it has closed the file, or ended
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

/** @returns undefined where there is no such list any more */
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

/** @returns undefined for a process that may not be looked at */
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
