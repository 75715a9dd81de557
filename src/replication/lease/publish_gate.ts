/**
 * Decides when a batch may start in a cluster that uses the write lease. It waits until the leased changes that this
 * node has received are applied, so that its entries can yield to them, and while the holder pauses for another node.
 */
import type { Condition, Problems } from "../../core/problems.ts";
import { listOpenTickets } from "../../wire/lease_records.ts";
import type { Subscriber } from "../stream/subscriber.ts";
import type { LeaseEngine } from "./context.ts";
import { HolderPauses } from "./holder_pauses.ts";

const APPLY_POLL_MS = 250;
const REPORT_STALE_AFTER_MS = 120_000;
const STALE_REASON = "Cannot publish writes that were made without the write lease: the holder keeps writing first " +
  "(retrying). Run any command with `marmot lock -- COMMAND` on this node to publish them, and run large jobs " +
  "that way.";

export class PublishGate {
  /** The sequence that apply must reach. Later arrivals do not move it, so a busy holder cannot starve this node. */
  private target: number | undefined;
  private observedSequence = 0;
  private readonly pauses = new HolderPauses();
  private readonly stale: Condition;

  constructor(
    private readonly engine: LeaseEngine & { readonly hasUnscannedCorrections: boolean },
    problems: Problems,
  ) {
    this.stale = problems.condition({
      subject: "node",
      message: "writes without the lease are delayed",
      level: "warn",
      warnsOnly: true,
    });
  }

  /** Returns 0 if the node may publish, and otherwise the time until the next call is due. */
  getDelayMs(subscriber: Subscriber, now: number): number {
    const { capture, applier, installed, publishers, nodeId, hasUnscannedCorrections } = this.engine;
    const { queue, isQueueFull, origins } = subscriber;
    if (!installed.usesLease) return 0;
    this.observeReceived(subscriber, now);
    if (publishers[0]!.kind !== "ready" || !capture.isBetweenBatches(0)) return 0;
    // A full queue hides further messages, which the broker has already stored.
    if ((this.target === undefined || isQueueFull) && capture.hasUnread(0)) {
      this.target = queue.findLast(({ verdict, message: { origin, frame, part } }) =>
        verdict.isLeased && origin !== nodeId && (frame.length > 0 || part > 1)
      )?.sequence;
    }
    if (applier.cursor(0).sequence < (this.target ?? 0) || hasUnscannedCorrections) return APPLY_POLL_MS;
    this.target = undefined;
    return listOpenTickets(origins)[0]?.origin === nodeId ? this.pauses.getRemainingMs(nodeId, now) : 0;
  }

  private observeReceived({ queue, received }: Subscriber, now: number): void {
    const { pauses, engine: { nodeId, publishers } } = this;
    for (const delivery of queue.slice(queue.findLastIndex(({ sequence }) => sequence <= this.observedSequence) + 1)) {
      pauses.observe(delivery, now);
      publishers[0]!.observeReceived(delivery);
    }
    this.observedSequence = received;
    if (now - (pauses.findFirstRejection(nodeId, now) ?? now) > REPORT_STALE_AFTER_MS) this.stale.raise(STALE_REASON);
    else this.stale.clear();
  }
}
