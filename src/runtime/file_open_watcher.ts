/**
 * Uses Linux inotify to detect when any process opens or closes a file, including those of other users and containers.
 * The file itself is never opened, because closing it would release SQLite's locks (see file_watcher.ts).
 */
import type { ConnectionCounts, FileOpenWatcher } from "../core/runtime_interface.ts";
import { IN, type Inotify, openInotify } from "./inotify.ts";

/** Starts watching a file. Returns undefined on Node, on systems other than Linux, and if no watch is available. */
export function watchFileOpens(path: string): FileOpenWatcher | undefined {
  const inotify = openInotify();
  if (inotify?.watch(path, IN.OPEN | IN.CLOSE | IN.MODIFY) !== undefined) return new InotifyOpenWatcher(inotify, path);
  inotify?.close();
  return undefined;
}

class InotifyOpenWatcher implements FileOpenWatcher {
  private wasOpened = false;
  private openCount = 0;
  /** Opens minus closes. Unlike `openCount`, it can be negative. */
  private balance = 0;
  private counts: ConnectionCounts | undefined;

  constructor(private readonly inotify: Inotify, private readonly path: string) {
    this.watchWal();
  }

  any(): boolean {
    this.drainEvents();
    const found = this.wasOpened;
    this.wasOpened = false;
    return found;
  }

  areLeft(): boolean {
    this.drainEvents();
    return this.openCount > 0;
  }

  countConnections(): ConnectionCounts | undefined {
    // The database may have switched to WAL mode.
    this.watchWal();
    this.drainEvents();
    return this.counts;
  }

  private watchWal(): void {
    this.inotify.watch(`${this.path}-wal`, IN.MODIFY);
  }

  private drainEvents(): void {
    for (const { mask } of this.inotify.read()) {
      if (mask === IN.MODIFY) this.counts = { atLastWrite: this.balance, fewestSince: this.balance };
      else if ((mask & IN.CLOSE) !== 0) {
        // The count can underflow when a process closes a file that it opened before the watch began.
        [this.openCount, this.balance] = [Math.max(0, this.openCount - 1), this.balance - 1];
        this.counts &&= { ...this.counts, fewestSince: Math.min(this.counts.fewestSince, this.balance) };
      } else if (mask !== IN.IGNORED) {
        [this.openCount, this.balance, this.wasOpened] = [this.openCount + 1, this.balance + 1, true];
      }
    }
  }

  close(): void {
    this.inotify.close();
  }
}
