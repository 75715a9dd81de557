/**
 * Lets the proxy's thread see with one system call whether the directories of `--files` have had an event, although the
 * node's thread reads their queue. Watches of its own would double the number that a site needs.
 */
import type { Inotify } from "./inotify.ts";
import { loadCLibrary } from "./libc.ts";

/** The cells of the shared memory. The descriptor is 0 without a queue, and the stamp is odd while it is being read. */
const [DESCRIPTOR, STAMP] = [0, 1];
const POLLIN = 1;

let processMemory: SharedArrayBuffer | undefined;

/** A process has one proxy, which can start before its node. */
export function getProcessSignalMemory(): SharedArrayBuffer {
  return processMemory ??= createSignalMemory();
}

export function createSignalMemory(): SharedArrayBuffer {
  return new SharedArrayBuffer(2 * Int32Array.BYTES_PER_ELEMENT);
}

export class EventSignal {
  private readonly cells: Int32Array;
  private readonly libc = loadCLibrary();
  /** A `struct pollfd`. */
  private readonly request = new Int32Array(new ArrayBuffer(8));

  constructor(memory: SharedArrayBuffer) {
    this.cells = new Int32Array(memory);
  }

  /** Grows whenever events are read, and wraps around. */
  get stamp(): number {
    return Atomics.load(this.cells, STAMP);
  }

  attach(inotify: Inotify | undefined): void {
    Atomics.store(this.cells, DESCRIPTOR, inotify?.descriptor ?? 0);
  }

  /** The queue is checked first, because an event leaves it only after the stamp has changed. */
  hasEventsSince(stamp: number): boolean {
    const descriptor = Atomics.load(this.cells, DESCRIPTOR);
    return descriptor !== 0 && (this.isReadable(descriptor) || this.stamp !== stamp || stamp % 2 !== 0);
  }

  read(inotify: Inotify): ReturnType<Inotify["read"]> {
    if (!this.isReadable(inotify.descriptor)) return [];
    Atomics.add(this.cells, STAMP, 1);
    const events = inotify.read();
    Atomics.add(this.cells, STAMP, 1);
    return events;
  }

  private isReadable(descriptor: number): boolean {
    this.request[0] = descriptor;
    this.request[1] = POLLIN;
    return this.libc?.poll(this.request, 1n, 0) !== 0;
  }
}

export function isLaterStamp(stamp: number, other: number): boolean {
  return (stamp - other | 0) > 0;
}

/** Asks the node whether the events after a stamp include a file that the application has finished or deleted. */
export interface NewFilesQuestion {
  readonly since: number;
}
