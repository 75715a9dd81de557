/**
 * Decides when work follows the lease instead of moving it: when the holder offers to run other nodes' requests, and
 * where workers run. Safety depends on none of this. See docs/internals/proxy.md.
 */
import type { Runtime } from "../../core/runtime_interface.ts";
import { LeaseUnavailableError, OutcomeUnknownError } from "../../core/write_lease_interface.ts";
import type { OpenTicket } from "../../wire/lease_records.ts";
import type { Components } from "./components.ts";
import type { Announcement } from "./mailboxes.ts";
import { FAULT_CHECK_MS, type WriteFault } from "./write_faults.ts";
import type { Waiter } from "./write_lease.ts";

const ANNOUNCE_INTERVAL_MS = 300;
/** If the holder's round trip to the stream is longer, another node completes a short write sooner by taking a turn. */
const MAX_NEAR_ROUND_TRIP_MS = 50;
/** Bounds the estimate of the round trip, which is too high while all its samples include other waits. */
const MAX_ROUND_TRIP_MS = 1_000;
/** How long a node has, besides three round trips, to withdraw its ticket before the holder's turn or its workers end. */
const WITHDRAWAL_MS = { turn: 100, workers: 2_000 };
/** After a node has ignored an offer, the holder expects the same for this long. */
const TURNS_MS = 2_000;
/** An offer during a shorter turn would only cost the nodes that accept it their place in the queue. */
const SLOW_TURN_MS = 500;
/** A long transaction may be a worker's. Workers are stopped only when it has blocked other nodes for this long. */
const LOCKED_WORKERS_MS = 20_000;
/** Moving an exclusive application interrupts its reads too, so it outlasts a storage fault of this length. */
const EXCLUSIVE_FAULT_MS = 5_000;
const MISSING_WORKER_MS = 30_000;

export interface OfferOptions extends Pick<Components, "lease" | "link"> {
  readonly runtime: Pick<Runtime, "log">;
  readonly engine: { readonly nodeId: string };
}

export interface LeaseView {
  readonly queue: readonly OpenTicket[];
  /** True if this node cannot use the lease now. */
  readonly isBlocked: boolean;
  readonly allowsForwarding: boolean;
  /** True if this node has sent a record that closes its ticket, or should. */
  readonly isReleasing: boolean;
  readonly fault: WriteFault | undefined;
}

export class Offers {
  /** True while this node holds the lease and accepts other nodes' requests. */
  isOffering = false;
  /** True while the nodes that wait are expected to withdraw their tickets and forward their requests. */
  expectsWithdrawal = false;
  /** Set while this node holds the lease and keeps the work of other nodes waiting. */
  contendedSince: number | undefined;
  private fault: { readonly kind: WriteFault; readonly since: number } | undefined;
  private areWorkersOnStandby = false;
  private isExclusiveOnStandby = false;
  private offeredTicket = 0;
  private announced = { text: "", at: -Infinity, isEmpty: true };
  /** The first ticket that waits for this node. */
  private next: { readonly ticket: number; readonly since: number } | undefined;
  private requestedAt: number | undefined;
  private ownTicket = 0;
  private turnsUntil = -Infinity;
  /** For each worker on standby, the last time at which it ran elsewhere or could have. */
  private readonly coveredAt = new WeakMap<Waiter, number>();

  constructor(private readonly options: OfferOptions) {}

  /** Subscribes to other nodes' messages once a proxy or a worker needs them. */
  connect(): void {
    const { lease: { forwarding }, link, runtime } = this.options;
    if (!forwarding.isEmpty || this.hasWaitingWorkers) forwarding.connect(link.broker?.messenger, runtime.log);
  }

  private get hasWaitingWorkers(): boolean {
    return this.options.lease.waiters.values().some(({ worker }) => worker !== undefined);
  }

  /** Returns the waiters for which this node needs a ticket. */
  listClaimants(): Waiter[] {
    return [...this.options.lease.waiters].filter((waiter) => waiter.ticket === undefined && !this.isOnStandby(waiter));
  }

  /** Call it when this node requests a ticket. */
  recordRequest(now: number): void {
    this.requestedAt ??= now;
  }

  /** Returns true for a worker or an exclusive application that must neither start nor request the lease now. */
  isOnStandby({ use, worker }: Waiter): boolean {
    return use === "exclusive" ? this.isExclusiveOnStandby : worker !== undefined && this.areWorkersOnStandby;
  }

  /** Returns the time until the next call is due, in milliseconds. */
  step(now: number, { queue, isBlocked, allowsForwarding, isReleasing, fault }: LeaseView): number {
    const { lease, lease: { forwarding }, engine } = this.options;
    const [holder] = queue;
    const isLocal = holder?.origin === engine.nodeId;
    this.recordFault(now, fault);
    this.isExclusiveOnStandby = fault === "storage" &&
      queue.some(({ origin, use }) => origin !== engine.nodeId && use === "exclusive");
    // An exclusive application has no other place to run a request.
    const isWilling = fault === undefined || holder?.use === "exclusive";
    const heldTicket = isLocal && !isBlocked && !isReleasing && isWilling ? holder.ticket : undefined;
    const ownTicket = queue.find(({ origin }) => origin === engine.nodeId)?.ticket ?? this.ownTicket;
    if (ownTicket !== this.ownTicket && this.requestedAt !== undefined) {
      lease.recordRoundTrip(this.requestedAt);
      this.requestedAt = undefined;
    }
    if (ownTicket !== this.ownTicket) this.contendedSince = undefined;
    this.ownTicket = ownTicket;
    forwarding.followHolder(isLocal || !allowsForwarding ? undefined : holder?.ticket);
    const isOffered = forwarding.offer !== undefined && holder?.use !== "exclusive";
    for (const waiter of lease.waiters) {
      const { ticket, mayForward } = waiter;
      const hasMoved = ticket === undefined ? mayForward && isOffered : ticket !== heldTicket;
      if (hasMoved) lease.reject(waiter, new LeaseUnavailableError("moved", "the request must run on another node."));
    }
    if (isLocal) {
      const delayMs = holder.use === "exclusive"
        ? this.stepAsExclusive(now, holder.ticket, queue.length > 1, heldTicket !== undefined)
        : this.stepAsHolder(now, holder.ticket, queue.slice(1), heldTicket !== undefined);
      return fault === undefined ? delayMs : Math.min(delayMs, FAULT_CHECK_MS);
    }
    this.isOffering = this.expectsWithdrawal = false;
    this.next = this.contendedSince = undefined;
    this.areWorkersOnStandby = forwarding.remoteWorkers.length > 0 || fault !== undefined;
    this.reportMissingWorkers(now);
    return this.hasWaitingWorkers && this.areWorkersOnStandby ? 2 * ANNOUNCE_INTERVAL_MS : Infinity;
  }

  private recordFault(now: number, kind: WriteFault | undefined): void {
    if (kind === this.fault?.kind) return;
    this.fault = kind && { kind, since: now };
    // The nodes that have waited during a fault get the usual time to accept the next offer.
    this.next = undefined;
    if (kind === "storage" && this.options.lease.running.size > 0) {
      this.options.runtime.log.warn("the disk is full or failing; leaving the write lease to other nodes");
    }
  }

  /** Standbys use this offer to learn that the application is up, and for the requests that they have held. */
  private stepAsExclusive(now: number, ticket: number, hasWaiting: boolean, canAdmit: boolean): number {
    const { lease } = this.options;
    this.isOffering = this.expectsWithdrawal = this.areWorkersOnStandby = false;
    this.contendedSince = hasWaiting ? this.contendedSince ?? now : undefined;
    if (this.isExclusiveOnStandby && now - this.fault!.since >= EXCLUSIVE_FAULT_MS) {
      lease.loseAll(new OutcomeUnknownError("aborted", "this node's disk is full or failing"));
    }
    return this.announce(now, {
      ticket,
      address: canAdmit ? lease.forwarding.acceptingAddress : undefined,
      workers: [],
    });
  }

  private stepAsHolder(now: number, ticket: number, waiting: readonly OpenTicket[], canAdmit: boolean): number {
    const { forwarding, running, roundTripMs } = this.options.lease;
    const tripMs = Math.min(roundTripMs, MAX_ROUND_TRIP_MS);
    const [next] = waiting;
    if (this.next?.ticket !== next?.ticket) this.next = next && { ticket: next.ticket, since: now };
    const overdueMs = this.next === undefined ? -Infinity : now - this.next.since - 3 * tripMs;
    const address = forwarding.acceptingAddress;
    const untilOfferMs = address === undefined || !canAdmit ? Infinity : this.computeOfferDelayMs(now, ticket, tripMs);
    this.isOffering = untilOfferMs <= 0;
    this.offeredTicket = this.isOffering ? ticket : 0;
    if (this.expectsWithdrawal && overdueMs >= WITHDRAWAL_MS.turn) this.turnsUntil = now + TURNS_MS;
    this.expectsWithdrawal = this.isOffering && next?.use === "request" && overdueMs < WITHDRAWAL_MS.turn &&
      now >= this.turnsUntil;
    const isContended = (next !== undefined && !this.expectsWithdrawal) || this.isBlockingForwarded;
    this.contendedSince = isContended ? this.contendedSince ?? now : undefined;
    const mayWithdraw = address !== undefined || next?.use !== "request";
    const isWanted = this.fault?.kind === "locked" && address !== undefined && (next?.use ?? "request") === "request"
      ? now - (this.contendedSince ?? now) >= LOCKED_WORKERS_MS
      : overdueMs >= (mayWithdraw ? WITHDRAWAL_MS.workers : 0);
    this.areWorkersOnStandby = isWanted &&
      running.values().every(({ use, worker }) => use === "request" || worker !== undefined);
    const workers: string[] = [];
    for (const { worker } of running) {
      // Unless they are announced, the workers of other nodes request the lease.
      if (worker !== undefined && this.fault?.kind !== "storage") workers.push(worker.name);
      // "request" would blame the other node for not forwarding.
      if (this.areWorkersOnStandby) worker?.onWanted(this.fault === undefined ? next!.use : "command");
    }
    const announcement = { ticket, address: this.isOffering ? address : undefined, workers };
    const untilTurnMs = this.expectsWithdrawal ? WITHDRAWAL_MS.turn - overdueMs : Infinity;
    return Math.min(this.isOffering ? untilTurnMs : untilOfferMs, this.announce(now, announcement, waiting.at(-1)));
  }

  /** True if requests wait for one transaction, and not all are local. Those that were forwarded have no ticket. */
  private get isBlockingForwarded(): boolean {
    if (this.fault?.kind !== "locked") return false;
    const requests = [...this.options.lease.running].filter(({ use }) => use === "request");
    return requests.length > 1 && requests.some(({ ticket }) => ticket !== undefined);
  }

  /**
   * Broadcasts a change at once, and repeats it regularly. Returns the time until the next call is due.
   * @param newest the last ticket in the queue, whose node may have missed the previous announcement
   */
  private announce(now: number, announcement: Announcement, newest?: OpenTicket): number {
    const isEmpty = announcement.address === undefined && announcement.workers.length === 0;
    if (isEmpty && this.announced.isEmpty) return Infinity;
    const text = JSON.stringify([announcement, newest?.ticket]);
    if (text !== this.announced.text || now >= this.announced.at + ANNOUNCE_INTERVAL_MS) {
      this.announced = { text, at: now, isEmpty };
      this.options.lease.forwarding.announce(announcement);
    }
    return this.announced.at + ANNOUNCE_INTERVAL_MS - now;
  }

  /** Where turns are faster or unavoidable, the offer waits until some work runs long enough to delay other nodes. */
  private computeOfferDelayMs(now: number, ticket: number, tripMs: number): number {
    const { running, waiters } = this.options.lease;
    const isNear = tripMs <= MAX_NEAR_ROUND_TRIP_MS;
    if (this.offeredTicket === ticket ? isNear || running.size > 0 : isNear && now >= this.turnsUntil) return 0;
    const slowMs = Math.max(2 * tripMs, now < this.turnsUntil ? SLOW_TURN_MS : 0);
    const [oldest] = running;
    return oldest !== undefined ? oldest.since + slowMs - now : waiters.size > 0 ? slowMs : Infinity;
  }

  private reportMissingWorkers(now: number): void {
    const { lease: { waiters, forwarding: { remoteWorkers } }, runtime: { log } } = this.options;
    for (const waiter of waiters) {
      const name = waiter.worker?.name;
      if (name === undefined) continue;
      const isCovered = remoteWorkers.length === 0 || remoteWorkers.includes(name);
      if (isCovered || !this.coveredAt.has(waiter)) this.coveredAt.set(waiter, now);
      if (now - this.coveredAt.get(waiter)! < MISSING_WORKER_MS) continue;
      this.coveredAt.set(waiter, Infinity);
      log.warn(
        "a worker runs nowhere, because others keep the write lease on a node without it; start it on every node",
        {
          name,
        },
      );
    }
  }
}
