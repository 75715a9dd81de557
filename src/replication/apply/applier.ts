/**
 * Applies accepted messages to the tables. Rows, cursors, acceptance state and acknowledgements commit in one
 * transaction (I2, I3). A local change whose number and stamp match a pending entry is already in its table, so the
 * entry is deleted. A local change without a match is applied like a remote change (I8).
 */
import { makeRoomForBuffer } from "../../runtime/buffer_collector.ts";
import type { Delivery, LastAccepted } from "../../wire/acceptance.ts";
import type { TableChanges } from "../../wire/change.ts";
import { listOpenTickets, selectDecisive } from "../../wire/lease_records.ts";
import { OriginMap } from "../../wire/origin_map.ts";
import { ConflictRecorder } from "./conflict_recorder.ts";
import { assertInvariant } from "../../core/errors.ts";
import { type ControlEvent, decodeItems, type FrameItem } from "./control_messages.ts";
import { acknowledgeCopies, addUpCopies } from "./copy_sums.ts";
import { hasCollision, IdCollisionError } from "./id_collisions.ts";
import { applyChanges } from "./pipeline.ts";
import type { ChangeOrigin, LeasePriority } from "./precedence.ts";
import { RepairMessageHandler } from "./repair_messages.ts";
import type { ChangeRun, LocalEntries } from "./acknowledgements.ts";
import { type ApplyLimits, IDLE_LIMITS } from "./throttle.ts";
import {
  completesBatch,
  measureLargestFrame,
  MessagePreparer,
  type PreparedFrame,
  type PreparedMessage,
  type PreparerOptions,
} from "./prepare.ts";
import type { ShardQueues } from "./shard_queues.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import type { ChangeFeedTable } from "../../sqlite/writer/change_feed_table.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import { listSkipped } from "../../sqlite/metadata/conflicts.ts";
import { type Cursor, CursorStore, readPartiallyAppliedShards } from "../../sqlite/metadata/cursors.ts";
import { StreamHash } from "../../sqlite/metadata/stream_hash.ts";
import { RowRejectedError } from "../../sqlite/writer/row_rejection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { RestoreBarrierStore } from "../../sqlite/metadata/restore_barriers.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import { type AppliedLog, identifyChange } from "../../state/applied_log.ts";
import type { LostEntries } from "../../state/lost_entries.ts";
import { type ApplyTarget, selectDroppedValues, type TableMapping, type WriteTarget } from "./table_mapping.ts";
import { ApplyTransaction, RowCounters, ShardProgress } from "./transaction.ts";
import { type NotAppliedListener, ParkedTables } from "./parked_tables.ts";
import { LateChildren } from "./late_children.ts";
import { OvertakenWrites } from "./overtaken_writes.ts";
import { PendingUpdates } from "./pending_updates.ts";
import { UncapturedWrites } from "./uncaptured_writes.ts";
import { type PaymentContext, SumPayments } from "./sum_payments.ts";
import { Sums } from "./sums.ts";
import type { Conversions } from "./merged_updates.ts";
import type { MigrationView } from "./migration_view.ts";
import { UnusableRowError, UnusableRows, type UnusableRowsOptions } from "./unusable_rows.ts";

export interface ApplierOptions
  extends PreparerOptions, UnusableRowsOptions, Pick<PaymentContext, "db" | "random" | "onOverflow"> {
  readonly nonce: string;
  readonly shards: number;
  readonly clock: Clock;
  /** Computes the message digest that is stored with a cursor. */
  readonly digest: (data: Uint8Array) => string;
  readonly changeFeed: ChangeFeedTable;
  /** Set on a reader, which records no displaced rows and publishes only its requests to resend a row. */
  readonly withheldConflicts?: "displaced" | undefined;
  readonly migration: MigrationView;
  readonly appliedLogs?: readonly AppliedLog[];
  /** By shard. Rows of the messages that they recognize are skipped. */
  readonly lostEntries?: readonly LostEntries[] | undefined;
  /** The cluster restores that were known when the messages were selected. */
  readonly restores: RestoreBarrierStore;
  /** Called after a commit that deleted entries of a table. `lowest` is its oldest remaining entry, if any. */
  readonly onAcknowledged: (table: string, lowest: number | undefined) => void;
  readonly onNotApplied: NotAppliedListener;
  /** Called once for each table with sums in which a rollback has undone this node's changes, and with them its debts. */
  readonly onLostDebts?: (table: string) => void;
  /** Called after a commit that added entries. Undefined for a copy that only replays messages, which adds none. */
  readonly onLogged: ((hasYielded: boolean) => void) | undefined;
  /** Returns a priority if pending entries must yield to another node's message. */
  readonly findPriority: (delivery: Delivery) => LeasePriority | undefined;
  readonly getConversions?: (() => Conversions | undefined) | undefined;
}

/** Why a transaction changed nothing. */
type AbortReason =
  /** The schema differs from the installed schema. */
  | "schema changed"
  /** The stored cursors differ from those that this process wrote, so the database file was replaced. */
  | "replaced"
  /** Pending inserts must get other IDs first. */
  | "ids collide"
  /** A cluster restore started after the messages were selected. They must be selected again. */
  | "restore started";

export type ApplyResult =
  | { readonly kind: AbortReason }
  | {
    readonly kind: "applied";
    /** The number of messages that the cursor moved past, by shard. This includes dropped messages. */
    readonly messages: ReadonlyMap<number, number>;
    readonly changes: number;
    readonly ms: number;
    /** True if a batch was split to respect `maxLockMs`. A later transaction applies the rest. */
    readonly isSplit: boolean;
    readonly events: readonly ControlEvent[];
  };

interface ShardState {
  cursor: Cursor;
  readonly lastAccepted: Map<string, LastAccepted>;
}

/** One table's changes in a frame, and the transaction that applies them. */
interface IncomingTable {
  readonly changes: TableChanges;
  /** Set if this node has published the frame. */
  readonly localEntries: LocalEntries | undefined;
  readonly shard: number;
  readonly delivery: Delivery;
  readonly tx: ApplyTransaction;
}

export class Applier {
  readonly migration: MigrationView;
  readonly cursors: CursorStore;
  readonly hashes: readonly StreamHash[];
  readonly repairs: RepairMessageHandler;
  readonly conflictRecorder: ConflictRecorder;
  readonly parkedTables: ParkedTables;
  uncaptured: UncapturedWrites;
  lateChildren: LateChildren;
  /** Rows received and published since this applier was created. */
  readonly rowCounters = new RowCounters();
  /** The number of transactions in which pending entries have yielded or were withdrawn. */
  withdrawals = 0;
  private readonly shards: ShardState[];
  /** The shards that have a partially applied batch. */
  private readonly partialShards: Set<number>;
  private readonly preparer: MessagePreparer;
  private readonly overtaken: OvertakenWrites;
  private readonly unusable: UnusableRows;
  private readonly sums: Sums;
  private isMergeGateOpen = () => true;
  private sumPayments: SumPayments | undefined;

  constructor(private readonly options: ApplierOptions, private mapping: TableMapping) {
    this.migration = options.migration;
    this.cursors = new CursorStore(options.db);
    this.sums = new Sums(options.db, options.clock, options.onLostDebts);
    this.overtaken = new OvertakenWrites(options.db);
    this.uncaptured = new UncapturedWrites(options.db, mapping, options.onLogged !== undefined);
    this.unusable = new UnusableRows(options, mapping);
    this.parkedTables = new ParkedTables(
      options.db,
      mapping,
      options.nodeId,
      () => this.newestMessageTime,
      options.onNotApplied,
      options.migration,
      this.unusable,
    );
    const isReader = options.withheldConflicts !== undefined;
    this.conflictRecorder = new ConflictRecorder(options.db, options.nodeId, options.clock, isReader);
    this.repairs = new RepairMessageHandler(options.db, options.nodeId, this.conflictRecorder);
    this.lateChildren = new LateChildren(options.db, mapping);
    const listRelated: LateChildren["prepare"] = (local, changes) => this.lateChildren.prepare(local, changes);
    this.preparer = new MessagePreparer(
      options,
      mapping,
      this.cursors,
      this.parkedTables,
      this.repairs,
      listRelated,
      this.sums,
    );
    this.partialShards = new Set(readPartiallyAppliedShards(options.db));
    this.shards = Array.from({ length: options.shards }, (_, shard): ShardState => {
      return { cursor: this.cursors.read(shard), lastAccepted: new OriginMap(this.cursors.readOrigins(shard)) };
    });
    this.hashes = this.shards.map(({ cursor }, shard) => new StreamHash(options.db, shard, cursor.sequence));
  }

  useSchema(mapping: TableMapping): void {
    this.uncaptured = new UncapturedWrites(this.options.db, mapping, this.options.onLogged !== undefined);
    this.lateChildren = new LateChildren(this.options.db, mapping);
    this.mapping = mapping;
    this.sumPayments = undefined;
    this.preparer.useSchema(mapping);
    this.parkedTables.useSchema(mapping);
    this.repairs.requests.load();
  }

  gateMerges(isOpen: () => boolean): void {
    this.isMergeGateOpen = isOpen;
  }

  /** The first call for a schema must be made outside a transaction. */
  loadPayments(): SumPayments {
    const isHeld = (table: string) => this.migration.isPending || this.parkedTables.has(table);
    return this.sumPayments ??= new SumPayments({ ...this.options, sums: this.sums, mapping: this.mapping, isHeld });
  }

  /** True while a batch is partially applied. Reads may see an incomplete transaction. */
  get isPartiallyApplied(): boolean {
    return this.partialShards.size > 0;
  }

  cursor(shard: number): Cursor {
    return this.shards[shard]!.cursor;
  }

  /** Returns the last message accepted from an origin, as of the shard's cursor. */
  getLastAccepted(shard: number, origin: string): LastAccepted | undefined {
    return this.shards[shard]!.lastAccepted.get(origin);
  }

  getAcceptanceState(shard: number): ReadonlyMap<string, LastAccepted> {
    return this.shards[shard]!.lastAccepted;
  }

  /** The time of the newest applied message, in milliseconds since the Unix epoch. */
  private get newestMessageTime(): number {
    return Math.trunc(this.shards.reduce((newest, { cursor }) => Math.max(newest, cursor.time), 0));
  }

  /** Returns true if the database still holds the cursors that this process last wrote. */
  isSameFile(): boolean {
    return this.cursors.matchesStored(this.shards);
  }

  /**
   * Applies as many queued messages as fit in one transaction. If a table rejects a row, the transaction is retried
   * with that table parked. Other errors, such as a lock or a full disk, roll the transaction back and are rethrown.
   */
  applyMessages(queues: ShardQueues, limits = IDLE_LIMITS): ApplyResult {
    for (;;) {
      try {
        return this.tryApplyMessages(queues, limits);
      } catch (error) {
        if (error instanceof IdCollisionError) {
          const earlier = queues.get(0)!.slice(0, queues.get(0)!.indexOf(error.delivery));
          if (earlier.length > 0) return this.applyMessages(new Map([[0, earlier]]), limits);
          this.migration.collisions!.request(error.delivery);
          return { kind: "ids collide" };
        }
        if (error instanceof UnusableRowError) continue;
        if (!(error instanceof RowRejectedError) || !this.parkedTables.markFailed(error)) throw error;
      }
    }
  }

  private tryApplyMessages(queues: ShardQueues, limits: ApplyLimits): ApplyResult {
    const start = this.options.clock.now();
    const prepared = this.preparer.prepare(queues, limits);
    // Acknowledgements do not compete for the lock, unless remote changes are queued behind them.
    const isRemote = ({ message }: Delivery) => message.origin !== this.options.nodeId;
    const isUrgent = prepared.some(({ needsDecoding }) => needsDecoding) ||
      queues.values().some((deliveries) => deliveries.some(isRemote));
    const lockAttempts = isUrgent ? limits.lockAttempts : 1;
    const undoParked = this.parkedTables.createRollback();
    const undoRequests = this.repairs.requests.createRollback();
    let tx: ApplyTransaction | AbortReason;
    try {
      tx = this.runTransaction(lockAttempts, (tx) => {
        if (!this.options.restores.isCurrent) return "restore started";
        this.applyPrepared(prepared, tx, limits);
      });
    } catch (error) {
      undoParked();
      undoRequests();
      throw error;
    }
    if (typeof tx === "string") return { kind: tx };
    const messages = new Map([...tx.shards].map(([shard, progress]) => [shard, progress.messages]));
    this.preparer.adjustLimit(messages.values().reduce((sum, count) => sum + count, 0), prepared.length);
    const ms = this.options.clock.now() - start;
    // Even a small update of a large row makes SQLite copy it twice.
    makeRoomForBuffer(measureLargestFrame(prepared));
    return { kind: "applied", messages, changes: tx.changes, ms, isSplit: tx.split !== undefined, events: tx.events };
  }

  private applyPrepared(prepared: readonly PreparedMessage[], tx: ApplyTransaction, limits: ApplyLimits): void {
    const lockedAt = this.options.clock.now();
    for (const message of prepared) {
      const progress = tx.shards.get(message.shard) ?? new ShardProgress();
      const isOutOfTime = this.options.clock.now() - lockedAt >= limits.maxDurationMs;
      // A table was parked or a repair request opened after this message was prepared, so it must be prepared again.
      const needsPreparation = !message.needsDecoding && this.preparer.mustDecodeAll(message.shard) &&
        completesBatch(message.delivery);
      const needsCorrections = tx.merges.hasRows && message.delivery.message.origin === this.options.nodeId;
      if (tx.shards.size > 0 && (isOutOfTime || needsPreparation || needsCorrections)) return;
      const cursor = (progress.last ?? this.cursor(message.shard)).sequence;
      assertInvariant(message.delivery.sequence > cursor, "a cursor only advances");
      if (!this.applyMessage(message, tx, progress, lockedAt)) return;
      tx.advance(message.shard, progress, message.delivery);
      this.hashes[message.shard]!.add(message.delivery);
      if (tx.mustCommit) return;
    }
  }

  /**
   * Returns true if a queued message probably only acknowledges local entries and can therefore be delayed. A marker,
   * a stale batch or an empty part does not qualify, because the publisher is waiting for it.
   */
  readonly isLikelyAckOnly = (shard: number, { message, verdict }: Delivery): boolean => {
    if (verdict.isStale || (!message.last && message.frame.length === 0)) return false;
    const isOwn = message.origin === this.options.nodeId && message.nonce === this.options.nonce;
    return isOwn && message.kind === "changes" && message.number > 1 && !this.preparer.mustDecodeAll(shard);
  };

  /**
   * Stores a part, or applies the batch that the message completes. Dropped messages have no effect.
   * @returns false if the batch was split and only its first frames were applied
   */
  private applyMessage(
    { shard, delivery, frames }: PreparedMessage,
    tx: ApplyTransaction,
    progress: ShardProgress,
    lockedAt: number,
  ): boolean {
    const { message, verdict } = delivery;
    if (!verdict.accepted) return true;
    this.recordAcceptance(shard, delivery, tx, progress);
    if (!message.last) {
      this.cursors.storePart(shard, message.origin, message);
      return true;
    }
    // The first parts of a partially applied batch have been deleted.
    if (message.part > 1 && !this.partialShards.has(shard)) {
      const isWhole = this.cursors.countParts(shard, message.origin) === message.part - 1;
      assertInvariant(isWhole, "a batch is applied only with all of its parts");
    }
    let appliedFrames = 0;
    let part: bigint | undefined;
    for (const frame of this.cursors.readBatchFrames(shard, message)) {
      if (part !== undefined && (appliedFrames === frames.length || this.wouldExceedMaxLock(lockedAt, appliedFrames))) {
        tx.split = { shard, delivery, part };
        return false;
      }
      this.applyFrame(shard, delivery, frame.payload, frames[appliedFrames++]!, tx);
      part = frame.part;
    }
    if (message.part > 1) this.cursors.dropParts(shard, message.origin);
    return true;
  }

  /** Notes an accepted message as its origin's last, with the effects on the lease and those of a new epoch. */
  private recordAcceptance(shard: number, delivery: Delivery, tx: ApplyTransaction, progress: ShardProgress): void {
    const { message, verdict } = delivery;
    const last = progress.lastAccepted.get(message.origin) ?? this.getLastAccepted(shard, message.origin);
    const epoch = last?.epoch ?? 0;
    assertInvariant(verdict.newEpoch ? message.epoch > epoch : message.epoch === epoch, "epochs are applied in order");
    progress.lastAccepted.set(message.origin, verdict.seen!);
    for (const closed of verdict.closed ?? []) progress.lastAccepted.set(...closed);
    if (verdict.revoked !== undefined) {
      progress.lastAccepted.set(...verdict.revoked);
      // The former holder may have to rewind, and must not apply later changes under its pending entries.
      tx.mustCommit = true;
    }
    if (verdict.newEpoch) this.cursors.dropParts(shard, message.origin);
    // This node has caught up, and is about to publish its backlog.
    if (verdict.newEpoch && message.nonce === this.options.nonce) this.loadPayments().settle(tx, "pending");
  }

  /** Returns true if one more frame of average duration would exceed `maxLockMs`. */
  private wouldExceedMaxLock(lockedAt: number, frames: number): boolean {
    const heldMs = this.options.clock.now() - lockedAt;
    return heldMs + heldMs / frames > (this.options.maxLockMs ?? Infinity);
  }

  private applyFrame(
    shard: number,
    delivery: Delivery,
    payload: Uint8Array,
    { localEntries, needsDecoding, items: decoded, bytes }: PreparedFrame,
    tx: ApplyTransaction,
  ): void {
    const mustDecode = needsDecoding || this.preparer.mustDecodeAll(shard);
    const decode = () => decodeItems(delivery.message.kind, payload);
    const items = mustDecode ? decoded ?? decode() : [];
    // Decompression leaves a copy behind, and SQLite is about to make two more.
    makeRoomForBuffer(bytes);
    this.trackOvertakenRows(delivery, tx, () => mustDecode ? items : decode());
    if (localEntries !== undefined) {
      const readTables = () =>
        (mustDecode ? items : decode()).flatMap((item) => item.kind === "rows" ? item.changes : []);
      this.lateChildren.observeOwn(readTables);
      this.acknowledgeEntries(payload, items, localEntries, delivery, tx);
    }
    this.trackForRepairs(items, shard, delivery, tx);
    for (const item of items) {
      if (item.kind === "rows") {
        (tx.changeIds[shard] ??= []).push(new BigInt64Array(item.changes.changes.map(identifyChange)));
        this.applyTable({ changes: item.changes, localEntries, shard, delivery, tx });
      } else this.applyControlItem(item, shard, delivery, tx);
    }
  }

  private applyTable(incoming: IncomingTable): void {
    if (this.unusable.isRestricted(incoming.delivery.message.origin)) this.applyDeviceTable(incoming);
    else this.applyRuns(incoming);
  }

  /** Writes one table's changes, except those that are in the table already, and those that must be parked or skipped. */
  private applyRuns(incoming: IncomingTable): void {
    const { changes, tx } = incoming;
    this.mapping.installed.ids?.observeIds(changes);
    if (this.migration.isPending) return this.applyBehindMigration(incoming);
    const target = this.mapping.resolve(changes);
    for (const run of this.listRuns(incoming)) {
      if (!this.admitRun(incoming, run, target)) continue;
      this.writeRows(tx, run.changes, target, this.prepareWrite(incoming, run, target));
    }
  }

  /** Sets aside a device's rows that have forbidden IDs, and those that would otherwise park their table. */
  private applyDeviceTable(received: IncomingTable): void {
    const incoming = this.screenIds(received);
    const { changes, tx, delivery, delivery: { message: { origin: node }, time } } = incoming;
    if (this.migration.isPending || !this.unusable.canJudge(node)) return this.applyRuns(incoming);
    this.mapping.installed.ids?.observeIds(changes);
    const target = this.mapping.resolve(changes);
    if (target.kind === "park") return this.unusable.setAside(tx, changes, { node, time }, target.reason);
    for (const run of this.listRuns(incoming)) {
      if (!this.admitRun(incoming, run, target)) continue;
      const origin = this.prepareWrite(incoming, run, target);
      this.unusable.write(tx, delivery, changes, origin, (rows) => this.writeRows(tx, rows, target, origin));
    }
  }

  private screenIds(incoming: IncomingTable): IncomingTable {
    const { changes, tx, delivery: { message: { origin: node }, time } } = incoming;
    const isUsable = this.unusable.screenIds(tx, changes, { node, time }, this.mapping.resolve(changes));
    return { ...incoming, changes: { ...changes, changes: changes.changes.filter(isUsable) } };
  }

  private writeRows(tx: ApplyTransaction, rows: ChangeRun["changes"], target: WriteTarget, origin: ChangeOrigin): void {
    if (origin.kind === "remote") this.lateChildren.observe(tx, rows, target, origin);
    applyChanges(tx, addUpCopies(tx, rows, target, origin), target, origin);
  }

  /**
   * Applies changes that precede this node's unpublished migration in the stream. It does not look for late children,
   * because the deletes of a migration may only move rows.
   */
  private applyBehindMigration(incoming: IncomingTable): void {
    const { changes, tx, delivery: { message: { origin: node, nonce }, time } } = incoming;
    const own = node === this.options.nodeId ? this.mapping.resolve(changes) : undefined;
    if (own?.kind === "write") {
      this.sums.acknowledge(own, changes.changes);
      for (const run of this.listRuns(incoming)) if (run.wasPending) acknowledgeCopies(tx, run.changes, own);
    }
    // A migration has seen this node's earlier changes, so writing them again could undo it.
    if (nonce === this.options.nonce) return;
    const target = this.mapping.resolveMissed(changes);
    for (const run of this.listRuns(incoming)) {
      if (run.wasPending || !this.admitRun(incoming, run, target)) continue;
      const origin = this.prepareWrite(incoming, run, target);
      applyChanges(tx, addUpCopies(tx, run.changes, target, origin), target, origin);
      // The migration may have converted a dropped column, and has not seen these values.
      const dropped = selectDroppedValues({ ...changes, changes: run.changes }, target.mapping);
      this.conflictRecorder.recordSkipped(dropped, { node, time });
    }
  }

  /** Another node's changes form one run. The changes of lost entries are left out, because the tables have them. */
  private listRuns({ changes, localEntries, shard, delivery }: IncomingTable): readonly ChangeRun[] {
    const runs = localEntries?.splitIntoRuns(changes) ??
      [{ changes: changes.changes, wasPending: false, isInTable: false }];
    return this.options.lostEntries?.[shard]?.isInTables(delivery) ? runs.filter((run) => run.wasPending) : runs;
  }

  /**
   * Parks, skips or acknowledges a run that is not to be written. Returns true if the caller must write it.
   * @throws IdCollisionError if pending inserts must get other IDs first
   */
  private admitRun(incoming: IncomingTable, run: ChangeRun, target: ApplyTarget): target is WriteTarget {
    const { delivery, delivery: { message: { origin: node }, time }, tx } = incoming;
    const mayCollide = target.kind === "write" && !run.wasPending &&
      this.migration.collisions?.examined.has(delivery) === false;
    if (mayCollide && hasCollision(tx, run.changes, target, this.mapping.installed, this.migration.isPending)) {
      throw new IdCollisionError(delivery);
    }
    if (run.wasPending && target.kind === "write") acknowledgeCopies(tx, run.changes, target);
    const changes = { ...incoming.changes, changes: run.changes };
    if (this.parkedTables.parkIfNeeded(changes, target, node, run.wasPending)) return false;
    if (target.kind === "skip") {
      this.parkedTables.reportSkipped(changes.table, target.reason);
      if (target.isConflict) this.conflictRecorder.recordSkipped(changes, { node, time });
    }
    if (target.kind !== "write") return false;
    if (run.isInTable) this.sums.acknowledge(target, run.changes);
    return !run.isInTable;
  }

  /** Returns the origin of a run. If the run has the lease's priority, this first saves the rows that it overtakes. */
  private prepareWrite(incoming: IncomingTable, run: ChangeRun, target: WriteTarget): ChangeOrigin {
    const { localEntries, shard, delivery, delivery: { message: { origin: node }, sequence, time }, tx } = incoming;
    const kind = this.classifyOrigin(node, localEntries !== undefined && !run.wasPending, shard, sequence);
    const priority = node === this.options.nodeId ? undefined : this.options.findPriority(delivery);
    const isHolder = kind === "remote" && this.findHolderAt(delivery, tx) === this.options.nodeId;
    if (priority !== undefined) this.overtaken.save(run.changes, target, delivery);
    return { kind, node, time, priority, isHolder };
  }

  /** Deletes the pending entries that this node's own frame contains. */
  private acknowledgeEntries(
    payload: Uint8Array,
    items: readonly FrameItem[],
    localEntries: LocalEntries,
    delivery: Delivery,
    tx: ApplyTransaction,
  ): void {
    for (const item of items) if (item.kind === "rows") this.checkEntries(item.changes, localEntries, tx);
    localEntries.settleBlobs(payload, delivery.time);
    for (const [log, { seqs }] of localEntries.logs) {
      tx.updates.checkAcknowledged(log, seqs, localEntries.withdrawn.get(log) ?? []);
      tx.acknowledge(log, seqs, delivery);
    }
  }

  /** Examines entries before they are deleted. Those that predate a column or have a sum are always decoded. */
  private checkEntries(sent: TableChanges, localEntries: LocalEntries, tx: ApplyTransaction): void {
    const target = this.mapping.resolve(sent);
    if (target.kind !== "write") return;
    const { local, local: { log, table } } = target;
    const pending = localEntries.logs.get(log);
    const changes = sent.changes.filter(({ seq }) => pending?.has(seq));
    const predatesColumn = changes.some(({ seq }) => log.columnsAddedAfter(seq).length > 0);
    // An image decides about the values that a rebuild has filled in. A patch would pass them off as edits.
    if (predatesColumn && !tx.uncaptured.awaitsImage(table.name)) {
      // Until their entries exist, nothing protects those values from later messages.
      if (tx.updates.checkAddedColumns(changes, local, target.mapping)) tx.mustCommit = true;
    }
    if (log.sumColumns.length > 0 && this.parkedTables.has(table.name)) {
      this.sums.openAccounts({ ...target, pending: tx.getPendingRows(local) }, changes);
    }
  }

  /** Remembers the rows that a message writes without the lease while another node holds it. */
  private trackOvertakenRows(delivery: Delivery, tx: ApplyTransaction, readItems: () => readonly FrameItem[]): void {
    const holder = delivery.verdict.isLeased ? undefined : this.findHolderAt(delivery, tx);
    if (holder === undefined || holder === this.options.nodeId) return;
    for (const item of readItems()) {
      if (item.kind === "rows") this.overtaken.track(item.changes, this.mapping, delivery);
    }
  }

  /** Shows a frame's changes to the open repair requests, before any of the changes is written. */
  private trackForRepairs(items: readonly FrameItem[], shard: number, delivery: Delivery, tx: ApplyTransaction): void {
    const { repairs, mapping } = this;
    const { message: { origin }, sequence } = delivery;
    for (const item of items) {
      if (!("changes" in item)) continue;
      if (origin !== this.options.nodeId) repairs.keepUncapturedColumns(shard, item.changes, mapping, tx);
      repairs.trackChanges(shard, origin, sequence, item.changes, mapping);
    }
  }

  /** Handles conflict records, and the messages of verification, restores and repair. */
  private applyControlItem(item: FrameItem, shard: number, delivery: Delivery, tx: ApplyTransaction): void {
    const { repairs, mapping } = this;
    switch (item.kind) {
      case "conflicts":
        this.conflictRecorder.storeReceived(item.changes, delivery.message);
        this.resendRows(item.changes, delivery.message.origin, tx);
        break;
      case "notes":
        // Debts predate a restore, which overrides only the entries that exist at its barrier.
        if (item.notes.some(({ kind }) => kind === "restored")) this.loadPayments().settle(tx, "all");
        repairs.applyVerifyMessages(shard, delivery, item.notes, tx);
        break;
      case "repair request":
        repairs.openRequest(shard, delivery, item, mapping, tx);
        break;
      case "repair response":
        tx.events.push({ ...item, origin: delivery.message.origin });
        break;
      case "repair range":
        for (const changes of repairs.resolveRange(shard, delivery, item, mapping, tx)) {
          this.applyTable({ changes, localEntries: undefined, shard, delivery, tx });
        }
    }
  }

  /** Answers the conflict records about this node's patches that another node skipped for lack of their values. */
  private resendRows(records: TableChanges, origin: string, tx: ApplyTransaction): void {
    for (const { loser, ...conflict } of listSkipped(records, this.options.nodeId)) {
      const isIncomplete = loser?.changes[0]?.omitted !== undefined;
      if (isIncomplete && tx.updates.resendRow(loser)) this.conflictRecorder.markMerged(conflict, origin);
    }
  }

  /** A migration's updates do not count, because they would bring back every row that is deleted during it. */
  private findHolderAt({ message }: Delivery, tx: ApplyTransaction): string | undefined {
    if (message.kind !== "changes" || this.migration.isPending || !this.mapping.installed.usesLease) return undefined;
    const origins = new Map([...selectDecisive(this.getAcceptanceState(0)), ...tx.shards.get(0)?.lastAccepted ?? []]);
    return listOpenTickets(origins)[0]?.origin;
  }

  /** @param isReplayed true for this node's own change that has no pending entry */
  private classifyOrigin(origin: string, isReplayed: boolean, shard: number, sequence: number): ChangeOrigin["kind"] {
    if (origin === this.options.nodeId && !isReplayed) return "own";
    const ahead = this.cursors.ahead.get(shard)?.sequence ?? 0;
    // The rest of a partially applied batch is not in the tables yet.
    if (sequence < ahead || sequence === ahead && !this.partialShards.has(shard)) return "catch-up";
    return isReplayed ? "replayed" : "remote";
  }

  /**
   * Runs `body` in a write transaction, unless the schema or the database file has changed. Rows, ID counters, cursors and
   * acknowledgements commit together, and the in-memory state is updated after the commit.
   * @param body may return a reason to abort, but only before it has written anything
   */
  private runTransaction(
    lockAttempts: number,
    body: (tx: ApplyTransaction) => AbortReason | void,
  ): ApplyTransaction | AbortReason {
    const { db, changeFeed } = this.options;
    this.loadPayments();
    const updates = new PendingUpdates(db, this.mapping.installed, this.options.onLogged !== undefined);
    const tx = new ApplyTransaction(
      this.shards.length,
      this.conflictRecorder,
      updates,
      this.uncaptured,
      this.sums,
      this.isMergeGateOpen(),
      this.options.getConversions?.(),
    );
    const write = changeFeed.withRecording(() => {
      if (schemaVersion(db) !== this.mapping.installed.version) return "schema changed";
      if (!this.isSameFile()) return "replaced";
      const abortReason = body(tx);
      if (abortReason !== undefined) return abortReason;
      this.mapping.installed.ids?.adjustCounters(tx.writtenTables);
      this.writeCursors(tx);
      tx.finish();
      this.updateUndoLogs(tx);
    });
    const abortReason = transaction(db, "IMMEDIATE", write, lockAttempts);
    if (abortReason !== undefined) return abortReason;
    this.recordCommit(tx);
    return tx;
  }

  private updateUndoLogs({ acknowledged, updates }: ApplyTransaction): void {
    const { undoLogs } = this.mapping;
    for (const log of acknowledged.keys()) undoLogs.get(fold(log.shape.table))?.prune();
    // Apply logs a row if other nodes have another version of it, which no record describes.
    if (updates.hasNewEntries) { for (const { name } of updates.loggedTables) undoLogs.get(fold(name))?.invalidate(); }
  }

  private writeCursors({ shards, split }: ApplyTransaction): void {
    if (split !== undefined) {
      const { shard, part, delivery } = split;
      this.cursors.markPartiallyApplied(shard, delivery.message.origin, part, this.makeCursor(delivery));
    }
    for (const [shard, progress] of shards) {
      progress.cursor = this.makeCursor(progress.last!);
      this.cursors.write(shard, progress.cursor);
      if (this.partialShards.has(shard)) this.cursors.clearPartiallyApplied(shard);
      for (const [origin, accepted] of progress.lastAccepted) this.cursors.writeLastAccepted(shard, origin, accepted);
      this.hashes[shard]!.save(progress.cursor.sequence);
    }
  }

  private makeCursor({ sequence, data, time }: Delivery): Cursor {
    return { sequence, digest: this.options.digest(data), time };
  }

  /** Updates the in-memory state after a commit. */
  private recordCommit(tx: ApplyTransaction): void {
    const { shards, acknowledged, split, rowCounters, updates, merges, changeIds } = tx;
    for (const [shard, { cursor }] of this.shards.entries()) {
      if (!shards.has(shard) && split?.shard !== shard) continue;
      this.options.appliedLogs?.[shard]?.append(cursor, shards.get(shard)?.cursor ?? cursor, changeIds[shard] ?? []);
    }
    if (updates.hasWithdrawn) this.preparer.discardMatches();
    if (updates.hasWithdrawn || updates.hasYielded) this.withdrawals++;
    if (updates.hasNewEntries) this.options.onLogged?.(updates.hasYielded || merges.hasRows);
    // A payment corrects the entries before it, so it belongs in their batch.
    if (updates.hasPayments) this.options.onLogged?.(true);
    this.rowCounters.add(rowCounters);
    if (split !== undefined) this.partialShards.add(split.shard);
    for (const [shard, { cursor, lastAccepted }] of shards) {
      this.partialShards.delete(shard);
      const state = this.shards[shard]!;
      state.cursor = cursor!;
      for (const [origin, accepted] of lastAccepted) state.lastAccepted.set(origin, accepted);
    }
    for (const [log, lowest] of acknowledged) {
      const name = fold(log.shape.table);
      this.options.onAcknowledged(name, lowest);
      this.mapping.onAcknowledged(name, lowest);
    }
  }

  /**
   * Runs a write transaction that does not correspond to a stream message.
   * @returns false, with nothing changed, if the schema has changed or the database file was replaced
   */
  applyOutOfBand(body: (tx: ApplyTransaction) => void): boolean {
    return this.runTransaction(1, (tx) => void body(tx)) instanceof ApplyTransaction;
  }

  /**
   * Applies parked changes that have become applicable, in at most one transaction.
   * @returns true if the caller should call again because more changes may be ready
   */
  applyParked(limits = IDLE_LIMITS): boolean {
    const { clock } = this.options;
    return this.parkedTables.applyReady((body) => {
      const result = this.runTransaction(limits.lockAttempts, (tx) => {
        const lockedAt = clock.now();
        body(tx, () => clock.now() - lockedAt >= limits.maxDurationMs);
      });
      return result instanceof ApplyTransaction;
    });
  }
}
