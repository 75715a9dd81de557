/**
 * Indexes a table's parked changes by row and UNIQUE value, so that later changes can take precedence over the change
 * being applied. This serves two purposes. A row that the table rejects may have been corrected by a later change, and
 * this node's own parked changes are already in the table and must not be overwritten.
 */
import { isUniqueViolation } from "../../sqlite/writer/row_writer.ts";
import type { Parked, ParkedPiece } from "../../sqlite/metadata/parked_changes.ts";
import { copyOf, OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { rowName } from "../../wire/row_key.ts";
import type { Moved, Newer } from "./row_applier.ts";
import { keyOf, type LocalTable, type TableMapping } from "./table_mapping.ts";

/** The number of changes indexed per step. A step takes 60 ms if each change arrived in its own message. */
export const STEP_CHANGES = 1_000;

/** Returns a change's position among all parked changes: its batch ID plus a fraction for its index in the batch. */
export const placeOf = ({ id }: ParkedPiece, change: number, changes: number): number => Number(id) + change / changes;

/** A row that parked changes affect, as of the last of them. */
export interface SpokenRow {
  readonly key: readonly SqlValue[];
  readonly isDeleted: boolean;
}

/** The last parked change to a row. */
interface Last extends SpokenRow {
  readonly place: number;
  /** The indexes of the columns that the change does not set. */
  readonly open: readonly number[];
}

export class LaterChanges {
  private readonly rows = new Map<string, Last>();
  /** Maps a canonical UNIQUE value to the position of the last change that writes it. */
  private readonly uniques = new Map<string, number>();
  private takenTo = 0n;
  private local: LocalTable | undefined;
  /** The batch that `applyEarly` last read. Rows that exchange UNIQUE values are usually in the same batch. */
  private settled: ParkedPiece | undefined;

  /**
   * Creates an empty index, which `step` fills.
   * @param origin restricts the index to one node's changes. Without it, the index covers all changes up to the first
   * batch that does not match the local schema.
   */
  constructor(
    private readonly parked: Parked,
    private readonly name: string,
    private readonly mapping: TableMapping,
    private readonly origin?: string,
  ) {}

  /**
   * Indexes some of the newly parked batches. Must be called outside a transaction, so that the index never contains
   * changes that are rolled back.
   * @returns true if there is nothing more that can be indexed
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
    // Skip past other origins' batches, so that they are not scanned again.
    this.takenTo = newest;
    return true;
  }

  /** True if the index has reached the newest parked batch. */
  get isWhole(): boolean {
    return this.takenTo >= this.parked.newest(this.name);
  }

  /** The rows that the indexed changes affect, by canonical key. This is a live view. */
  get spoken(): ReadonlyMap<string, SpokenRow> {
    return this.rows;
  }

  /** Returns the indexed changes at or after a position, or undefined if none have been indexed. */
  from(place: number): Newer | undefined {
    const { local } = this;
    if (local === undefined) return undefined;
    const lastOf = (key: readonly SqlValue[]) => {
      const last = this.rows.get(rowName(key, local.table.collations));
      if (last === undefined || last.place < place) return undefined;
      // After a database rollback, the row of a local change may be missing. If that change leaves columns unset, it
      // must not supersede the earlier changes, whose values for those columns would have no row to go into.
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

  /** Indexes a batch. Returns its number of changes, or undefined if it does not match the local schema. */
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
        // UNIQUE values are not computed for a partial row, which may lack a value for a NOT NULL column.
        if (missing.length > 0 || op === OP_DELETE || table.uniques.length === 0) continue;
        // Index only constraints that the origin had. Under any other, the row displaces nothing.
        const names = target.local.pending.uniqueNames(writer.laidOn(undefined, carried, values), displaces);
        for (const name of names) this.uniques.set(name, place);
      }
      count += changes.length;
    }
    return count;
  }

  /** See `NewerChanges.applyEarly`. */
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
