/**
 * Reads changes of directories from Linux inotify. The kernel queues an event before the change's system call returns,
 * so one `read` sees every earlier change. `fs.watch` offers no such barrier, and on Deno it would release SQLite's
 * locks on a database in the directory (see file_watcher.ts).
 */
import { Buffer } from "node:buffer";
import { type CLibrary, loadCLibrary } from "./libc.ts";

/** Constants from sys/inotify.h. */
const IN_NONBLOCK_CLOEXEC = 0o2004000;
const IN_MODIFY = 0x2;
const IN_ATTRIB = 0x4;
const IN_CLOSE_WRITE = 0x8;
const IN_MOVED_TO = 0x80;
const IN_MOVE_CREATE_DELETE = 0x3c0;
const IN_Q_OVERFLOW = 0x4000;
const IN_IGNORED = 0x8000;
const IN_ONLYDIR_DONT_FOLLOW = 0x3000000;
const IN_ISDIR = 0x40000000;
const WATCH_MASK = IN_MODIFY | IN_ATTRIB | IN_CLOSE_WRITE | IN_MOVE_CREATE_DELETE | IN_ONLYDIR_DONT_FOLLOW;
/** An event has a watch descriptor, a mask, a cookie and the length of the name that follows. */
const HEADER_BYTES = 16;
const BUFFER_BYTES = 65_536;

/** A path is the label of a watched directory, followed by a slash and a name if the event concerns an entry. */
export type DirectoryEvent =
  | { readonly kind: "file changed" | "file written" | "directory changed" | "watch ended"; readonly path: string }
  /** A writer has closed the file, or it has been moved here. */
  | { readonly kind: "file finished"; readonly path: string }
  | { readonly kind: "events lost" };

/** Returns undefined on Node, on systems other than Linux, and if the user has no inotify instance left. */
export function openDirectoryEvents(): DirectoryEvents | undefined {
  const libc = loadCLibrary();
  const descriptor = libc?.inotify_init1(IN_NONBLOCK_CLOEXEC) ?? -1;
  return descriptor < 0 ? undefined : new DirectoryEvents(libc!, descriptor);
}

export class DirectoryEvents {
  private readonly buffer = Buffer.alloc(BUFFER_BYTES);
  private readonly labels = new Map<number, string>();

  constructor(private readonly libc: CLibrary, private readonly descriptor: number) {}

  /** Watches a directory without its subdirectories, or changes its label. Returns false if that fails. */
  watch(directory: string, label: string): boolean {
    const watch = this.libc.inotify_add_watch(this.descriptor, Buffer.from(`${directory}\0`), WATCH_MASK);
    if (watch >= 0) this.labels.set(watch, label);
    return watch >= 0;
  }

  /** Returns the events since the last call, without waiting. */
  read(): DirectoryEvent[] {
    const { buffer } = this;
    const events: DirectoryEvent[] = [];
    for (let bytes; (bytes = this.libc.read(this.descriptor, buffer, BigInt(BUFFER_BYTES))) > 0;) {
      for (let offset = 0, end; offset < bytes; offset = end) {
        end = offset + HEADER_BYTES + buffer.readUInt32LE(offset + 12);
        const name = buffer.toString("utf8", offset + HEADER_BYTES, end).replaceAll("\0", "");
        const event = this.decode(buffer.readInt32LE(offset), buffer.readUInt32LE(offset + 4), name);
        if (event !== undefined) events.push(event);
      }
    }
    return events;
  }

  private decode(watch: number, mask: number, name: string): DirectoryEvent | undefined {
    if (mask & IN_Q_OVERFLOW) return { kind: "events lost" };
    const label = this.labels.get(watch);
    if (label === undefined) return undefined;
    if (mask & IN_IGNORED) {
      this.labels.delete(watch);
      return { kind: "watch ended", path: label };
    }
    if (name === "") return undefined;
    const path = `${label}/${name}`;
    if (mask & IN_ISDIR) return mask & IN_MOVE_CREATE_DELETE ? { kind: "directory changed", path } : undefined;
    if (mask & (IN_CLOSE_WRITE | IN_MOVED_TO)) return { kind: "file finished", path };
    return { kind: mask & IN_MODIFY ? "file written" : "file changed", path };
  }

  close(): void {
    this.libc.close(this.descriptor);
  }
}
