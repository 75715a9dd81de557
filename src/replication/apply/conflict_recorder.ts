/**
 * Records conflicts and hands the records to the publisher. A conflict is a remote change that was superseded by a
 * local change made without having seen it.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { CONFLICT_SHAPE, type ConflictKind, Conflicts, hasDisplaced } from "../../sqlite/metadata/conflicts.ts";
import { same } from "../../sqlite/writer/row_writer.ts";
import {
  type Change,
  type Op,
  OP_DELETE,
  OP_INSERT,
  OP_UPDATE,
  type SqlValue,
  type TableChanges,
} from "../../wire/change.ts";
import { FrameEncoder } from "../../wire/message_codec.ts";
import { hashKey } from "../../wire/row_key.ts";
import type { LocalTable, Mapping } from "./table_mapping.ts";
import type { Source, Winner } from "./parked_conflicts.ts";

/** The minimum interval between checks for a restore check row, which a command writes to the conflict log. */
const LOOK_MS = 1_000;
/** The length of the node ID prefix in a conflict ID. */
const DIGITS = 8;
/** The maximum number of conflict records in one message. */
const SENT_AT_ONCE = 100;
const FRAME_BYTES = 512 * 1024;

interface MessageIdentity {
  readonly origin: string;
  readonly epoch: number;
  readonly base: number;
}

/** The two rows of a conflict, in table column order. A row is undefined if it was deleted. */
interface Lost {
  readonly id: string;
  readonly source: Source;
  readonly winner: readonly SqlValue[] | undefined;
  readonly loser: readonly SqlValue[] | undefined;
}

/** The room left in the conflict log during one transaction. It bounds the cost of a very large conflicting batch. */
interface Budget {
  readonly entries: number;
  bytes: number;
  /** Size in bytes by ID. A later change to the same row replaces the entry. */
  readonly recorded: Map<string, number>;
}

export class ConflictNotes {
  readonly conflicts: Conflicts;
  /** Conflicts by kind since the last call of `takeCounts`, including dropped conflicts. */
  private met = new Map<ConflictKind, number>();
  private budget: Budget | undefined;
  /** Conflicts of the current transaction that did not fit, and the time of the last one. */
  private dropped = { count: 0, time: 0 };
  /** False only if all records are known to have been published and read back. */
  private isUnsent = true;
  private lookAfter = 0;
  private isLookedAt = false;
  /** Incremented whenever displaced rows are recorded or received, so that foreign key repair can detect new ones. */
  displaced = 0;
  /**
   * Identifies the message of records that is in flight. Older local messages must not count as its acknowledgement:
   * after a database rollback they are all read again, and each would cause another message.
   */
  private sent: Pick<MessageIdentity, "epoch" | "base"> | undefined;

  constructor(db: Database, private readonly nodeId: string, private readonly clock: Clock) {
    this.conflicts = new Conflicts(db);
  }

  /** Starts an apply transaction. The previous one may have been rolled back. */
  begin(): void {
    this.budget = undefined;
    this.dropped = { count: 0, time: 0 };
  }

  /** Stores the number of dropped conflicts. Must be called before the apply transaction commits. */
  finish(): void {
    const { count, time } = this.dropped;
    if (count > 0) {
      this.conflicts.addDropped(this.nodeId, count, time);
      this.isUnsent = true;
    }
    this.begin();
  }

  /** Schedules a check for unpublished records after a commit by another process, which may be a Marmot command. */
  lookAgain(): void {
    this.isLookedAt = false;
  }

  /**
   * Returns a frame of unpublished records, or undefined if there are none or this epoch's previous frame has not been
   * read back yet.
   * @param epoch the publisher's current epoch
   * @param base the shard's cursor
   * @param maxBytes no further record is added once the frame reaches this size
   */
  due(epoch: number, base: number, bytes = FRAME_BYTES): Uint8Array | undefined {
    const now = this.clock.now();
    if (!this.isLookedAt && now >= this.lookAfter) {
      this.isUnsent ||= this.conflicts.hasCheck();
      this.lookAfter = now + LOOK_MS;
      this.isLookedAt = true;
    }
    if (!this.isUnsent || this.sent?.epoch === epoch) return undefined;
    const changes = this.conflicts.unsent(SENT_AT_ONCE);
    this.isUnsent = changes.length > 0;
    this.sent = this.isUnsent ? { epoch, base } : undefined;
    if (!this.isUnsent) return undefined;
    const encoder = new FrameEncoder();
    encoder.begin(CONFLICT_SHAPE);
    for (const { op, seq, stamp, values } of changes) {
      encoder.add(op, seq, stamp, values);
      if (encoder.size >= bytes) break;
    }
    return encoder.finish(false);
  }

  /** Stores records that arrived in the stream, from this node or another. */
  take(changes: TableChanges, message?: MessageIdentity): void {
    this.conflicts.take(changes);
    if (hasDisplaced(changes)) this.displaced++;
    const isBack = message?.origin === this.nodeId && message.epoch === this.sent?.epoch &&
      message.base === this.sent.base;
    if (isBack) this.sent = undefined;
  }

  /** Returns the number of conflicts by kind since the previous call. */
  takeMet(): ReadonlyMap<ConflictKind, number> {
    const met = this.met;
    this.met = new Map();
    return met;
  }

  /**
   * Records a remote change that a pending entry supersedes.
   * @param seq the row's newest pending entry, or undefined if another row holds one of the change's UNIQUE values
   */
  note(
    change: Change,
    key: readonly SqlValue[],
    seq: number | undefined,
    source: Source,
    local: LocalTable,
    mapping: Mapping,
  ): void {
    const ours = seq === undefined ? undefined : local.log.opOf(seq);
    const winner = ours === undefined ? this.holder(change, local, mapping) : local.writer.read(key);
    this.noteLost(change, key, { theirs: change.op, ours, seq, row: winner }, source, local, mapping);
  }

  /**
   * Records a remote change that lost to a local change to the same row or to a row with the same UNIQUE value. It is
   * not a conflict if both nodes deleted the row or wrote the same values. If the log is full, it is only counted.
   */
  noteLost(
    change: Change,
    key: readonly SqlValue[],
    { theirs, ours, seq, row: winner, isRowOmitted }: Winner,
    source: Source,
    local: LocalTable,
    mapping: Mapping,
  ): void {
    let kind = kindOf(theirs, ours);
    if (kind === undefined || winner !== undefined && isSaid(change, winner, mapping)) return;
    const budget = this.budget ??= { ...this.conflicts.capacity(), recorded: new Map<string, number>() };
    const id = this.idOf(key, ours === undefined ? undefined : seq, local);
    const isNoted = !isRowOmitted && (budget.recorded.size < budget.entries || budget.recorded.has(id));
    // Refine the kind only for recorded conflicts, because the lookup can cost as much as applying a hundred rows.
    if (isNoted && theirs === OP_INSERT && ours === OP_UPDATE && local.log.hasInserted(seq!)) kind = "insert/insert";
    this.met.set(kind, (this.met.get(kind) ?? 0) + 1);
    if (!isNoted) return this.drop(source);
    const lost = change.op === OP_DELETE ? undefined : local.writer.laidOn(undefined, mapping.carried, change.values);
    const loser = lost?.map((value) => value ?? null);
    const maxBytes = budget.bytes + (budget.recorded.get(id) ?? 0);
    const bytes = this.put(kind, { id, source, winner, loser }, local, maxBytes);
    if (bytes === undefined) return this.drop(source);
    budget.recorded.set(id, bytes);
    budget.bytes = maxBytes - bytes;
  }

  /** Records that this node deleted a row because foreign key repair made it a duplicate of another row. */
  joined(
    { gone, stayed }: { gone: readonly SqlValue[]; stayed: readonly SqlValue[] },
    time: number,
    local: LocalTable,
  ) {
    const source = { origin: this.nodeId, time };
    this.put(
      "displaced",
      { id: this.idOf(local.writer.keyOf(gone), undefined, local), source, winner: stayed, loser: gone },
      local,
    );
  }

  /** Writes a record. Returns its size in bytes, or undefined if it exceeds `maxBytes` and was not written. */
  private put(
    kind: ConflictKind,
    { id, source, winner, loser }: Lost,
    { table, log }: LocalTable,
    maxBytes?: number,
  ): number | undefined {
    const { columns, key: places, fingerprint, affinities } = log.shape;
    const shape = { table: table.name, columns, key: places, fingerprint, affinities };
    const row = (values: readonly SqlValue[] | undefined): TableChanges | undefined =>
      values && { ...shape, changes: [{ op: OP_UPDATE, seq: 0, stamp: 0n, values }] };
    this.isUnsent = true;
    if (kind === "displaced") this.displaced++;
    return this.conflicts.note({
      id,
      time: source.time,
      table: table.name,
      kind,
      winnerNode: this.nodeId,
      loserNode: source.origin,
      winner: row(winner),
      loser: row(loser),
    }, maxBytes);
  }

  private holder(change: Change, { writer }: LocalTable, { carried }: Mapping): SqlValue[] | undefined {
    return writer.firstHolderOf(writer.laidOn(undefined, carried, change.values));
  }

  private idOf(key: readonly SqlValue[], seq: number | undefined, { table, log }: LocalTable): string {
    // A displacement has no entry number. The key hash distinguishes rows that are displaced at the same time.
    const suffix = seq ?? `${log.highest()}u${hashKey(table.name, key, table.collations).toString(16)}`;
    return `${this.nodeId.slice(0, DIGITS)}-${table.name}-${suffix}`;
  }

  private drop({ time }: Source): void {
    this.dropped = { count: this.dropped.count + 1, time };
  }
}

/** Returns the kind of a conflict, or undefined if both nodes deleted the row. */
function kindOf(theirs: Op, ours: Op | undefined): ConflictKind | undefined {
  if (ours === undefined) return "displaced";
  const deletes = [theirs, ours].filter((op) => op === OP_DELETE).length;
  if (deletes > 0) return deletes === 1 ? "update/delete" : undefined;
  return theirs === OP_INSERT && ours === OP_INSERT ? "insert/insert" : "update/update";
}

/** Returns true if the row already has every value that the change would write. */
function isSaid({ op, values }: Change, row: readonly SqlValue[], { carried }: Mapping): boolean {
  return op !== OP_DELETE && carried.columns.every((column, i) => same(row[column]!, values[carried.places[i]!]!));
}
