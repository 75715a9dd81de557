/** Tells with one system call whether any of several files has changed. The files need not exist. */
import { existsSync } from "node:fs";
import { basename, dirname } from "node:path";
import { IN, type Inotify } from "../../runtime/inotify.ts";

/** After "replaced", a path may name another file or none, so the paths must be watched again. */
export type PathChange = "none" | "written" | "replaced";

export class PathWatch {
  /** The relevant entries of each watched directory. */
  private readonly entries = new Map<number, Set<string>>();

  constructor(private readonly inotify: Inotify) {}

  /** Returns false if changes of the file could go unnoticed, for example because the user has no watches left. */
  add(path: string): boolean {
    if (!this.addEntry(path)) return false;
    return !existsSync(path) || this.inotify.watch(path, IN.MODIFY) !== undefined;
  }

  /** Returns the most significant change since the last call. */
  read(): PathChange {
    let change: PathChange = "none";
    for (const { watch, mask, name } of this.inotify.read()) {
      if (mask === IN.MODIFY) change = "written";
      // An event without a name means that a directory has moved, a watch has ended or events were lost.
      else if (name === "" || this.entries.get(watch)?.has(name)) return "replaced";
    }
    return change;
  }

  close(): void {
    this.inotify.close();
  }

  /** Watches for the creation, replacement and deletion of `path`, or for the creation of its missing directory. */
  private addEntry(path: string): boolean {
    const directory = dirname(path);
    if (!existsSync(directory)) {
      if (!this.addEntry(directory)) return false;
      // It may have appeared before its own directory was watched.
      if (!existsSync(directory)) return true;
    }
    const watch = this.inotify.watch(directory, IN.MOVE_CREATE_DELETE | IN.MOVE_DELETE_SELF);
    if (watch === undefined) return false;
    this.entries.set(watch, (this.entries.get(watch) ?? new Set<string>()).add(basename(path)));
    return true;
  }
}
