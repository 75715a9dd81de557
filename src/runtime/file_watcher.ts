/**
 * Watches for file system events that suggest a commit.
 *
 * Watching the wrong file is unsafe. Deno opens and closes each file that it reports, and closing any descriptor of a
 * file releases all of the process's POSIX locks on it. Marmot would lose SQLite's locks, and the next application to
 * close the database would delete the WAL. This has caused nodes to read a stale snapshot indefinitely or crash with
 * SIGBUS.
 *
 * On Deno, therefore, only the -wal file is watched, because SQLite holds no locks on it. Bun and Node do not open
 * reported files, so they watch the directory, which also detects a recreated -wal file.
 */
import { existsSync, type FSWatcher, watch } from "node:fs";
import { basename, dirname } from "node:path";
import process from "node:process";
import type { Watcher } from "../core/runtime_interface.ts";

/** Polling interval when there is no watch, for example with a rollback journal on Deno. */
const BLIND_MS = 15;
/** Delay before retrying after a watch could not be created. */
const ARM_AGAIN_MS = 10_000;

/** Watches for writes to a database. */
export function watchDatabase(dbPath: string): Watcher {
  return process.versions.deno === undefined
    ? new FileWatcher(dirname(dbPath), basename(dbPath))
    : new FileWatcher(`${dbPath}-wal`, "");
}

class FileWatcher implements Watcher {
  private events: FSWatcher | undefined;
  private seen = false;
  private waiting: (() => void) | undefined;
  private armAfter = -Infinity;

  /** @param namePrefix Selects the relevant files of a watched directory. Other files may be written constantly. */
  constructor(private readonly path: string, private readonly names: string) {
    this.arm();
  }

  wait(timeoutMs: number, signal: AbortSignal): Promise<boolean> {
    if (signal.aborted) return Promise.reject(signal.reason);
    if (this.events === undefined) this.arm();
    if (this.seen) {
      this.seen = false;
      return Promise.resolve(true);
    }
    const { promise, resolve, reject } = Promise.withResolvers<boolean>();
    const done = (event: boolean) => {
      clearTimeout(timer);
      signal.removeEventListener("abort", abort);
      this.waiting = undefined;
      this.seen = false;
      resolve(event);
    };
    const abort = () => {
      clearTimeout(timer);
      this.waiting = undefined;
      reject(signal.reason);
    };
    const timer = setTimeout(() => done(false), this.events === undefined ? Math.min(timeoutMs, BLIND_MS) : timeoutMs);
    this.waiting = () => done(true);
    signal.addEventListener("abort", abort, { once: true });
    return promise;
  }

  close(): void {
    this.events?.close();
  }

  /** Starts the watch if the path exists. The -wal file may not have been created yet, or may have been deleted. */
  private arm(): void {
    if (performance.now() < this.armAfter || !existsSync(this.path)) return;
    try {
      this.events = watch(this.path, (kind, name) => {
        const isGone = kind === "rename" && !existsSync(this.path);
        if (isGone) this.disarm();
        if (isGone || name === null || name.startsWith(this.names)) this.notice();
      });
    } catch {
      this.refused();
      return;
    }
    // Deno reports a failure to create the watch only through this event.
    this.events.on("error", () => {
      this.refused();
      this.notice();
    });
  }

  /** Falls back to polling in `wait` because the file was just deleted or the system has no watches left. */
  private refused(): void {
    this.disarm();
    this.armAfter = performance.now() + ARM_AGAIN_MS;
  }

  private disarm(): void {
    this.events?.close();
    this.events = undefined;
  }

  private notice(): void {
    this.seen = true;
    this.waiting?.();
  }
}
