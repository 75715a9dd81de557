/**
 * Requests, releases and revokes the write lease for one database session, and admits the work that waits for it. The
 * replication loop calls `step` after publishing and applying. See docs/internals/lease.md.
 *
 * It consults two views of the stream. The received view confirms writes and shows other nodes at once. Only the
 * applied view admits work, because work must see the earlier holders' rows.
 */
import { assertInvariant } from "../../core/errors.ts";
import {
  type LeaseHolder,
  LeaseUnavailableError,
  type LeaseUse,
  OutcomeUnknownError,
} from "../../core/write_lease_interface.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import type { NodePlace } from "../../state/data_directory.ts";
import { findFullDisk } from "../../state/full_disk.ts";
import { readPosition } from "../../state/position.ts";
import type { NodeStatus } from "../../state/status.ts";
import type { LastAccepted } from "../../wire/acceptance.ts";
import {
  findLastTicket,
  isLeaseInUse,
  type LeaseRecord,
  listOpenTickets,
  type OpenTicket,
  WITHOUT_WORK_BASE,
} from "../../wire/lease_records.ts";
import type { MessageNumber } from "../stream/publisher.ts";
import { type ConfirmationOptions, Confirmations } from "./confirmations.ts";
import { ConsecutiveIds, type ConsecutiveIdsOptions } from "./consecutive_ids.ts";
import type { LeaseMigrations } from "./context.ts";
import { Fence, type FenceOptions } from "./fence.ts";
import { HolderLiveness, type HolderLivenessOptions } from "./holder_liveness.ts";
import { type LateCommitOptions, LateCommits } from "./late_commits.ts";
import { LeasedBatches } from "./leased_batches.ts";
import { EXCLUSIVE_TIMEOUT_MS, MAX_LEASED_MESSAGE_BYTES } from "./liveness.ts";
import type { Obstacle } from "./obstacle.ts";
import { type ObstacleOptions, Obstacles } from "./obstacles.ts";
import { Offers } from "./offers.ts";
import { ReadConflicts } from "./read_conflicts.ts";
import { ReadWaiters } from "./read_waiters.ts";
import { SchemaHandover } from "./schema_handover.ts";
import { computeAuxiliaryPolicy, computeMainPolicy, decideTicket, LINGER_MS, type TicketPolicy } from "./ticket.ts";
import { Turn } from "./turn.ts";
import { type WriteFault, WriteFaults } from "./write_faults.ts";
import { type ConfirmationRequest, isCommand, type LeaseSession } from "./write_lease.ts";
import { WriteReports } from "./write_reports.ts";

/** The polling interval for a confirmation that waits for a migration. */
const MIGRATION_POLL_MS = 1_000;

export type LeaseProtocolOptions =
  & ObstacleOptions
  & FenceOptions
  & ConsecutiveIdsOptions
  & LateCommitOptions
  & HolderLivenessOptions
  & Omit<ConfirmationOptions, "clock">
  & {
    readonly place: NodePlace;
    readonly gaps: { readonly isHolding: boolean };
    readonly stepErrors: { readonly isFailing: boolean };
    readonly durability: { readonly isFailing: boolean } | undefined;
  };

/** This node's ticket as it will be once its messages are accepted, and the last message that changes it. */
interface Intent extends MessageNumber {
  readonly use: LeaseUse | null;
  /** True if the ticket serves only to publish a migration. Work needs another request. */
  readonly isWithoutWork?: boolean;
}

export class LeaseProtocol implements LeaseSession {
  readonly reads: ReadWaiters;
  readonly readConflicts: ReadConflicts;
  readonly fence: Fence;
  readonly migrations: LeaseMigrations;
  readonly wake: () => void;
  readonly confirmations: Confirmations;
  readonly batches: LeasedBatches;
  private readonly obstacles: Obstacles;
  private readonly lateCommits: LateCommits;
  private readonly schemaHandover: SchemaHandover;
  private readonly consecutiveIds: ConsecutiveIds;
  private readonly offers: Offers;
  private readonly writeReports: WriteReports;
  private readonly liveness: HolderLiveness;
  private readonly faults: WriteFaults;
  /** The open tickets in the received view, as of the last step. */
  private queue: readonly OpenTicket[] = [];
  private isInUse = false;
  private isLockedByCommand = false;
  private intent: Intent | undefined;
  private lastRelease: MessageNumber | undefined;
  private turn: Turn | undefined;
  private lastTicket = 0;
  /** The last sequence that had been received at the start of the loop's current step. */
  private observedSequence = 0;
  /** The schema version at the start of the oldest work that may be unconfirmed. */
  private admittedVersion: number | undefined;
  private handledFence = 0;
  private countedCommits = 0;
  private clusterId = "";
  private isClusterIdStale = false;
  private closed: OutcomeUnknownError | undefined;

  constructor(private readonly options: LeaseProtocolOptions) {
    this.wake = options.wake;
    this.migrations = options.migrations;
    this.fence = new Fence(options);
    this.obstacles = new Obstacles(options);
    this.consecutiveIds = new ConsecutiveIds(options, () => {
      // Only the release waits for this confirmation. If it fails, the entries are ordinary writes without the lease.
      this.confirm({ kind: "leased" }).catch(() => {});
      options.capture.requestImmediateScan();
    });
    this.offers = new Offers(options);
    this.writeReports = new WriteReports(options);
    this.liveness = new HolderLiveness(options, () => {
      const { waiters, running } = options.lease;
      return [...waiters, ...running, ...this.confirmations.listWork()].some(({ outlastsStalls }) => outlastsStalls);
    });
    this.lateCommits = new LateCommits(options);
    this.faults = new WriteFaults({
      isStorageFailing: () =>
        options.stepErrors.isFailing || this.cannotSync || findFullDisk(options.place) !== undefined,
      isLocked: () => this.lateCommits.isLocked,
      readDataVersion: () => options.engine.dataVersion,
    });
    this.schemaHandover = new SchemaHandover(options);
    this.confirmations = new Confirmations({ ...options, clock: options.runtime.clock }, () => {
      if (this.intent?.use !== "exclusive") options.problems.recordEvent("requestChangedSchema");
    });
    this.batches = new LeasedBatches(options.engine, options.nonce, this.confirmations, () => this.received);
    this.readConflicts = new ReadConflicts(options.db, options.engine, () => options.lease.site.readGuard);
    this.reads = new ReadWaiters({ ...options, isRewinding: () => this.isRewinding });
  }

  /** Takes over from the previous session. Throws, without effect, if the database is locked. */
  open(isOlderCopy: boolean): void {
    const { db, lease } = this.options;
    this.clusterId = readPosition(db).cluster;
    const mayHaveRun = this.fence.load();
    if (mayHaveRun) this.batches.recordInherited();
    lease.beginSession(this, mayHaveRun, isOlderCopy);
    lease.site.forgetRevocation();
    // A rewind reopens the database, and the previous session has reported its revocation.
    const { revokedTicket, settledTicket } = this.fence;
    this.handledFence = Math.max(settledTicket, revokedTicket === lease.reportedRevocation ? revokedTicket : 0);
    // Nobody waits for this confirmation. If a revocation comes first, the fence deals with the writes.
    if (lease.mayHaveUnconfirmed) this.confirm({ kind: "leased" }).catch(() => {});
  }

  /** Reads the cluster ID again. A node that starts without a broker learns it when it connects. */
  refreshCluster(): void {
    this.isClusterIdStale = true;
  }

  close(): void {
    const { lease } = this.options;
    const cause = lease.isStopping ? "the node was stopped" : "the node has reopened its database";
    this.closed = new OutcomeUnknownError("aborted", cause);
    lease.loseAll(this.closed);
    this.confirmations.reject(this.closed, ["leased", "unleased", "barrier"]);
    this.reads.close();
    this.liveness.close();
    for (const listener of lease.behindListeners) listener();
  }

  /** After `NodeWriteLease.stop`, true while this node is about to release a ticket that others would have to revoke. */
  get willRelease(): boolean {
    const { engine, lease } = this.options;
    const use = this.intent?.use ?? engine.applier.getLastAccepted(0, engine.nodeId)?.lease?.use;
    return use != null && lease.running.size === lease.ending.size;
  }

  get cluster(): string {
    try {
      if (this.isClusterIdStale && this.closed === undefined) this.clusterId = readPosition(this.options.db).cluster;
      this.isClusterIdStale = false;
    } catch (error) {
      if (sqliteProblem(error) !== "busy") throw error;
    }
    return this.clusterId;
  }

  get contendedSince(): number | undefined {
    return this.queue[1]?.use === "request" ? this.turn?.contendedSince : undefined;
  }

  get isRewinding(): boolean {
    return this.fence.isRewinding;
  }

  get holder(): LeaseHolder | undefined {
    const [holder] = this.queue;
    return holder && { node: holder.origin, use: holder.use, isLocal: holder.origin === this.options.engine.nodeId };
  }

  get tickets(): LeaseSession["tickets"] {
    const { received, fence, options: { engine: { nodeId } } } = this;
    const { ticket: own = 0, use = null } = received.get(nodeId)?.lease ?? {};
    return { own, last: findLastTicket(received), ended: use === null || own <= fence.settledTicket ? own : own - 1 };
  }

  /** True if a request or a read is waiting for apply, and no leased work could be disturbed by it. */
  get isApplyUrgent(): boolean {
    const { lease, engine } = this.options;
    if (lease.session !== this || lease.running.size > 0) return false;
    if (!this.reads.isEmpty || lease.isStopping && this.isInUse) return true;
    const isGranted = lease.waiters.size > 0 && listOpenTickets(this.received)[0]?.origin === engine.nodeId;
    return isGranted && !this.hasOnlyAcknowledgements;
  }

  /**
   * True while leased work runs and applying would only delete this node's published entries. That commit is not worth
   * failing one of the work's transactions.
   */
  get mayPostponeApply(): boolean {
    const { lease } = this.options;
    return lease.running.size > 0 && !lease.isStopping && this.hasOnlyAcknowledgements;
  }

  /** True if this node's turn is open, and its work needs none of the queued messages. */
  private get hasOnlyAcknowledgements(): boolean {
    const { intent, options: { engine, link, nonce } } = this;
    if (intent === undefined) return false;
    if (intent.epoch !== engine.publishers[0]?.epoch || this.findOpenTurn(intent) === undefined) return false;
    const { queue, isQueueFull } = link.subscribers[0]!;
    return !isQueueFull &&
      queue.every(({ message, verdict }) =>
        verdict.accepted && verdict.revoked === undefined && message.kind === "changes" &&
        (message.nonce === nonce || message.frame.length === 0)
      );
  }

  /** True if a client, another node or a migration may be waiting for this node's commits. */
  get isAwaited(): boolean {
    const { lease, migrations } = this.options;
    if (lease.site.hasWaiters || !this.confirmations.isEmpty || !this.reads.isEmpty) return true;
    // The standbys of an exclusive application wait in any case.
    const delaysOthers = this.turn !== undefined && this.queue.length > 1 && this.intent?.use !== "exclusive";
    return delaysOthers || migrations.needsLease || this.isRewinding;
  }

  /** True if leased work awaits its confirmation, which must not wait for a fuller batch. */
  get isPublishUrgent(): boolean {
    return this.confirmations.hasLeased;
  }

  /** Call it before publishing. Returns false if the next batch must wait for a read that may have committed. */
  admitBatch(): boolean {
    const { lease, engine: { capture, publishers } } = this.options;
    const guard = lease.site.readGuard;
    if (guard === undefined || (capture.isBetweenBatches(0) && !capture.hasUnread(0))) return true;
    return guard.admitBatch(
      !lease.mayHaveUnconfirmed && capture.isBetweenBatches(0) && publishers[0]?.kind === "ready",
    );
  }

  findLocalObstacle(now: number): Obstacle | undefined {
    return this.obstacles.findForSite(now, this.isRewinding);
  }

  findLocalFault(now: number): WriteFault | undefined {
    return this.closed === undefined ? this.faults.find(now) : undefined;
  }

  readCommitCounter(): number {
    // After the connection has closed, any commit may go unnoticed, so report a change.
    return this.closed === undefined ? this.options.engine.dataVersion : -this.options.runtime.clock.now();
  }

  confirm(request: ConfirmationRequest): Promise<number> {
    if (this.closed !== undefined) return Promise.reject(this.closed);
    if (this.options.shards > 1) {
      return Promise.reject(new OutcomeUnknownError("aborted", "the cluster has more than one shard"));
    }
    // Work finishes at the start of a step, which needs no second one.
    const work = request.kind === "leased" ? request.work : undefined;
    if (work === undefined || this.options.lease.running.has(work)) this.wake();
    return this.confirmations.add(request);
  }

  /** Returns nothing if the cluster has never used the lease. */
  status(): Pick<NodeStatus, "lease" | "lockedByCommand"> {
    const { waiters, counters: { waitMs, ...counters } } = this.options.lease;
    if (!this.isInUse) return {};
    const [holder, ...others] = this.queue;
    const lease = {
      holder: holder?.origin ?? null,
      use: holder?.use ?? null,
      queue: others.map(({ origin }) => origin),
      waiting: waiters.size,
      waitSeconds: Math.round(waitMs) / 1_000,
      ...counters,
      rewinding: this.isRewinding,
    };
    return { lease, ...this.isLockedByCommand && { lockedByCommand: true } };
  }

  /** The release of such a holder waits behind its rows, so it must fall silent and let the other nodes revoke it. */
  private get cannotSync(): boolean {
    return this.options.durability?.isFailing === true;
  }

  private get received(): ReadonlyMap<string, LastAccepted> {
    const { link, engine } = this.options;
    return link.subscribers[0]?.origins ?? engine.applier.getAcceptanceState(0);
  }

  /**
   * Notes the newly received messages, tells the listeners about changes, and finishes the work that has ended. Call it
   * before scanning, publishing and applying. Throws if the database is locked.
   */
  announceReceived(): void {
    const { runtime: { clock }, link, lease: { behindListeners, site } } = this.options;
    const { queue, received } = link.subscribers[0] ?? { queue: [], received: 0 };
    const deliveries = queue.slice(queue.findLastIndex(({ sequence }) => sequence <= this.observedSequence) + 1);
    this.observedSequence = received;
    const now = clock.now();
    for (const delivery of deliveries) {
      site.observeMessage(now, delivery);
      this.schemaHandover.observeMessage(delivery);
    }
    this.liveness.observe(now, deliveries, this.intent?.use === "exclusive");
    if (behindListeners.size > 0 && (this.reads.takeNewChanges() || this.isRewinding)) {
      for (const listener of behindListeners) listener();
    }
    this.lateCommits.step();
    if (this.confirmations.needsScan && !this.mayShareMessage) this.options.capture.requestImmediateScan();
  }

  /** Work that ends while a message is in flight waits for it or for the regular scan, unless it ends the turn. */
  private get mayShareMessage(): boolean {
    const { lease, engine: { nodeId, publishers: [publisher] } } = this.options;
    if (lease.running.size === 0 && this.turn?.contendedSince !== undefined) return false;
    return this.received.get(nodeId)?.number !== publisher?.lastSent?.number;
  }

  /** Returns the time until the next call is due, in milliseconds. Throws if the database is locked. */
  step(now: number): number {
    const { lease, engine } = this.options;
    this.reads.step();
    this.isInUse ||= isLeaseInUse(this.received);
    this.countWritesOutside();
    this.offers.connect();
    const isIdle = !this.isInUse && lease.waiters.size === 0 && this.confirmations.isEmpty && !this.obstacles.isBlocked;
    if (isIdle && !this.followsMigration) return this.consecutiveIds.step(now, undefined);
    this.queue = listOpenTickets(this.received);
    this.resolveConfirmations();
    this.followTurn(now);
    const fence = engine.applier.getLastAccepted(0, engine.nodeId)?.lease?.fence;
    if (fence !== undefined && fence.epoch === engine.publishers[0]?.epoch) {
      engine.restartPublishers("a revocation or a migration has closed the epoch");
      this.wake();
    }
    const isGrantQueued = this.turn !== undefined && !this.isApplied(this.turn);
    const state = { isInUse: this.isInUse, isRewinding: this.isRewinding, isGrantQueued };
    const delayMs = Math.min(
      this.obstacles.step(now, state),
      this.stepOffers(now),
      this.writeReports.step(now, this.queue),
      this.liveness.step(now, this.queue, !this.cannotSync && this.turn?.mayKeepLease(now) === true),
      this.lateCommits.getDelayMs(now),
    );
    this.rejectOnStandby(now);
    if (this.fence.isFenced) return Math.min(delayMs, this.fence.step());
    return Math.min(delayMs, this.advance(now), this.recordIdleTicket(now), this.consecutiveIds.step(now, this.turn));
  }

  /** True if a migration needs the protocol, which otherwise rests in a cluster that runs no leased work. */
  private get followsMigration(): boolean {
    const { nodeId, publishers: [publisher] } = this.options.engine;
    const isEpochClosed = (this.received.get(nodeId)?.lease?.fence?.epoch ?? 0) === publisher?.epoch;
    return this.hasMigration || isEpochClosed || this.fence.isFenced || this.queue.length > 0 ||
      this.intent?.use != null || this.migrations.needsLease ||
      listOpenTickets(this.received).length > 0;
  }

  private countWritesOutside(): void {
    const { lease, capture: { scansWithChanges } } = this.options;
    const isOutside = this.isInUse && !lease.mayHaveUnconfirmed;
    if (isOutside) lease.recordWritesOutside(scansWithChanges - this.countedCommits);
    const isStray = scansWithChanges > this.countedCommits && !lease.mayHaveUnconfirmed &&
      lease.site.files === undefined;
    if (isStray) lease.site.readGuard?.recordCommitWithoutLease();
    this.countedCommits = scansWithChanges;
  }

  /** Resolves what the stream has accepted, and then fails what a revocation has cut off. */
  private resolveConfirmations(): void {
    const { lease, engine, link, nonce, problems } = this.options;
    const own = this.received.get(engine.nodeId);
    const hadLeased = this.confirmations.hasLeased;
    if (own?.nonce === nonce) this.confirmations.resolveAccepted(own, link.subscribers[0]!.received);
    if (hadLeased && !this.confirmations.hasLeased && lease.running.size === 0) lease.settleWork();
    const revokedTicket = own?.lease?.fence?.ticket ?? 0;
    if (revokedTicket > this.handledFence) {
      problems.recordEvent("leaseRevoked", { ticket: revokedTicket });
      this.handledFence = revokedTicket;
      lease.recordRevocation(revokedTicket);
    }
    if (revokedTicket <= this.fence.settledTicket || !lease.mayHaveUnconfirmed) return;
    const hasMigrated = this.migrations.state.local === "none" &&
      engine.installed.version !== (this.admittedVersion ?? engine.installed.version);
    const detail = hasMigrated ? " during a migration, whose schema changes remain even if its rows are undone" : "";
    const error = new OutcomeUnknownError("revoked", `this node's write lease was revoked${detail}`);
    lease.loseAll(error);
    this.confirmations.reject(error, ["leased", "unleased"]);
  }

  private followTurn(now: number): void {
    const { lease, engine } = this.options;
    const [holder] = this.queue;
    this.schemaHandover.observeQueue(this.queue);
    const isHolder = holder?.origin === engine.nodeId;
    lease.site.observe(now, holder, isHolder, this.liveness.isBlind);
    engine.publishers[0]?.observeLease(isHolder, MAX_LEASED_MESSAGE_BYTES);
    if (!isHolder) return void (this.turn = undefined);
    if (this.turn?.ticket !== holder.ticket) {
      this.turn = new Turn(holder.ticket, holder.ticket === this.lastTicket + 1, lease, now);
      this.lastTicket = holder.ticket;
      this.schemaHandover.beginTurn();
    }
    for (const { progressAt } of lease.site.listMigrations()) this.turn.recordMigration(progressAt);
    this.turn.recordProgress(now, this.needsApplyToRelease(now) ? engine.applier.cursor(0).sequence : undefined);
  }

  /** Returns true if no work or migration is running, but the release cannot be sent and messages wait for apply. */
  private needsApplyToRelease(now: number): boolean {
    const { lease, engine: { publishers: [publisher] }, link: { subscribers: [subscriber] }, schema } = this.options;
    if (lease.running.size > 0 || subscriber === undefined) return false;
    if (subscriber.stopped.reason !== undefined) return true;
    if (!this.migrations.allows("admit") || !this.migrations.allows("write") || schema.getApplyDelayMs(now) > 0) {
      return false;
    }
    return subscriber.queue.length > 0 && (publisher?.kind !== "ready" || !this.confirmations.areLeasedWritesSent);
  }

  /** Lets work follow the lease, and notes whether a node still waits for it. Returns the time until the next call. */
  private stepOffers(now: number): number {
    const { queue, turn, offers, obstacles: { isBlocked, allowsForwarding } } = this;
    const isReleasing = this.intent?.use === null ||
      (turn !== undefined && (turn.revokedInEpoch !== undefined || !turn.mayKeepLease(now)));
    const { site, waiters, running } = this.options.lease;
    const fault = turn !== undefined || waiters.size > 0 ? site.findFault(now) : undefined;
    this.isLockedByCommand = fault === "locked" && running.values().some(isCommand);
    const delayMs = offers.step(now, { queue, isBlocked, allowsForwarding, isReleasing, fault });
    turn?.observeContention(offers.contendedSince);
    return delayMs;
  }

  /** Fails the work that would have to wait until an exclusive application on another node ends. */
  private rejectOnStandby(now: number): void {
    const { lease, engine } = this.options;
    const first = this.queue.find(({ origin, use }) => origin === engine.nodeId || use === "exclusive");
    if (first === undefined || first.origin === engine.nodeId || lease.site.isAuxiliary) return;
    const cause = `node ${first.origin} runs the application with --exclusive. Use that node.`;
    for (const waiter of lease.waiters) {
      if (waiter.use === "exclusive") continue;
      lease.reject(waiter, new LeaseUnavailableError("standby", cause));
      this.liveness.watchFromStandby(now);
    }
  }

  /** Admits work and sends the messages that are due. Returns the time until the next call is due. */
  private advance(now: number): number {
    const { engine, link } = this.options;
    const [publisher, subscriber] = [engine.publishers[0], link.subscribers[0]];
    const epoch = publisher?.epoch;
    if (epoch === undefined || !link.isConnected || !subscriber!.isReceiving) return Infinity;
    if (this.intent?.epoch !== epoch) {
      // The marker has been applied, so no earlier record of this node can take effect any more.
      const { use = null, withoutWork } = engine.applier.getLastAccepted(0, engine.nodeId)?.lease ?? {};
      this.intent = { epoch, number: 1, use, isWithoutWork: withoutWork !== undefined };
    }
    this.admitWaiters(now, this.intent);
    this.confirmations.advance(epoch, now);
    // A message between two parts of a batch would count as one of them.
    if (!engine.capture.isBetweenBatches(0)) return Infinity;
    const delayMs = Math.min(this.enforceHoldLimit(now, epoch), this.updateTicket(now, this.intent));
    const silent = this.liveness.takeSilentHolder(now);
    if (silent !== undefined) {
      this.options.problems.recordEvent("leaseHolderSilent", { node: silent.origin });
      this.send({ kind: "revoke", ticket: silent.ticket });
    }
    // A steady flow of barriers would otherwise keep the publisher congested, and small batches would never start.
    const hasRoom = publisher!.canSend && (!publisher!.isCongested || this.isPublishUrgent);
    this.confirmations.assignMessages(publisher!.lastSent!, () => hasRoom ? this.send() : undefined);
    // An unchanged auxiliary is confirmed by a message that has been accepted already.
    if (this.options.lease.site.isAuxiliary) this.resolveConfirmations();
    this.advanceMigration(now, this.intent);
    return this.confirmations.isEmpty && !this.hasMigration ? delayMs : Math.min(delayMs, MIGRATION_POLL_MS);
  }

  /** True if any database that this lease covers has a pending migration. */
  private get hasMigration(): boolean {
    return this.options.lease.site.listMigrations().some((migrations) => !migrations.allows("admit"));
  }

  private advanceMigration(now: number, intent: Intent): void {
    const { confirmations, options: { lease } } = this;
    const isMigrating = this.migrations.state.local !== "none" || this.migrations.needsLease ||
      this.queue[0]?.isMigrating;
    const turn = isMigrating ? this.findOpenTurn(intent) : undefined;
    if (turn === undefined || !this.schemaHandover.confirmKnown()) return;
    const isAwaited = lease.site.hasWaiters || this.queue.length > 1 || !confirmations.isEmpty;
    this.migrations.advance(now, { ticket: turn.ticket, isWorkRunning: confirmations.hasUnfinishedWork, isAwaited });
  }

  private send(lease?: LeaseRecord, isWithoutWork = false): MessageNumber {
    const { publishers: [publisher], applier } = this.options.engine;
    const base = isWithoutWork ? WITHOUT_WORK_BASE : applier.cursor(0).sequence;
    publisher!.send({ kind: "changes", frame: new Uint8Array(0), base, last: true, lease });
    if (lease !== undefined) this.options.lease.site.recordSent(lease);
    return publisher!.lastSent!;
  }

  /** Returns this node's turn if its grant has been applied, and no record that would end it has been sent. */
  private findOpenTurn(intent: Intent): Turn | undefined {
    const { turn, options: { engine: { applier, nodeId } } } = this;
    if (turn === undefined || intent.use === null || turn.revokedInEpoch === intent.epoch) return undefined;
    const isApplied = applier.getLastAccepted(0, nodeId)!.number >= intent.number && this.isApplied(turn);
    return isApplied ? turn : undefined;
  }

  private isApplied({ ticket }: Turn): boolean {
    return listOpenTickets(this.options.engine.applier.getAcceptanceState(0))[0]?.ticket === ticket;
  }

  private admitWaiters(now: number, intent: Intent): void {
    const { lease, engine } = this.options;
    const turn = lease.waiters.size === 0 || lease.site.isUnproven ? undefined : this.findOpenTurn(intent);
    if (turn === undefined || this.obstacles.isBlocked || turn.getPhase(now, this.fence.settledTicket) === "over") {
      return;
    }
    // Work that waits here can be rejected safely. An auxiliary's waiters have passed the main lease already.
    if (intent.isWithoutWork || (!lease.site.isAuxiliary && this.hasMigration)) return;
    // Behind a command's long transaction, a request would only run into the application's busy timeout.
    if (this.isLockedByCommand) return;
    if (this.options.gaps.isHolding) return;
    if (!this.schemaHandover.confirmKnown()) return;
    const remainingMs = this.liveness.getExclusiveMs(now);
    if (engine.applier.isPartiallyApplied || (intent.use === "exclusive" && remainingMs <= 0)) return;
    for (const waiter of lease.waiters) {
      if (this.offers.isOnStandby(waiter)) continue;
      // Other nodes must first learn that they have to wait longer for heartbeats.
      if (waiter.use === "exclusive" && intent.use !== "exclusive") continue;
      // Applying the record that changes the use takes a commit, which must precede the command.
      if (isCommand(waiter) && intent.use === "request") continue;
      // A grant can arrive long after its request. The application must not start just before it has to stop.
      if (waiter.use === "exclusive" && remainingMs < EXCLUSIVE_TIMEOUT_MS / 2) continue;
      if (!this.consecutiveIds.prepareWork()) return;
      if (!lease.mayHaveUnconfirmed) this.admittedVersion = engine.installed.version;
      this.assertGrantApplied();
      this.confirmations.recordAdmission();
      lease.admit(waiter, engine.installed.version);
      turn.recordAdmission(now);
      this.writeReports.recordAdmission(waiter, intent.use);
    }
  }

  private assertGrantApplied(): void {
    const { engine: { applier, nodeId, publishers: [publisher] } } = this.options;
    const [holder] = listOpenTickets(applier.getAcceptanceState(0));
    assertInvariant(holder?.origin === nodeId && !this.fence.isFenced, "work is admitted only under an applied grant");
    const [applied, release] = [applier.getLastAccepted(0, nodeId)!, this.lastRelease];
    const isReleasing = release !== undefined && release.epoch === publisher!.epoch && release.number > applied.number;
    assertInvariant(!isReleasing, "no work is admitted while a release is in flight");
  }

  private release(): void {
    assertInvariant(this.options.lease.running.size === 0, "no release precedes the end of leased work");
    this.confirmations.assertLeasedRowsSent();
    if (this.schemaHandover.takeAnnouncement() && !this.intent?.isWithoutWork) {
      this.send({ kind: "request", use: "command" });
    }
    this.lastRelease = this.send({ kind: "release" });
    this.intent = { ...this.lastRelease, use: null };
  }

  private request(now: number, use: LeaseUse): void {
    if (this.intent?.use === null) this.offers.recordRequest(now);
    const { waiters, mayHaveUnconfirmed } = this.options.lease;
    const isWithoutWork = this.intent?.use === null && waiters.size === 0 && !mayHaveUnconfirmed;
    this.intent = { ...this.send({ kind: "request", use }, isWithoutWork), use, isWithoutWork };
  }

  /** Requests or releases the lease as the local work requires. Returns the time until the next call is due. */
  private updateTicket(now: number, intent: Intent): number {
    const { running, isStopping, site } = this.options.lease;
    const isMigrating = site.listMigrations().some(({ needsLease }) => needsLease);
    const decision = decideTicket({
      use: intent.use,
      phase: this.findOpenTurn(intent)?.getPhase(now, this.fence.settledTicket) ?? "pending",
      running: [...Array.from(running, ({ use }) => use), ...isMigrating ? ["command" as const] : []],
      waiting: this.obstacles.isBlocked || (!site.isAuxiliary && this.hasMigration)
        ? []
        : this.offers.listClaimants().map(({ use }) => use),
      areWritesSent: this.confirmations.areLeasedWritesSent,
      isStopping,
    }, this.computePolicy(now));
    if (decision.kind === "wait") return decision.delayMs;
    if (decision.kind !== "request" && !this.consecutiveIds.prepareRelease(now)) return Infinity;
    if (decision.kind === "release" || decision.kind === "requeue") this.release();
    if (decision.kind === "request" || decision.kind === "requeue") this.request(now, decision.use);
    return Infinity;
  }

  private computePolicy(now: number): TicketPolicy {
    const { site, ownWorkAt, waiters } = this.options.lease;
    if (this.intent?.isWithoutWork) return { lingerMs: 0, needsRequest: waiters.size > 0 };
    if (site.isAuxiliary) return computeAuxiliaryPolicy(site);
    return computeMainPolicy({
      isRepeated: this.turn?.isRepeated ?? false,
      isOffering: this.offers.isOffering,
      idleMs: now - (this.turn?.lastBusyAt ?? now),
      ownIdleMs: now - ownWorkAt,
    });
  }

  /** Revokes this node's own grant if a request has kept other nodes waiting for too long. */
  private enforceHoldLimit(now: number, epoch: number): number {
    const { turn, options: { lease: { running } } } = this;
    if (turn?.contendedSince === undefined || turn.revokedInEpoch === epoch) return Infinity;
    const remainingMs = turn.holdDeadline - now;
    if (remainingMs > 0) return remainingMs;
    const error = new OutcomeUnknownError("hold limit", "the work held the write lease for too long");
    for (const work of running) if (now >= turn.getWorkDeadline(work)) work.lost.abort(error);
    turn.recordRevocation(epoch);
    this.send({ kind: "revoke", ticket: turn.ticket });
    return Infinity;
  }

  /**
   * Records that an idle holder which cannot release the lease has no unconfirmed writes. Otherwise a restart during the
   * outage would rewind everything that the application has since written without the lease.
   */
  private recordIdleTicket(now: number): number {
    const { turn, options: { lease, link } } = this;
    if (turn === undefined || lease.mayHaveUnconfirmed || turn.ticket <= this.fence.settledTicket) return Infinity;
    if (link.isConnected) return Infinity;
    const remainingMs = turn.lastBusyAt + LINGER_MS - now;
    if (remainingMs <= 0) this.fence.settle(turn.ticket);
    return remainingMs > 0 ? remainingMs : Infinity;
  }
}
