/**
 * Detects conflicts among a table's parked changes. The application cannot see a parked remote change, so a later local
 * change to the same row or UNIQUE value conflicts with it. The later change wins, as it does everywhere.
 */
import { MAX_CONFLICT_LIMIT } from "../../core/defaults.ts";
import type { Parked, ParkedPiece } from "../../sqlite/metadata/parked_changes.ts";
import { type Change, copyOf, type Op, OP_DELETE, OP_INSERT, OP_UPDATE, type SqlValue } from "../../wire/change.ts";
import { rowName } from "../../wire/row_key.ts";
import { placeOf, STEP_CHANGES } from "./parked_lookahead.ts";
import { keyOf, type LocalTable, type Mapping, type TableMapping } from "./table_mapping.ts";

/** The origin and time of a remote change. */
export interface Source {
  readonly origin: string;
  /** Milliseconds since the Unix epoch. */
  readonly time: number;
}

/** The local change that superseded a remote change. */
export interface Winner {
  /** The remote operation. On either side, an insert followed by updates counts as an insert. */
  readonly theirs: Op;
  /** The local operation, or undefined if it affected another row with the same UNIQUE value. */
  readonly ours: Op | undefined;
  /** The number of the local entry. */
  readonly seq: number | undefined;
  /** The winning row in table column order, or undefined if it was deleted. */
  readonly row: readonly SqlValue[] | undefined;
  /** The row was not kept in memory because no conflict log can hold that many. The conflict counts as dropped. */
  readonly isRowOmitted?: boolean;
}

/** The information needed to record conflicts while parked changes are applied. */
export interface Unseen {
  /** Undefined for local changes. */
  readonly source: Source | undefined;
  /** Maps each superseded change to the local change that superseded it. */
  readonly lost: ReadonlyMap<Change, Winner>;
}

/** The latest remote change to a row. */
interface Said {
  readonly place: number;
  readonly op: Op;
  /** The row's UNIQUE values after the change, in canonical form. */
  readonly uniques: readonly string[];
}

export class UnseenChanges {
  private readonly said = new Map<string, Said>();
  /**
   * Maps a UNIQUE value to the rows that remote changes gave it to. There can be several if the origin lacks the
   * constraint.
   */
  private readonly holders = new Map<string, Set<string>>();
  /** Keyed by the position of the superseded change. */
  private readonly winners = new Map<number, Winner>();
  /** The ID of each origin's last batch that was skipped because it does not match the local schema. */
  readonly skipped = new Map<string, bigint>();
  private takenTo = 0n;
  /**
   * True once a local change that was pending is parked. Until then there can be no conflict, and nothing is indexed.
   */
  private hasOwn = false;
  private lookedTo = 0n;

  constructor(private readonly parked: Parked, private readonly name: string, private readonly mapping: TableMapping) {}

  /**
   * Indexes some of the newly parked batches. Must be called outside a transaction.
   * @returns true if the index is up to date
   */
  step(): boolean {
    if (!this.hasOwn) this.lookForOwn();
    if (!this.hasOwn) return true;
    let left = STEP_CHANGES;
    for (const piece of this.parked.after(this.takenTo, this.name)) {
      if (left <= 0) return false;
      left -= this.take(piece);
      this.takenTo = piece.id;
    }
    return true;
  }

  private lookForOwn(): void {
    const newest = this.parked.newest(this.name);
    if (newest <= this.lookedTo) return;
    for (const { wasPending } of this.parked.after(this.lookedTo, this.name, this.mapping.installed.nodeId)) {
      this.hasOwn = wasPending;
      if (wasPending) break;
    }
    this.lookedTo = newest;
  }

  /**
   * Returns the changes in a batch that a local change superseded, each with its winner.
   * @param changes all changes to one of the batch's tables
   */
  lostOf(piece: ParkedPiece, changes: readonly Change[]): ReadonlyMap<Change, Winner> {
    const lost = new Map<Change, Winner>();
    if (this.winners.size === 0) return lost;
    for (const [at, change] of changes.entries()) {
      const winner = this.winners.get(placeOf(piece, at, changes.length));
      if (winner !== undefined) lost.set(change, winner);
    }
    return lost;
  }

  /**
   * Indexes a batch and returns its number of changes. Changes that do not match the local schema are skipped. Once
   * they match, the owner discards this index and builds a new one.
   */
  private take(piece: ParkedPiece): number {
    let count = 0;
    for (const { changes, ...shape } of piece.tables) {
      count += changes.length;
      const target = this.mapping.of(shape, piece.outlived);
      if (target.kind !== "write") {
        this.skipped.set(piece.origin, piece.id);
        continue;
      }
      const { local, mapping } = target;
      for (const [at, change] of changes.entries()) {
        const row = rowName(keyOf(change, mapping), local.table.collations);
        if (piece.origin !== this.mapping.installed.nodeId) {
          this.takeOther(change, row, placeOf(piece, at, changes.length), local, mapping);
        } else if (piece.wasPending) this.takeOwn(change, row, local, mapping);
        else this.forget(row);
      }
    }
    return count;
  }

  private takeOther(change: Change, row: string, place: number, local: LocalTable, mapping: Mapping): void {
    const before = this.said.get(row);
    const winner = before && this.winners.get(before.place);
    // This change brings a displaced row back, so its displacement is no longer a conflict.
    if (winner !== undefined && winner.ours === undefined) this.winners.delete(before!.place);
    this.forget(row);
    const laid = local.table.uniques.length === 0 ? undefined : rowAfter(change, local, mapping);
    const uniques = local.pending.uniqueNames(laid);
    for (const name of local.pending.uniqueNames(laid, mapping.displaces)) this.holders.delete(name);
    for (const name of uniques) {
      const rows = this.holders.get(name) ?? new Set();
      this.holders.set(name, rows.add(row));
    }
    this.said.set(row, { place, op: winner === undefined ? followedBy(before?.op, change.op) : change.op, uniques });
  }

  private takeOwn(change: Change, row: string, local: LocalTable, mapping: Mapping): void {
    const { op, seq } = change;
    const before = this.said.get(row);
    if (before === undefined && local.table.uniques.length === 0) return;
    const now = rowAfter(change, local, mapping);
    const displaced = local.pending.uniqueNames(now, mapping.displaces)
      .flatMap((name) => [...this.holders.get(name) ?? []])
      .filter((holder) => holder !== row);
    if (before === undefined && displaced.length === 0) return;
    const winner = { seq, row: now?.map((value) => copyOf(value ?? null)) };
    if (before !== undefined) {
      const ours = followedBy(this.winners.get(before.place)?.ours, op);
      this.win(before.place, { ...winner, theirs: before.op, ours });
      this.release(row, before);
    }
    for (const holder of displaced) {
      const { place, op: theirs } = this.said.get(holder)!;
      this.win(place, { ...winner, theirs, ours: undefined });
    }
  }

  private win(place: number, winner: Winner): void {
    const known = this.winners.get(place);
    const isRowOmitted = known === undefined ? this.winners.size >= MAX_CONFLICT_LIMIT : known.isRowOmitted;
    this.winners.set(place, isRowOmitted ? { ...winner, row: undefined, isRowOmitted } : winner);
  }

  private forget(row: string): void {
    this.release(row, this.said.get(row));
    this.said.delete(row);
  }

  /** Removes a row from the holders of its UNIQUE values. */
  private release(row: string, said: Said | undefined): void {
    for (const name of said?.uniques ?? []) this.holders.get(name)?.delete(row);
  }
}

/** Returns the combined operation of two consecutive changes to a row by one node. */
function followedBy(first: Op | undefined, second: Op): Op {
  return first === OP_INSERT && second === OP_UPDATE ? OP_INSERT : second;
}

/** Returns the row that a change produces, in table column order, or undefined for a delete. */
function rowAfter(
  change: Change,
  { table, writer }: LocalTable,
  mapping: Mapping,
): (SqlValue | undefined)[] | undefined {
  if (change.op === OP_DELETE) return undefined;
  const isWhole = mapping.carried.columns.length === table.columns.length;
  const before = isWhole ? undefined : writer.read(keyOf(change, mapping));
  return writer.laidOn(before, mapping.carried, change.values);
}
