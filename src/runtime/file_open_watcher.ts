/**
 * Uses Linux inotify to detect when any process opens a file, including processes in other containers. The file itself
 * is never opened, because closing it would release SQLite's locks (see file_watcher.ts).
 */
import type { Openings } from "../core/runtime_interface.ts";
import { type CLibrary, cLibrary } from "./libc.ts";

/** Constants from sys/inotify.h. */
const IN_NONBLOCK = 0o4000;
const IN_CLOEXEC = 0o2000000;
const IN_CLOSE_WRITE = 0x8;
const IN_CLOSE_NOWRITE = 0x10;
const IN_CLOSE = IN_CLOSE_WRITE | IN_CLOSE_NOWRITE;
const IN_OPEN = 0x20;
/** Events for a watched file have a fixed size because they carry no name. The mask follows the watch descriptor. */
const EVENT_BYTES = 16;
const MASK_AT = 4;
/** Room for 512 events. */
const BUFFER_BYTES = 8_192;

/** Starts watching a file. Returns undefined on Node, on systems other than Linux, and if no watch is available. */
export function openings(path: string): Openings | undefined {
  const c = cLibrary();
  if (c === undefined) return undefined;
  const descriptor = c.inotify_init1(IN_NONBLOCK | IN_CLOEXEC);
  if (descriptor < 0) return undefined;
  if (c.inotify_add_watch(descriptor, new TextEncoder().encode(`${path}\0`), IN_OPEN | IN_CLOSE) >= 0) {
    return new InotifyOpenings(c, descriptor);
  }
  c.close(descriptor);
  return undefined;
}

class InotifyOpenings implements Openings {
  private readonly buffer = new Uint8Array(BUFFER_BYTES);
  private readonly events = new DataView(this.buffer.buffer);
  private isOpen = true;
  private wasOpened = false;
  private left = 0;

  constructor(private readonly c: CLibrary, private readonly descriptor: number) {}

  any(): boolean {
    this.read();
    const found = this.wasOpened;
    this.wasOpened = false;
    return found;
  }

  areLeft(): boolean {
    this.read();
    return this.left > 0;
  }

  private read(): void {
    while (this.isOpen) {
      const bytes = Number(this.c.read(this.descriptor, this.buffer, BigInt(BUFFER_BYTES)));
      if (bytes <= 0) return;
      for (let at = 0; at < bytes; at += EVENT_BYTES) {
        const mask = this.events.getUint32(at + MASK_AT, true);
        // The count can underflow when a process closes a file that it opened before the watch began.
        if ((mask & IN_CLOSE) !== 0) this.left = Math.max(0, this.left - 1);
        else this.left++;
        this.wasOpened ||= (mask & IN_CLOSE) === 0;
      }
    }
  }

  close(): void {
    if (this.isOpen) this.c.close(this.descriptor);
    this.isOpen = false;
  }
}
