/**
 * Writes the losing rows of conflicts to the conflict log, within its limits. Apply, the image merge, a resync, a rewind
 * and the republishing of lost changes all record the values that they replace here (I9).
 */
import type { Database } from "../../core/database_interface.ts";
import { assertInvariant } from "../../core/errors.ts";
import { type Conflict, ConflictStore } from "../../sqlite/metadata/conflicts.ts";
import { type Change, OP_UPDATE, type SqlValue, type TableShape } from "../../wire/change.ts";
import { KEEP } from "../../wire/patch.ts";

/** A conflict whose rows are in the column order of their table. A deleted row is undefined. */
export interface Loss extends Omit<Conflict, "table" | "winner" | "loser"> {
  readonly winner: readonly SqlValue[] | undefined;
  readonly loser: readonly SqlValue[] | undefined;
  /** The columns whose values the losing patch omitted. */
  readonly omitted?: readonly number[] | undefined;
}

export class Losers {
  readonly store: ConflictStore;
  /**
   * The room left in the log, including the entries that `sizes` has used. It bounds the cost of a very large conflicting
   * batch. Measuring it scans the log, which takes longer than a typical transaction, so it is kept until it runs out.
   */
  private room = { entries: 0, bytes: 0 };
  /** True if the current transaction has measured the room. Otherwise there may be more. */
  private isMeasured = false;
  /** The current transaction's records, as size in bytes by ID. A later record with the same ID replaces the entry. */
  private readonly sizes = new Map<string, number>();

  /** @param ignoresDoubtful lets entries use the room of doubtful ones, which the log trims once they are published */
  constructor(db: Database, private readonly ignoresDoubtful = false) {
    this.store = new ConflictStore(db);
  }

  /** Starts a transaction. The previous one may have been rolled back. */
  begin(): void {
    this.room.entries -= this.sizes.size;
    this.sizes.clear();
    this.isMeasured = false;
  }

  /** Lets a caller skip the work of describing a conflict that `add` would refuse. */
  hasRoomFor(id: string): boolean {
    return this.sizes.has(id) || !this.isFull();
  }

  isFull(): boolean {
    return this.sizes.size >= this.room.entries && (!this.measureRoom() || this.isFull());
  }

  /** Returns false if the log is full. The caller must then count the conflict as dropped, or keep it in a file. */
  add(conflict: Conflict): boolean {
    if (!this.hasRoomFor(conflict.id)) return false;
    const maxBytes = this.room.bytes + (this.sizes.get(conflict.id) ?? 0);
    const bytes = this.store.record(conflict, maxBytes);
    if (bytes === undefined) return this.measureRoom() && this.add(conflict);
    this.sizes.set(conflict.id, bytes);
    this.room.bytes = maxBytes - bytes;
    return true;
  }

  /** Returns false if the current transaction has already measured the room. */
  private measureRoom(): boolean {
    if (this.isMeasured) return false;
    const { entries, bytes } = this.store.getRemainingCapacity({ ignoresDoubtful: this.ignoresDoubtful });
    this.room = { entries: entries + this.sizes.size, bytes };
    return this.isMeasured = true;
  }
}

/** Call it where values are replaced, with whether each was kept, seen by its writer or recorded as a loser. */
export function assertNoSilentLoss(isAccountedFor: boolean): void {
  assertInvariant(isAccountedFor, "a value that a write replaces without having seen it is logged");
}

export function describeLoss(shape: TableShape, { winner, loser, omitted, ...fields }: Loss): Conflict {
  const { table, columns, key, fingerprint, affinities } = shape;
  const toChanges = (row: Change) => ({ table, columns, key, fingerprint, affinities, changes: [row] });
  return {
    ...fields,
    table,
    winner: winner && toChanges(toLoggedRow(winner, undefined)),
    loser: loser && toChanges(toLoggedRow(loser, omitted)),
  };
}

/** Returns a row in the form in which the log stores it. Only a patch can mark values as omitted. */
export function toLoggedRow(values: readonly SqlValue[], omitted: readonly number[] | undefined): Change {
  const row = { op: OP_UPDATE, seq: 0, stamp: 0n, values } as const;
  return omitted === undefined ? row : { ...row, patch: KEEP.repeat(values.length), omitted };
}
