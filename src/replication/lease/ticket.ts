/** Decides which records a node sends about its own ticket. These are pure functions; lease_protocol.ts sends them. */
import { LEASE_USES, type LeaseUse } from "../../core/write_lease_interface.ts";

/** An idle holder keeps the lease for this long, which saves its next write a round trip and costs another node one. */
export const LINGER_MS = 1_000;

/** What depends on whether the database is a site's main one or an auxiliary. */
export interface TicketPolicy {
  /** For how much longer an idle holder keeps a lease for which no other node waits. */
  readonly lingerMs: number;
  /** True if work needs a new request even though the ticket has the right use. */
  readonly needsRequest: boolean;
}

/** "pending" means that there is no applied grant, or that a record which ends it has been sent. */
export type TurnPhase = "pending" | "uncontended" | "contended" | "over";

export interface TicketState {
  /** The ticket's use once the records in flight are accepted, or null if there will be no ticket. */
  readonly use: LeaseUse | null;
  readonly phase: TurnPhase;
  readonly running: readonly LeaseUse[];
  /** The waiting work for which this node needs a ticket. */
  readonly waiting: readonly LeaseUse[];
  /** True if all changes of the work that has ended have been sent. */
  readonly areWritesSent: boolean;
  readonly isStopping: boolean;
}

export type TicketDecision =
  | { readonly kind: "wait"; readonly delayMs: number }
  | { readonly kind: "release" }
  | { readonly kind: "request"; readonly use: LeaseUse }
  /** A release and then a request, which lets the waiting nodes go first. */
  | { readonly kind: "requeue"; readonly use: LeaseUse };

export function decideTicket(state: TicketState, policy: TicketPolicy): TicketDecision {
  const { use, phase, running, waiting } = state;
  const wanted = LEASE_USES.findLast((one) => running.includes(one) || waiting.includes(one));
  const mayRelease = use !== null && running.length === 0 && state.areWritesSent;
  if (wanted === undefined) {
    if (!mayRelease) return { kind: "wait", delayMs: Infinity };
    const mayLinger = phase === "uncontended" && use !== "exclusive" && !state.isStopping;
    return mayLinger && policy.lingerMs > 0 ? { kind: "wait", delayMs: policy.lingerMs } : { kind: "release" };
  }
  if (mayRelease && phase === "over") return { kind: "requeue", use: wanted };
  if (wanted !== use || policy.needsRequest) return { kind: "request", use: wanted };
  return { kind: "wait", delayMs: Infinity };
}

export interface MainActivity {
  /** True if the previous ticket was this node's too. */
  readonly isRepeated: boolean;
  /** True if this node accepts other nodes' requests. */
  readonly isOffering: boolean;
  /** The time since any work was running or unconfirmed. */
  readonly idleMs: number;
  /** The time since work that was not forwarded from another node has ended. */
  readonly ownIdleMs: number;
}

/** A main database keeps the lease while the next write will probably run on this node. */
export function computeMainPolicy({ isRepeated, isOffering, idleMs, ownIdleMs }: MainActivity): TicketPolicy {
  if (!isOffering) return { lingerMs: isRepeated ? LINGER_MS - idleMs : 0, needsRequest: false };
  // Forwarded requests keep the lease only a little longer, so that it moves to the node whose clients write.
  return { lingerMs: Math.min(LINGER_MS - idleMs, 2 * LINGER_MS - ownIdleMs), needsRequest: false };
}

/** An auxiliary keeps its lease as long as the main database does, and requests it again in each of that one's turns. */
export function computeAuxiliaryPolicy(
  link: { readonly isKept: boolean; readonly needsRequest: boolean },
): TicketPolicy {
  return { lingerMs: link.isKept ? LINGER_MS : 0, needsRequest: link.needsRequest };
}
