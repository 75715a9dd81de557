/**
 * Uses Linux inotify to detect when any process opens a file, including processes in other containers. The file itself
 * is never opened, because closing it would release SQLite's locks (see file_watcher.ts).
 */
import type { FileOpenWatcher } from "../core/runtime_interface.ts";
import { type CLibrary, loadCLibrary } from "./libc.ts";

/** Constants from sys/inotify.h. */
const IN_NONBLOCK = 0o4000;
const IN_CLOEXEC = 0o2000000;
const IN_CLOSE_WRITE = 0x8;
const IN_CLOSE_NOWRITE = 0x10;
const IN_CLOSE = IN_CLOSE_WRITE | IN_CLOSE_NOWRITE;
const IN_OPEN = 0x20;
/** Events for a watched file have a fixed size because they carry no name. The mask follows the watch descriptor. */
const EVENT_BYTES = 16;
const MASK_OFFSET = 4;
/** Room for 512 events. */
const BUFFER_BYTES = 8_192;

/** Starts watching a file. Returns undefined on Node, on systems other than Linux, and if no watch is available. */
export function watchFileOpens(path: string): FileOpenWatcher | undefined {
  const libc = loadCLibrary();
  if (libc === undefined) return undefined;
  const descriptor = libc.inotify_init1(IN_NONBLOCK | IN_CLOEXEC);
  if (descriptor < 0) return undefined;
  if (libc.inotify_add_watch(descriptor, new TextEncoder().encode(`${path}\0`), IN_OPEN | IN_CLOSE) >= 0) {
    return new InotifyOpenWatcher(libc, descriptor);
  }
  libc.close(descriptor);
  return undefined;
}

class InotifyOpenWatcher implements FileOpenWatcher {
  private readonly buffer = new Uint8Array(BUFFER_BYTES);
  private readonly events = new DataView(this.buffer.buffer);
  private isOpen = true;
  private wasOpened = false;
  private openCount = 0;

  constructor(private readonly libc: CLibrary, private readonly descriptor: number) {}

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

  private drainEvents(): void {
    while (this.isOpen) {
      const bytes = Number(this.libc.read(this.descriptor, this.buffer, BigInt(BUFFER_BYTES)));
      if (bytes <= 0) return;
      for (let offset = 0; offset < bytes; offset += EVENT_BYTES) {
        const mask = this.events.getUint32(offset + MASK_OFFSET, true);
        // The count can underflow when a process closes a file that it opened before the watch began.
        if ((mask & IN_CLOSE) !== 0) this.openCount = Math.max(0, this.openCount - 1);
        else this.openCount++;
        this.wasOpened ||= (mask & IN_CLOSE) === 0;
      }
    }
  }

  close(): void {
    if (this.isOpen) this.libc.close(this.descriptor);
    this.isOpen = false;
  }
}
