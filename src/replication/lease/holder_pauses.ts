/** Decides when the holder starts no batch, so that another node's stale batch can pass. Safety does not depend on it. */
import type { Delivery } from "../../wire/acceptance.ts";

/** A pause lasts at most twice as long as its node has been trying, within these bounds. */
const MIN_PAUSE_LIMIT_MS = 50;
const MAX_PAUSE_LIMIT_MS = 5_000;
/** The share of the holder's time that one node's pauses may take. */
const MAX_PAUSED_SHARE = 0.05;
/** A node that is not rejected for this long has stopped, or has nothing left to send. */
const MAX_ATTEMPT_MS = 60_000;

export class HolderPauses {
  /** The times of each origin's rejections since its last accepted batch. */
  private readonly rejections = new Map<string, { readonly first: number; readonly last: number }>();
  /** The latest pause for each origin. */
  private readonly pauses = new Map<string, { readonly start: number; end: number }>();

  /** Call it for each received message, on every node, because the lease can move during a pause. */
  observe({ message: { origin, basis }, verdict }: Delivery, now: number): void {
    const pause = this.pauses.get(origin);
    if (verdict.accepted && basis !== undefined) {
      this.rejections.delete(origin);
      if (pause !== undefined) pause.end = Math.min(pause.end, now);
    }
    if (!verdict.isStale) return;
    const since = this.findFirstRejection(origin, now);
    this.rejections.set(origin, { first: since ?? now, last: now });
    // Unless the holder is busy, the second attempt needs no help.
    if (since === undefined) return;
    if (pause !== undefined && pause.end - pause.start > MAX_PAUSED_SHARE * (now - pause.start)) return;
    const limitMs = Math.min(MAX_PAUSE_LIMIT_MS, Math.max(MIN_PAUSE_LIMIT_MS, 2 * (now - since)));
    this.pauses.set(origin, { start: now, end: now + limitMs });
  }

  /** Returns the time since which a node's batches have been rejected, if it is still trying. */
  findFirstRejection(origin: string, now: number): number | undefined {
    const times = this.rejections.get(origin);
    return times !== undefined && now - times.last < MAX_ATTEMPT_MS ? times.first : undefined;
  }

  getRemainingMs(holder: string, now: number): number {
    return Math.max(0, ...Array.from(this.pauses, ([origin, { end }]) => origin === holder ? 0 : end - now));
  }
}
