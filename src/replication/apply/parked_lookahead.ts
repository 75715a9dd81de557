/**
 * What the changes that wait for a table say behind those that are laid. These go under them: a row that does not fit may have
 * been mended since, and what this node has written itself is in its rows already.
 */
import { isUniqueViolation } from "../../sqlite/writer/row_writer.ts";
import type { Parked, ParkedPiece } from "../../sqlite/metadata/parked_changes.ts";
import { copyOf, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { rowName } from "../../wire/row_key.ts";
import type { Moved, Newer } from "./row_applier.ts";
import { keyOf, type LocalTable, type TableMapping } from "./table_mapping.ts";

/** Changes taken in at once: 60 ms where each came in a message of its own */
export const STEP_CHANGES = 1_000;

/** Where a change of a piece is among all that wait: between the number of the piece and the next one. */
export const placeOf = ({ id }: ParkedPiece, change: number, changes: number): number => Number(id) + change / changes;

export interface SpokenRow {
  readonly key: readonly SqlValue[];
  readonly isDeleted: boolean;
}

/** The last change about a row. */
interface Last extends SpokenRow {
  readonly place: number;
  /** the columns that it leaves as they are */
  readonly open: readonly number[];
}

export class LaterChanges {
  private readonly rows = new Map<string, Last>();
  /** name of a UNIQUE value → the place of the last change that has it */
  private readonly uniques = new Map<string, number>();
  private takenTo = 0n;
  private local: LocalTable | undefined;
  /** rows that hand on their values to each other mostly came together */
  private settled: ParkedPiece | undefined;

  /** @param origin of the changes that matter; left out: all, up to the first one that does not fit the schema here */
  constructor(
    private readonly parked: Parked,
    private readonly name: string,
    private readonly mapping: TableMapping,
    private readonly origin?: string,
  ) {}

  /**
   * Takes in some of what has come since. Outside of transactions, so that nothing is known that a rollback undoes.
   * @returns whether that is all
   */
  step(): boolean {
    let left = STEP_CHANGES;
    const newest = this.parked.newest(this.name);
    if (newest <= this.takenTo) return true;
    for (const piece of this.parked.after(this.takenTo, this.name, this.origin)) {
      if (left <= 0) return false;
      const taken = this.take(piece);
      if (taken === undefined && this.origin === undefined) return true;
      this.takenTo = piece.id;
      left -= taken ?? 1;
    }
    // those of other nodes are not looked at again
    this.takenTo = newest;
    return true;
  }

  /** Does all that waits fit the schema here, and was taken in? */
  get isWhole(): boolean {
    return this.takenTo >= this.parked.newest(this.name);
  }

  /** The rows that are spoken of, as it is now. */
  get spoken(): ReadonlyMap<string, SpokenRow> {
    return this.rows;
  }

  /** What is said from a place on. */
  from(place: number): Newer | undefined {
    const { local } = this;
    if (local === undefined) return undefined;
    const lastOf = (key: readonly SqlValue[]) => {
      const last = this.rows.get(rowName(key, local.table.collations));
      if (last === undefined || last.place < place) return undefined;
      // after a file went back in time an own row may be missing, and what is left open needs one to be in
      const isLost = this.origin !== undefined && last.open.length > 0 && local.writer.read(key) === undefined;
      return isLost ? undefined : last;
    };
    return {
      openColumns: (key) => lastOf(key)?.open,
      holdsUniqueOf: (row) => local.pending.uniqueNames(row).some((name) => (this.uniques.get(name) ?? 0) >= place),
      settle: (key) => {
        const last = lastOf(key);
        return last && this.settle(key, last, local);
      },
    };
  }

  /** @returns how many changes it holds; undefined if it does not fit the schema here */
  private take(piece: ParkedPiece): number | undefined {
    let count = 0;
    for (const { changes, ...shape } of piece.tables) {
      const target = this.mapping.of(shape, piece.outlived);
      if (target.kind !== "write") return undefined;
      const { table, writer } = this.local = target.local;
      const { carried, displaces } = target.mapping;
      const missing = table.columns.map((_, column) => column).filter((column) => !carried.columns.includes(column));
      for (const [at, change] of changes.entries()) {
        const { op, values } = change;
        const place = placeOf(piece, at, changes.length);
        const key = keyOf(change, target.mapping).map(copyOf);
        this.rows.set(rowName(key, table.collations), {
          key,
          isDeleted: op === OP_DELETE,
          place,
          open: op === OP_DELETE ? [] : missing,
        });
        // a row without all columns may have no value yet in one that must have one
        if (missing.length > 0 || op === OP_DELETE || table.uniques.length === 0) continue;
        // where its origin lacks a constraint, both rows are there, side by side
        const names = target.local.pending.uniqueNames(writer.laidOn(undefined, carried, values), displaces);
        for (const name of names) this.uniques.set(name, place);
      }
      count += changes.length;
    }
    return count;
  }

  private settle(key: readonly SqlValue[], { place }: Last, { writer }: LocalTable): Moved | undefined {
    const id = BigInt(Math.floor(place));
    const piece = this.settled?.id === id ? this.settled : this.parked.read(id, this.name)!;
    this.settled = piece;
    const [{ changes, ...shape }] = piece.tables as [ParkedPiece["tables"][number]];
    const { op, values } = changes[Math.round((place - Math.floor(place)) * changes.length)]!;
    const target = this.mapping.of(shape, piece.outlived);
    if (target.kind !== "write" || op === OP_DELETE) {
      writer.remove(key);
      return undefined;
    }
    const { carried, displaces } = target.mapping;
    const row = writer.laidOn(writer.read(key), carried, values);
    try {
      writer.updateBlind(carried, values, key);
      return undefined;
    } catch (error) {
      if (!isUniqueViolation(error)) throw error;
    }
    writer.remove(key);
    return { row, by: displaces };
  }
}
