/**
 * Changes of other nodes that wait for a table, and that this node's application has written over since: it had not seen them.
 * The change behind them stays, as always, and they are conflicts.
 */
import { MAX_CONFLICT_LIMIT } from "../../core/defaults.ts";
import type { Parked, ParkedPiece } from "../../sqlite/metadata/parked_changes.ts";
import { type Change, copyOf, type Op, OP_DELETE, OP_INSERT, OP_UPDATE, type SqlValue } from "../../wire/change.ts";
import { rowName } from "../../wire/row_key.ts";
import { placeOf, STEP_CHANGES } from "./parked_lookahead.ts";
import { keyOf, type LocalTable, type Mapping, type TableMapping } from "./table_mapping.ts";

/** Where a change came from. */
export interface Source {
  readonly origin: string;
  /** ms since 1970 */
  readonly time: number;
}

/** What a change of another node lost against. An insert stays one when its node has changed the row since. */
export interface Winner {
  readonly theirs: Op;
  /** undefined: it is about another row, with the same UNIQUE value */
  readonly ours: Op | undefined;
  /** the entry of this node */
  readonly seq: number | undefined;
  /** by the table's columns; undefined: deleted */
  readonly row: readonly SqlValue[] | undefined;
  /** The row was not kept in memory because no conflict log can hold that many. The conflict counts as dropped. */
  readonly isRowOmitted?: boolean;
}

/** Of changes that are laid. */
export interface Unseen {
  /** undefined for those of this node */
  readonly source: Source | undefined;
  readonly lost: ReadonlyMap<Change, Winner>;
}

/** What another node said of a row last. */
interface Said {
  readonly place: number;
  readonly op: Op;
  /** its UNIQUE values */
  readonly uniques: readonly string[];
}

export class UnseenChanges {
  private readonly said = new Map<string, Said>();
  /** UNIQUE value → rows that other nodes gave it: where they have no such constraint, several */
  private readonly holders = new Map<string, Set<string>>();
  /** by place of the change that lost */
  private readonly winners = new Map<number, Winner>();
  /** origin → its last piece that does not fit the schema here */
  readonly skipped = new Map<string, bigint>();
  private takenTo = 0n;
  /** without a change of this node none has lost */
  private hasOwn = false;
  private lookedTo = 0n;

  constructor(private readonly parked: Parked, private readonly name: string, private readonly mapping: TableMapping) {}

  /** Takes in some of what has come since, outside of transactions. @returns whether that is all */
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

  /** Those of a piece that lost, with what they lost against. @param changes of one of its tables */
  lostOf(piece: ParkedPiece, changes: readonly Change[]): ReadonlyMap<Change, Winner> {
    const lost = new Map<Change, Winner>();
    if (this.winners.size === 0) return lost;
    for (const [at, change] of changes.entries()) {
      const winner = this.winners.get(placeOf(piece, at, changes.length));
      if (winner !== undefined) lost.set(change, winner);
    }
    return lost;
  }

  /** @returns how many changes it holds. Those that do not fit the schema here wait for another one, and all is taken in anew then */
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
    // it is said anew what was gone for another row's UNIQUE value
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

  /** The row does not have its UNIQUE values any more. */
  private release(row: string, said: Said | undefined): void {
    for (const name of said?.uniques ?? []) this.holders.get(name)?.delete(row);
  }
}

/** What two changes of one node that follow each other do together. */
function followedBy(first: Op | undefined, second: Op): Op {
  return first === OP_INSERT && second === OP_UPDATE ? OP_INSERT : second;
}

/** By the table's columns; undefined when it is deleted. */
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
