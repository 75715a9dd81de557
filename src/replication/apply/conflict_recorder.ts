/**
 * Records conflicts and hands the records to the publisher. A conflict is a remote change that was superseded by a
 * local change made without having seen it.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { haveEqualContent } from "../../sqlite/files/equal_content.ts";
import {
  type Conflict,
  CONFLICT_SHAPE,
  type ConflictKind,
  ConflictStore,
  containsDisplacement,
  UNCAPTURED_SUFFIX,
} from "../../sqlite/metadata/conflicts.ts";
import {
  type Change,
  isIdenticalValue,
  type Op,
  OP_DELETE,
  OP_INSERT,
  OP_UPDATE,
  type SqlValue,
  type TableChanges,
  type TableShape,
} from "../../wire/change.ts";
import { FrameEncoder } from "../../wire/message_codec.ts";
import { KEEP } from "../../wire/patch.ts";
import { computeRowDigest } from "../../wire/row_digest.ts";
import { hashKey } from "../../wire/row_key.ts";
import { type ColumnMapping, extractKey, type LocalTable } from "./table_mapping.ts";
import { type ChangeSource, UNKNOWN_ORIGIN } from "./precedence.ts";
import { isMirror } from "../../core/table_filter.ts";
import { addContestedColumns, type ContestedColumn } from "../../sqlite/metadata/contested_columns.ts";

/** The minimum interval between checks for a restore check row, which a command writes to the conflict log. */
const POLL_INTERVAL_MS = 1_000;
/** The length of the node ID prefix in a conflict ID. */
const NODE_ID_PREFIX_LENGTH = 8;
/** The number of digits of an entry's stamp in a conflict ID. */
const STAMP_DIGITS = 4;
/** Ends the ID of a conflict that a local entry lost, because the same entry may also have won one. */
const LOCAL_LOSER_SUFFIX = "d";
/** The maximum number of conflict records in one message. */
const MAX_RECORDS_PER_MESSAGE = 100;
const DEFAULT_FRAME_BYTES = 512 * 1024;

interface MessageIdentity {
  readonly origin: string;
  readonly epoch: number;
  readonly base: number;
}

/** The local change that conflicts with a remote change. */
export interface Rival {
  /** The remote operation. On either side, an insert followed by updates counts as an insert. */
  readonly remoteOp: Op;
  /** The local operation, or undefined if it affected another row with the same UNIQUE value. */
  readonly localOp: Op | undefined;
  /** The number of the local entry. */
  readonly seq: number | undefined;
  /** The local row in table column order, or undefined if it was deleted. */
  readonly row: readonly SqlValue[] | undefined;
  /** The columns of `row` whose values are unknown, because the local patch omits them. */
  readonly omitted?: readonly number[] | undefined;
  /** The row was not kept in memory because no conflict log can hold that many. The conflict counts as dropped. */
  readonly isRowOmitted?: boolean;
  /** The local change is a patch that follows a remote delete. It has no effect, so the roles are reversed. */
  readonly isLocalLoser?: boolean;
}

/** The two rows of a conflict, in table column order. A row is undefined if it was deleted. */
interface ConflictRows {
  readonly id: string;
  readonly source: ChangeSource;
  readonly winner: readonly SqlValue[] | undefined;
  readonly loser: readonly SqlValue[] | undefined;
  /** The columns whose values the losing patch omitted. */
  readonly omitted?: readonly number[] | undefined;
  /** True if the remote change won, which it can only do against an update. */
  readonly isLocalLoser?: boolean;
}

/** A local row whose pending updates, up to entry `seq`, lose to a remote row, or to a delete if there is no `winner`. */
export interface LostUpdates {
  readonly winner: readonly (SqlValue | undefined)[] | undefined;
  readonly loser: readonly SqlValue[] | undefined;
  readonly seq: number;
  /** See `Rival.omitted`. */
  readonly omitted?: readonly number[] | undefined;
}

/** A row that was inserted without triggers and has lost its ID. Undefined values stand for the columns' defaults. */
export interface LostInsert {
  readonly conflictId: string;
  readonly local: LocalTable;
  readonly row: readonly (SqlValue | undefined)[];
}

/**
 * The room left in the conflict log. It bounds the cost of a very large conflicting batch. Measuring it scans the log,
 * which takes longer than a typical transaction, so it is carried over until it runs out.
 */
interface Budget {
  /** Includes the room that `recorded` has used. */
  entries: number;
  bytes: number;
  /** True if the current transaction has measured the room. Otherwise there may be more. */
  isMeasured: boolean;
  /** The current transaction's records, as size in bytes by ID. A later change to the same row replaces the entry. */
  readonly recorded: Map<string, number>;
}

export class ConflictRecorder {
  readonly store: ConflictStore;
  /** Counts the remote changes to rows with pending entries, by table. Unlike conflicts, it includes equal values. */
  readonly contestedRows = new Map<string, number>();
  /** The canonical keys of the rows being applied whose `--sum` columns add up instead of conflicting. */
  summedRows: ReadonlySet<string> | undefined;
  private contested: ContestedColumn[] = [];
  /** The rows that the current transaction must restore. */
  lostInserts: LostInsert[] = [];
  /** Conflicts by kind since the last call of `takeCounts`, including dropped conflicts. */
  private counts = new Map<ConflictKind, number>();
  /** The current transaction's conflicts by kind. A rollback discards them, because the retry finds them again. */
  private readonly newCounts = new Map<ConflictKind, number>();
  private readonly budget: Budget = { entries: 0, bytes: 0, isMeasured: false, recorded: new Map() };
  /** Conflicts of the current transaction that did not fit, and the time of the last one. */
  private dropped = { count: 0, time: 0 };
  /** False only if all records are known to have been published and read back. */
  mayHaveUnsent = true;
  private nextPollAt = 0;
  private hasPolledSinceCommit = false;
  /** Incremented whenever displaced rows are recorded or received, so that foreign key repair can detect new ones. */
  displacementVersion = 0;
  /**
   * Identifies the message of records that is in flight. Older local messages must not count as its acknowledgement:
   * after a database rollback they are all read again, and each would cause another message.
   */
  private inFlight: Pick<MessageIdentity, "epoch" | "base"> | undefined;

  constructor(private readonly db: Database, private readonly nodeId: string, private readonly clock: Clock) {
    this.store = new ConflictStore(db);
  }

  /** Starts an apply transaction. The previous one may have been rolled back. */
  begin(): void {
    const { budget } = this;
    budget.entries -= budget.recorded.size;
    budget.recorded.clear();
    budget.isMeasured = false;
    this.newCounts.clear();
    this.lostInserts = [];
    this.contested = [];
    this.summedRows = undefined;
    this.dropped = { count: 0, time: 0 };
  }

  /** Stores the number of dropped conflicts. Must be called before the apply transaction commits. */
  finish(): void {
    for (const [kind, count] of this.newCounts) addCount(this.counts, kind, count);
    addContestedColumns(this.db, this.contested);
    const { count, time } = this.dropped;
    if (count > 0) {
      this.store.addDropped(this.nodeId, count, time);
      this.mayHaveUnsent = true;
    }
    this.begin();
  }

  /** Schedules a check for unpublished records after a commit by another process, which may be a Marmot command. */
  requestPoll(): void {
    this.hasPolledSinceCommit = false;
  }

  /**
   * Returns a frame of unpublished records, or undefined if there are none or this epoch's previous frame has not been
   * read back yet.
   * @param epoch the publisher's current epoch
   * @param base the shard's cursor
   * @param maxBytes no further record is added once the frame reaches this size
   */
  nextFrame(epoch: number, base: number, maxBytes = DEFAULT_FRAME_BYTES): Uint8Array | undefined {
    const now = this.clock.now();
    if (!this.hasPolledSinceCommit && now >= this.nextPollAt) {
      this.mayHaveUnsent ||= this.store.hasUnsentRestoreCheck();
      this.nextPollAt = now + POLL_INTERVAL_MS;
      this.hasPolledSinceCommit = true;
    }
    if (!this.mayHaveUnsent || this.inFlight?.epoch === epoch) return undefined;
    const changes = this.store.unsent(MAX_RECORDS_PER_MESSAGE);
    this.mayHaveUnsent = changes.length > 0;
    this.inFlight = this.mayHaveUnsent ? { epoch, base } : undefined;
    if (!this.mayHaveUnsent) return undefined;
    const encoder = new FrameEncoder();
    encoder.begin(CONFLICT_SHAPE);
    for (const { op, seq, stamp, values } of changes) {
      encoder.add(op, seq, stamp, values);
      if (encoder.size >= maxBytes) break;
    }
    return encoder.finish(false);
  }

  /** Stores records that arrived in the stream, from this node or another. */
  storeReceived(changes: TableChanges, message?: MessageIdentity): void {
    this.store.storeReplicated(changes);
    if (containsDisplacement(changes)) this.displacementVersion++;
    const isReadBack = message?.origin === this.nodeId && message.epoch === this.inFlight?.epoch &&
      message.base === this.inFlight.base;
    if (isReadBack) this.inFlight = undefined;
  }

  /** Returns the number of conflicts by kind since the previous call. */
  takeCounts(): ReadonlyMap<ConflictKind, number> {
    const counts = this.counts;
    this.counts = new Map();
    return counts;
  }

  /** Counts a remote change to a row with pending entries. @param cells its values in the columns that both change */
  recordContested({ table }: LocalTable, cells: readonly [number, SqlValue][], { time }: ChangeSource): void {
    this.contestedRows.set(table.name, (this.contestedRows.get(table.name) ?? 0) + 1);
    for (const [index, value] of isMirror(table.name) ? [] : cells) {
      const column = table.columns[index]!;
      this.contested.push({ table: table.name, column, changes: 1, time, integer: typeof value === "bigint" });
    }
  }

  /**
   * Records a remote change that a pending entry supersedes.
   * @param seq the row's newest pending entry, or undefined if another row holds one of the change's UNIQUE values
   */
  recordSuperseded(
    change: Change,
    key: readonly SqlValue[],
    seq: number | undefined,
    source: ChangeSource,
    local: LocalTable,
    mapping: ColumnMapping,
  ): void {
    const localOp = seq === undefined ? undefined : local.log.readOp(seq);
    const winner = localOp === undefined ? this.findConflictingRow(change, local, mapping) : local.writer.read(key);
    this.recordConflict(change, key, { remoteOp: change.op, localOp, seq, row: winner }, source, local, mapping);
  }

  /**
   * Records a remote change that lost to a local change to the same row or to a row with the same UNIQUE value. It is
   * not a conflict if both nodes deleted the row or wrote the same values. If the log is full, it is only counted.
   */
  recordConflict(
    change: Change,
    key: readonly SqlValue[],
    { remoteOp, localOp, seq, row: winner, omitted, isRowOmitted, isLocalLoser }: Rival,
    source: ChangeSource,
    local: LocalTable,
    mapping: ColumnMapping,
  ): void {
    let kind = classifyConflict(remoteOp, localOp);
    if (kind === undefined || winner !== undefined && matchesRow(change, winner, mapping)) return;
    if (haveEqualContent(this.db, local.table.name, change.values, winner)) return;
    const isSummed = this.summedRows !== undefined && change.op !== OP_DELETE &&
      this.differOnlyInSums(local, winner, local.writer.mergeRow(winner, mapping.carried, change.values));
    if (isSummed) return;
    // A later change replaces the record of an earlier one, unless it is a patch of other columns.
    const columns = change.patch === undefined || winner === undefined
      ? ""
      : `p${hashKey(change.patch, [], []).toString(16)}`;
    const suffix = isLocalLoser ? LOCAL_LOSER_SUFFIX : columns;
    const id = this.makeConflictId(key, localOp === undefined ? undefined : seq, local) + suffix;
    const hasRoom = !isRowOmitted && this.hasRoomFor(id);
    // Refine the kind only for recorded conflicts, because the lookup can cost as much as applying a hundred rows.
    if (hasRoom && remoteOp === OP_INSERT && localOp === OP_UPDATE && local.log.hasRecentInsert(seq!)) {
      kind = "insert/insert";
    }
    addCount(this.newCounts, kind);
    // Only a range or a snapshot has no entry numbers, and a range marks only uncaptured inserts as inserts.
    if (kind === "insert/insert" && change.seq === 0 && source.node !== UNKNOWN_ORIGIN) {
      const row = local.writer.mergeRow(undefined, mapping.carried, change.values);
      this.lostInserts.push({ conflictId: id, local, row });
    }
    if (!hasRoom) return this.countDropped(source);
    const mergedRow = change.op === OP_DELETE
      ? undefined
      : local.writer.mergeRow(undefined, mapping.carried, change.values);
    const loser = mergedRow?.map((value) => value ?? null);
    const rows = isLocalLoser
      ? { winner: loser, loser: winner, omitted, isLocalLoser }
      : { winner, loser, omitted: listOmitted(change, mapping) };
    this.writeWithinBudget(kind, { id, source, ...rows }, local);
  }

  /**
   * Records that a remote change has overridden the pending updates, up to entry `seq`, that produced `loser`.
   * Without `seq`, the updates have already been read back.
   */
  recordLostUpdates(
    kind: ConflictKind,
    { winner, loser, seq, omitted }: Omit<LostUpdates, "seq"> & { readonly seq?: number },
    source: ChangeSource,
    local: LocalTable,
  ): void {
    if (loser === undefined || winner?.every((value, i) => isIdenticalValue(value ?? null, loser[i]!))) return;
    if (haveEqualContent(this.db, local.table.name, winner, loser)) return;
    if (this.differOnlyInSums(local, loser, winner)) return;
    const id = this.makeConflictId(local.writer.extractKey(loser), seq, local) + LOCAL_LOSER_SUFFIX;
    addCount(this.newCounts, kind);
    if (!this.hasRoomFor(id)) return this.countDropped(source);
    this.writeWithinBudget(kind, {
      id,
      source,
      winner: winner?.map((value) => value ?? null),
      loser,
      omitted,
      isLocalLoser: true,
    }, local);
  }

  /** Records a local row that may have been written without triggers and is now replaced. Returns the conflict's ID. */
  recordUncaptured(
    kind: ConflictKind,
    key: readonly SqlValue[],
    { winner, loser }: Pick<LostUpdates, "winner" | "loser">,
    source: ChangeSource,
    local: LocalTable,
  ): string {
    // Each change can replace other values of the row, so it must not replace the earlier record.
    const version = formatStamp(computeRowDigest(loser ?? key));
    const id = this.makeConflictId(key, undefined, local) + version + UNCAPTURED_SUFFIX;
    const rows = { id, source, winner: winner?.map((value) => value ?? null), loser, isLocalLoser: true };
    addCount(this.newCounts, kind);
    if (this.hasRoomFor(id)) this.writeWithinBudget(kind, rows, local);
    else this.countDropped(source);
    return id;
  }

  /** Records a patch that this node cannot apply without the values that it omits. See `PendingUpdates.resendRow`. */
  recordIncomplete(change: Change, source: ChangeSource, local: LocalTable, mapping: ColumnMapping): void {
    const id = this.makeConflictId(extractKey(change, mapping), undefined, local) + `s${change.seq}`;
    addCount(this.newCounts, "skipped");
    if (!this.hasRoomFor(id)) return this.countDropped(source);
    const loser = local.writer.mergeRow(undefined, mapping.carried, change.values).map((value) => value ?? null);
    this.writeWithinBudget(
      "skipped",
      { id, source, winner: undefined, loser, omitted: listOmitted(change, mapping) },
      local,
    );
  }

  /** Records the local row before a repair range overrides its recent patches. Every node that has the row does so. */
  recordOverriddenRow(change: Change, source: ChangeSource, local: LocalTable, mapping: ColumnMapping): void {
    const loser = local.writer.read(extractKey(change, mapping));
    const winner = change.op === OP_DELETE ? undefined : local.writer.mergeRow(loser, mapping.carried, change.values);
    const kind = winner === undefined ? "update/delete" : "update/update";
    this.recordLostUpdates(kind, { winner, loser }, source, local);
  }

  /** Records changes that do not identify local rows. This node's own changes are already in its table. */
  recordSkipped(changes: TableChanges, source: ChangeSource): void {
    if (source.node === this.nodeId) return;
    for (const change of changes.changes.filter(({ isWithdrawn }) => !isWithdrawn)) {
      const conflict = describeSkippedChange(changes, change, source, this.nodeId);
      addCount(this.newCounts, conflict.kind);
      this.mayHaveUnsent = true;
      if (!this.hasRoomFor(conflict.id)) this.countDropped(source);
      else this.spendBudget(conflict.id, source, (maxBytes) => this.store.record(conflict, maxBytes));
    }
  }

  private differOnlyInSums(
    { log, writer }: LocalTable,
    row: LostUpdates["loser"],
    other: LostUpdates["winner"],
  ): boolean {
    if (!row || !other || !this.summedRows?.has(writer.canonicalizeKey(writer.extractKey(row)))) return false;
    return row.every((value, i) => log.sumColumns.includes(i) || isIdenticalValue(value, other[i] ?? null));
  }

  private hasRoomFor(id: string): boolean {
    const { recorded, entries } = this.budget;
    return recorded.size < entries || recorded.has(id) || (this.measureBudget() && this.hasRoomFor(id));
  }

  /** Measures the room in the log. Returns false if the current transaction has already done so. */
  private measureBudget(): boolean {
    const { budget } = this;
    if (budget.isMeasured) return false;
    const { entries, bytes } = this.store.getRemainingCapacity();
    [budget.entries, budget.bytes, budget.isMeasured] = [entries + budget.recorded.size, bytes, true];
    return true;
  }

  private writeWithinBudget(kind: ConflictKind, rows: ConflictRows, local: LocalTable): void {
    this.spendBudget(rows.id, rows.source, (maxBytes) => this.writeRecord(kind, rows, local, maxBytes));
  }

  /** @param write returns the size of the record in bytes, or undefined if it exceeds `maxBytes` and was not written */
  private spendBudget(id: string, source: ChangeSource, write: (maxBytes: number) => number | undefined): void {
    const { budget } = this;
    const maxBytes = budget.bytes + (budget.recorded.get(id) ?? 0);
    const bytes = write(maxBytes);
    if (bytes === undefined) {
      return this.measureBudget() ? this.spendBudget(id, source, write) : this.countDropped(source);
    }
    budget.recorded.set(id, bytes);
    budget.bytes = maxBytes - bytes;
  }

  /** Records that this node deleted a row because foreign key repair made it a duplicate of another row. */
  recordDuplicate(
    { removed, survivor }: { removed: readonly SqlValue[]; survivor: readonly SqlValue[] },
    time: number,
    local: LocalTable,
  ): void {
    const id = this.makeConflictId(local.writer.extractKey(removed), undefined, local);
    this.writeRecord(
      "displaced",
      { id, source: { node: this.nodeId, time }, winner: survivor, loser: removed },
      local,
    );
    this.markMerged({ id, time });
  }

  /** Resolves a conflict whose two rows are the same record. */
  markMerged(conflict: Pick<Conflict, "id" | "time">): void {
    this.store.setMerged(conflict, true);
    this.mayHaveUnsent = true;
  }

  /** Writes a record. Returns its size in bytes, or undefined if it exceeds `maxBytes` and was not written. */
  private writeRecord(
    kind: ConflictKind,
    { id, source, winner, loser, omitted, isLocalLoser }: ConflictRows,
    { table, log, writer }: LocalTable,
    maxBytes?: number,
  ): number | undefined {
    const { columns, key: keyIndexes, fingerprint, affinities } = log.shape;
    const shape = { table: table.name, columns, key: keyIndexes, fingerprint, affinities };
    const toChanges = (
      values: readonly SqlValue[] | undefined,
      omitted?: readonly number[],
    ): TableChanges | undefined => values && { ...shape, changes: [toLoggedRow(values, omitted)] };
    this.mayHaveUnsent = true;
    if (kind === "displaced") this.displacementVersion++;
    const bytes = this.store.record({
      id,
      time: source.time,
      table: table.name,
      kind,
      winnerNode: isLocalLoser ? source.node : this.nodeId,
      loserNode: isLocalLoser ? this.nodeId : source.node,
      winner: toChanges(winner),
      loser: toChanges(loser, omitted),
    }, maxBytes);
    if (bytes !== undefined && kind === "insert/insert" && log.maxColumns.length > 0) {
      const isSummed = winner !== undefined && this.summedRows?.has(writer.canonicalizeKey(writer.extractKey(winner)));
      const isKept = (value: SqlValue, i: number) =>
        (log.sumColumns.includes(i) ? isSummed : log.maxColumns.includes(i)) || isIdenticalValue(value, winner![i]!);
      this.store.setMerged({ id, time: source.time }, winner !== undefined && loser?.every(isKept) === true);
    }
    return bytes;
  }

  private findConflictingRow(
    change: Change,
    { writer }: LocalTable,
    { carried }: ColumnMapping,
  ): SqlValue[] | undefined {
    return writer.findConflictingRow(writer.mergeRow(undefined, carried, change.values));
  }

  private makeConflictId(key: readonly SqlValue[], seq: number | undefined, { table, log }: LocalTable): string {
    // A displacement has no entry number. The key hash distinguishes rows that are displaced at the same time.
    const suffix = seq === undefined
      ? `${log.highest()}u${hashKey(table.name, key, table.collations).toString(16)}`
      : `${seq}${formatStamp(log.readStamp(seq))}`;
    return `${this.nodeId.slice(0, NODE_ID_PREFIX_LENGTH)}-${table.name}-${suffix}`;
  }

  private countDropped({ time }: ChangeSource): void {
    this.dropped = { count: this.dropped.count + 1, time };
  }
}

/** Returns a row in the form in which the log stores it. Only a patch can mark values as omitted. */
export function toLoggedRow(values: readonly SqlValue[], omitted: readonly number[] | undefined): Change {
  const row = { op: OP_UPDATE, seq: 0, stamp: 0n, values } as const;
  return omitted === undefined ? row : { ...row, patch: KEEP.repeat(values.length), omitted };
}

/** Returns the local columns whose values a patch omits. */
function listOmitted({ omitted }: Change, { carried }: ColumnMapping): number[] | undefined {
  return omitted && carried.columns.filter((_, i) => omitted.includes(carried.valueIndexes[i]!));
}

function addCount(counts: Map<ConflictKind, number>, kind: ConflictKind, count = 1): void {
  counts.set(kind, (counts.get(kind) ?? 0) + count);
}

/** Returns the part of a conflict ID that distinguishes entries whose number was reused after a rollback (I8). */
function formatStamp(stamp: bigint | undefined): string {
  return stamp === undefined ? "" : String(BigInt.asUintN(64, stamp)).padStart(STAMP_DIGITS, "0").slice(-STAMP_DIGITS);
}

/** Returns the kind of a conflict, or undefined if both nodes deleted the row. */
export function classifyConflict(remoteOp: Op, localOp: Op | undefined): ConflictKind | undefined {
  if (localOp === undefined) return "displaced";
  const deletes = [remoteOp, localOp].filter((op) => op === OP_DELETE).length;
  if (deletes > 0) return deletes === 1 ? "update/delete" : undefined;
  return remoteOp === OP_INSERT && localOp === OP_INSERT ? "insert/insert" : "update/update";
}

/** Returns true if the row already has every value that the change would write. */
export function matchesRow({ op, values }: Change, row: readonly SqlValue[], { carried }: ColumnMapping): boolean {
  return op !== OP_DELETE &&
    carried.columns.every((column, i) => isIdenticalValue(row[column]!, values[carried.valueIndexes[i]!]!));
}

/**
 * Returns the record for a change that identifies no local row, because the origin's table has an unrelated key. Gap
 * repair may undo such a change on every node. An upsert is the losing row. For a delete, the key is the winning row.
 * The ID depends only on the row's key, so the log keeps its last change, however many nodes skip it.
 */
export function describeSkippedChange(
  { table, columns, key, fingerprint, affinities }: TableShape,
  { op, values, omitted }: Change,
  source: ChangeSource,
  nodeId: string,
): Conflict {
  const isDelete = op === OP_DELETE;
  const digest = computeRowDigest(isDelete ? values : key.map((column) => values[column]!));
  const pickKey = (all: readonly string[]) => key.map((column) => all[column]!);
  const shape = isDelete
    ? { columns: pickKey(columns), key: [...key.keys()], affinities: pickKey(affinities) }
    : { columns, key, affinities };
  const row: TableChanges = { table, fingerprint, ...shape, changes: [toLoggedRow(values, omitted)] };
  return {
    id: `skipped-${table}-${BigInt.asUintN(64, digest).toString(16)}`,
    time: source.time,
    table,
    kind: "skipped",
    winnerNode: nodeId,
    loserNode: source.node,
    winner: isDelete ? row : undefined,
    loser: isDelete ? undefined : row,
  };
}
