/** Limits a node's publishing rate, because every broker keeps the last ten seconds of a transfer in memory. */
import { MEMORY_PARTS } from "../runtime/memory_limit.ts";

/** Ten seconds at this rate fill the part of the memory that the broker may use. */
const MEMORY_SHARE_PER_MS = 1 / MEMORY_PARTS / 10_000;
/** This much unused time is saved up, so that only a sustained transfer waits. */
const BURST_MS = 1_000;

export class PublishPacer {
  private busyUntil = -Infinity;

  /** Counts a stored message, and returns for how many milliseconds it must keep its place in the publisher's window. */
  record(bytes: number, memoryBytes: number, now: number): number {
    this.busyUntil = Math.max(this.busyUntil, now - BURST_MS) + bytes / (memoryBytes * MEMORY_SHARE_PER_MS);
    return Math.max(0, this.busyUntil - now);
  }
}
