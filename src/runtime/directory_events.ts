/**
 * Reads the changes of directories from inotify, so that one `read` sees every earlier change. On Deno, `fs.watch` would
 * also release SQLite's locks on a database in the directory (see file_watcher.ts).
 */
import { createSignalMemory, EventSignal } from "./event_signal.ts";
import { IN, type Inotify, type InotifyEvent, openInotify } from "./inotify.ts";

const WATCH_MASK = IN.MODIFY | IN.ATTRIB | IN.CLOSE_WRITE | IN.MOVE_CREATE_DELETE | IN.ONLYDIR_DONT_FOLLOW;

/** A path is the label of a watched directory, followed by a slash and a name if the event concerns an entry. */
export type DirectoryEvent =
  | { readonly kind: "file changed" | "file written" | "directory changed" | "watch ended"; readonly path: string }
  /** Its permissions, owner or times have been set. */
  | { readonly kind: "directory touched" | "file touched"; readonly path: string }
  /** A writer has closed the file, or it has been moved here. */
  | { readonly kind: "file finished"; readonly path: string }
  | { readonly kind: "events lost" };

/** Returns undefined on Node, on systems other than Linux, and if the user has no inotify instance left. */
export function openDirectoryEvents(memory: SharedArrayBuffer = createSignalMemory()): DirectoryEvents | undefined {
  const inotify = openInotify();
  return inotify && new DirectoryEvents(inotify, new EventSignal(memory));
}

export class DirectoryEvents {
  private readonly labels = new Map<number, string>();

  constructor(private readonly inotify: Inotify, readonly signal: EventSignal) {
    signal.attach(inotify);
  }

  /** Watches a directory without its subdirectories, or changes its label. Returns false if that fails. */
  watch(directory: string, label: string): boolean {
    const watch = this.inotify.watch(directory, WATCH_MASK);
    if (watch !== undefined) this.labels.set(watch, label);
    return watch !== undefined;
  }

  /** Returns the events since the last call, without waiting. */
  read(): DirectoryEvent[] {
    return this.signal.read(this.inotify).flatMap((event) => this.decode(event) ?? []);
  }

  private decode({ watch, mask, name }: InotifyEvent): DirectoryEvent | undefined {
    if (mask & IN.Q_OVERFLOW) return { kind: "events lost" };
    const label = this.labels.get(watch);
    if (label === undefined) return undefined;
    if (mask & IN.IGNORED) {
      this.labels.delete(watch);
      return { kind: "watch ended", path: label };
    }
    if (name === "") return undefined;
    const path = `${label}/${name}`;
    if (mask & IN.ISDIR) {
      return { kind: mask & IN.MOVE_CREATE_DELETE ? "directory changed" : "directory touched", path };
    }
    if (mask & (IN.CLOSE_WRITE | IN.MOVED_TO)) return { kind: "file finished", path };
    if (mask & IN.ATTRIB && !(mask & IN.MODIFY)) return { kind: "file touched", path };
    return { kind: mask & IN.MODIFY ? "file written" : "file changed", path };
  }

  close(): void {
    this.signal.attach(undefined);
    this.inotify.close();
  }
}
