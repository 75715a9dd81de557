/**
 * Holds back a batch until the leased changes that this node has already received are applied, so that its entries can
 * yield to them. A long local transaction would otherwise be published over everything that its lock has delayed.
 */
import type { Subscriber } from "../stream/subscriber.ts";
import type { LeaseEngine } from "./context.ts";

export class PublishGate {
  /** The sequence that apply must reach. Later arrivals do not move it, so a busy holder cannot starve this node. */
  private target: number | undefined;

  constructor(private readonly engine: LeaseEngine & { readonly hasUnscannedCorrections: boolean }) {}

  isOpen({ queue, isQueueFull }: Subscriber): boolean {
    const { capture, applier, installed, publishers, nodeId, hasUnscannedCorrections } = this.engine;
    if (!installed.hasUndo || publishers[0]!.kind !== "ready" || !capture.isBetweenBatches(0)) return true;
    // A full queue hides further messages, which the broker has already stored.
    if ((this.target === undefined || isQueueFull) && capture.hasUnread(0)) {
      this.target = queue.findLast(({ verdict, message: { origin, frame, part } }) =>
        verdict.isLeased && origin !== nodeId && (frame.length > 0 || part > 1)
      )?.sequence;
    }
    if (applier.cursor(0).sequence < (this.target ?? 0) || hasUnscannedCorrections) return false;
    this.target = undefined;
    return true;
  }
}
