/** Notes the changes of other nodes that this node's application has written over: it had not seen them, nor they what it wrote. */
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

/** How often it is looked whether a command has left a row to be sent, ms */
const LOOK_MS = 1_000;
const DIGITS = 8;
/** Notes of one message */
const SENT_AT_ONCE = 100;
const FRAME_BYTES = 512 * 1024;

interface MessageIdentity {
  readonly origin: string;
  readonly epoch: number;
  readonly base: number;
}

/** A row by the table's columns, and the one that stayed. */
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
  /** since this was asked for last, by kind; also those that were not noted */
  private met = new Map<ConflictKind, number>();
  private budget: Budget | undefined;
  /** Conflicts of the current transaction that did not fit, and the time of the last one. */
  private dropped = { count: 0, time: 0 };
  /** there may be some that the other nodes don't have yet */
  private isUnsent = true;
  private lookAfter = 0;
  private isLookedAt = false;
  /** Grows when notes of displaced rows come, here or from other nodes. */
  displaced = 0;
  /**
   * The message in which some are on their way, by its publisher's epoch and its place. Those of before don't count: a file that
   * went back reads them all again, and would send as many.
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

  /** Another process has committed something: it may be a command, which has left a row to be sent. */
  lookAgain(): void {
    this.isLookedAt = false;
  }

  /**
   * The frame of some that the other nodes don't have yet, once those before them came back.
   * @param epoch of the publisher
   * @param base the cursor
   * @param bytes it gets no further note when it is as large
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

  /** Notes came back, or those of others came. */
  take(changes: TableChanges, message?: MessageIdentity): void {
    this.conflicts.take(changes);
    if (hasDisplaced(changes)) this.displaced++;
    const isBack = message?.origin === this.nodeId && message.epoch === this.sent?.epoch &&
      message.base === this.sent.base;
    if (isBack) this.sent = undefined;
  }

  /** How many there were since the last call, by kind. */
  takeMet(): ReadonlyMap<ConflictKind, number> {
    const met = this.met;
    this.met = new Map();
    return met;
  }

  /** A change has lost. @param seq the newest pending entry about its row; undefined: one has its UNIQUE value */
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

  /** A change has lost against what this node did with its row, or with another one that has its UNIQUE value. */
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
    // looked up only for recorded conflicts: it may take as long as a hundred rows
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

  /** Two rows have become the same record, and this node has one of them deleted. */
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
    // several rows may be displaced at once
    const suffix = seq ?? `${log.highest()}u${hashKey(table.name, key, table.collations).toString(16)}`;
    return `${this.nodeId.slice(0, DIGITS)}-${table.name}-${suffix}`;
  }

  private drop({ time }: Source): void {
    this.dropped = { count: this.dropped.count + 1, time };
  }
}

function kindOf(theirs: Op, ours: Op | undefined): ConflictKind | undefined {
  if (ours === undefined) return "displaced";
  const deletes = [theirs, ours].filter((op) => op === OP_DELETE).length;
  if (deletes > 0) return deletes === 1 ? "update/delete" : undefined;
  return theirs === OP_INSERT && ours === OP_INSERT ? "insert/insert" : "update/update";
}

/** Both have written the same. */
function isSaid({ op, values }: Change, row: readonly SqlValue[], { carried }: Mapping): boolean {
  return op !== OP_DELETE && carried.columns.every((column, i) => same(row[column]!, values[carried.places[i]!]!));
}
