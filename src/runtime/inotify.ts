/**
 * Wraps Linux inotify. The kernel queues an event before the system call that caused it returns, so one `read` sees
 * every earlier change, which `fs.watch` does not promise. A watch does not open its file, so SQLite keeps its locks
 * (see file_watcher.ts).
 */
import { Buffer } from "node:buffer";
import { type CLibrary, loadCLibrary } from "./libc.ts";

/** Event masks and watch flags from sys/inotify.h. */
export const IN = {
  MODIFY: 0x2,
  ATTRIB: 0x4,
  CLOSE_WRITE: 0x8,
  CLOSE: 0x18,
  OPEN: 0x20,
  MOVED_TO: 0x80,
  MOVE_CREATE_DELETE: 0x3c0,
  MOVE_DELETE_SELF: 0xc00,
  Q_OVERFLOW: 0x4000,
  IGNORED: 0x8000,
  ONLYDIR_DONT_FOLLOW: 0x3000000,
  ISDIR: 0x40000000,
} as const;

const NONBLOCK_CLOEXEC = 0o2004000;
/** An event has a watch descriptor, a mask, a cookie and the length of the name that follows. */
const HEADER_BYTES = 16;
const BUFFER_BYTES = 16_384n;

export interface InotifyEvent {
  readonly watch: number;
  readonly mask: number;
  /** The entry of a watched directory. It is empty if the event concerns the watched file or directory itself. */
  readonly name: string;
}

/** Returns undefined on Node, on systems other than Linux, and if the user has no inotify instance left. */
export function openInotify(): Inotify | undefined {
  const libc = loadCLibrary();
  const descriptor = libc?.inotify_init1(NONBLOCK_CLOEXEC) ?? -1;
  return descriptor < 0 ? undefined : new Inotify(libc!, descriptor);
}

export class Inotify {
  private readonly buffer = Buffer.alloc(Number(BUFFER_BYTES));
  private isOpen = true;

  constructor(private readonly libc: CLibrary, readonly descriptor: number) {}

  /** Returns the number that the path's events carry, or undefined if it cannot be watched. */
  watch(path: string, mask: number): number | undefined {
    const watch = this.isOpen ? this.libc.inotify_add_watch(this.descriptor, Buffer.from(`${path}\0`), mask) : -1;
    return watch < 0 ? undefined : watch;
  }

  /** Ends a watch, which queues a last event for it. */
  unwatch(watch: number): void {
    if (this.isOpen) this.libc.inotify_rm_watch(this.descriptor, watch);
  }

  /** Returns the events since the last call, without waiting. */
  read(): InotifyEvent[] {
    const { buffer } = this;
    const events: InotifyEvent[] = [];
    for (let bytes; this.isOpen && (bytes = this.libc.read(this.descriptor, buffer, BUFFER_BYTES)) > 0;) {
      for (let offset = 0, end; offset < bytes; offset = end) {
        const start = offset + HEADER_BYTES;
        end = start + buffer.readUInt32LE(offset + 12);
        const name = end === start ? "" : buffer.toString("utf8", start, buffer.indexOf(0, start));
        events.push({ watch: buffer.readInt32LE(offset), mask: buffer.readUInt32LE(offset + 4), name });
      }
    }
    return events;
  }

  close(): void {
    if (this.isOpen) this.libc.close(this.descriptor);
    this.isOpen = false;
  }
}
