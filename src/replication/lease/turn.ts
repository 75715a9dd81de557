/** Keeps the times of this node's current grant, and decides how long it may last. It sends nothing. */
import type { TurnPhase } from "./ticket.ts";
import type { NodeWriteLease, Work } from "./write_lease.ts";

/** While other nodes wait, the holder admits requests for this long after its first one. */
const TURN_MS = 10;
/** After its work has ended, a holder sends heartbeats for at most this long. Then only its messages keep the lease. */
const MAX_CONFIRMING_MS = 90_000;
/** A holder that can neither release the lease nor apply what it has received stops its heartbeats after this time. */
const MAX_STUCK_MS = 3_000;
/** The hold limit for a transaction that is still open after work that had no limit. */
const LATE_COMMIT_LIMIT_MS = 30_000;

type LocalWork = Readonly<Pick<NodeWriteLease, "running" | "ending" | "mayHaveUnconfirmed" | "commandEndedAt">>;

export class Turn {
  firstAdmittedAt: number | undefined;
  /** The last time at which work was running or unconfirmed. */
  lastBusyAt: number;
  /** Set while another node waits. */
  contendedSince: number | undefined;
  /** The publisher's epoch in which this node has revoked its own grant. */
  revokedInEpoch: number | undefined;
  private lastRunningAt: number;
  private stuck: { readonly cursor: number; readonly since: number } | undefined;

  /**
   * @param isRepeated true if the previous ticket was this node's too
   * @param now the time at which the grant was received
   */
  constructor(readonly ticket: number, readonly isRepeated: boolean, private readonly work: LocalWork, now: number) {
    this.lastBusyAt = this.lastRunningAt = now;
  }

  /** @param stuckCursor the cursor, if the holder cannot release the lease before it has applied the next message */
  recordProgress(now: number, stuckCursor: number | undefined): void {
    if (this.work.running.size > 0) this.lastRunningAt = now;
    if (this.work.mayHaveUnconfirmed) this.lastBusyAt = now;
    if (stuckCursor === undefined) this.stuck = undefined;
    else if (this.stuck?.cursor !== stuckCursor) this.stuck = { cursor: stuckCursor, since: now };
  }

  /** A migration that advances keeps the lease, as running work does. */
  recordMigration(progressAt: number): void {
    this.lastRunningAt = Math.max(this.lastRunningAt, progressAt);
  }

  /** A turn that is over takes no more work. It does not expire while a command or an exclusive application runs. */
  getPhase(now: number, settledTicket: number): TurnPhase {
    if (this.ticket <= settledTicket) return "over";
    if (this.contendedSince === undefined) return "uncontended";
    const hasExpired = now - (this.firstAdmittedAt ?? now) >= TURN_MS;
    return hasExpired && this.work.running.values().every(({ use }) => use === "request") ? "over" : "contended";
  }

  /** A holder that should give up the lease may be unable to publish that. Its silence lets the others revoke it. */
  mayKeepLease(now: number): boolean {
    const isStuck = now - (this.stuck?.since ?? now) >= MAX_STUCK_MS;
    return !isStuck && now < this.holdDeadline && now - this.lastRunningAt < MAX_CONFIRMING_MS;
  }

  /** The time at which the running work will have kept other nodes waiting for too long. */
  get holdDeadline(): number {
    if (this.contendedSince === undefined) return Infinity;
    const deadlines = [...this.work.running].map((work) => this.getWorkDeadline(work));
    // Work without a limit keeps the others waiting anyway, and a revocation would discard its writes.
    return deadlines.includes(Infinity) ? Infinity : Math.min(...deadlines);
  }

  getWorkDeadline(work: Work): number {
    const blockingSince = Math.max(this.contendedSince ?? Infinity, this.work.commandEndedAt);
    if (work.holdLimitMs < Infinity) return Math.max(work.since, blockingSince) + work.holdLimitMs;
    return Math.max(this.work.ending.get(work)?.since ?? Infinity, blockingSince) + LATE_COMMIT_LIMIT_MS;
  }

  recordAdmission(now: number): void {
    this.firstAdmittedAt ??= now;
  }

  observeContention(since: number | undefined): void {
    this.contendedSince = since;
  }

  recordRevocation(epoch: number): void {
    this.revokedInEpoch = epoch;
  }
}
