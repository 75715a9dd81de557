/**
 * Brings the rows of this node's tables to those that a copy of another node's database has, under what is pending here. What
 * differs is looked for without a lock: whatever the application writes meanwhile is pending, and so stays.
 */
import type { Database } from "../../core/database_interface.ts";
import { readCaptured } from "../../sqlite/metadata/id_partitions.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { same } from "../../sqlite/writer/row_writer.ts";
import { readSchema, type Table } from "../../sqlite/catalog/introspect.ts";
import { RowFinder, TableReader } from "../../sqlite/catalog/table_reader.ts";
import { type Change, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import type { TableMapping } from "../apply/table_mapping.ts";
import type { ApplyTransaction } from "../apply/transaction.ts";

/** Rows that are compared at once */
const PIECE_ROWS = 500;

/** Rows that differ, to be laid in one transaction; none where a piece is as it should be. */
export type Difference = ((work: ApplyTransaction) => void) | undefined;

/** A table here, and the same one in the copy. */
interface Pair {
  readonly own: Table;
  readonly other: Table;
}

export class RowsOfCopy {
  private readonly pairs: readonly Pair[];
  /** why the copy can't be used, for a table that one of the two lacks, or has otherwise */
  readonly misfit: string | undefined;

  constructor(private readonly db: Database, private readonly copy: Database, private readonly mapping: TableMapping) {
    const others = new Map(readCaptured(copy).tables.map((table) => [fold(table.name), table]));
    const own = mapping.installed.captured;
    const odd = [...new Set([...own.keys(), ...others.keys()])].find((name) =>
      !isSame(own.get(name), others.get(name))
    );
    this.misfit = odd === undefined
      ? undefined
      : `the table ${odd} is another one on the node that helps, or is missing`;
    this.pairs = odd === undefined ? [...own].map(([name, table]) => ({ own: table, other: others.get(name)! })) : [];
  }

  /** Goes through all tables. Throws what SQLite throws, and for a table that can't be written. */
  *differences(): Generator<Difference> {
    const here = this.mapping.installed.schema.encoding;
    const there = readSchema(this.copy, true).encoding;
    for (const { own, other } of this.pairs) {
      // first those that are gone: their UNIQUE values are free then
      const elsewhere = new RowFinder(this.copy, other, there);
      for (const rows of pieces(new TableReader(this.db, own, here))) {
        const keys = rows.map((row) => own.keyIndexes.map((place) => row[place]!));
        yield this.laying(own, keys.filter((key) => elsewhere.read(key) === undefined).map(deleteOf));
      }
      const places = own.columns.map((name) => other.columns.findIndex((column) => fold(column) === fold(name)));
      const present = new RowFinder(this.db, own, here);
      for (const rows of pieces(new TableReader(this.copy, other, there))) {
        const wanted = rows.map((row) => places.map((place) => row[place]!));
        yield this.laying(own, wanted.filter((row) => !isThere(row, present)).map(upsertOf));
      }
    }
  }

  private laying(table: Table, changes: readonly Change[]): Difference {
    if (changes.length === 0) return undefined;
    const target = this.mapping.of(this.mapping.logs.get(fold(table.name))!.shape);
    if (target.kind !== "write") throw new Error(`${table.name} can't be written: ${target.reason}`);
    while (!target.local.pending.step()) { /* until all that is pending is known */ }
    return (work) => work.lay(changes, target.local, target.mapping);
  }
}

/** All rows of a table, some at a time. */
export function* pieces(reader: TableReader): Generator<SqlValue[][]> {
  for (let rows = reader.next(PIECE_ROWS); rows.length > 0; rows = reader.next(PIECE_ROWS)) yield rows;
}

/** Has a table the same key, constraints and columns in both, in whatever order? */
export function isSame(own: Table | undefined, other: Table | undefined): boolean {
  if (own === undefined || other === undefined) return false;
  const columns = ({ columns, affinities }: Table) =>
    columns.map((name, place) => fold(name) + affinities[place]).sort();
  return own.fingerprint === other.fingerprint && columns(own).join() === columns(other).join();
}

function isThere(row: readonly SqlValue[], present: RowFinder): boolean {
  const found = present.read(present.table.keyIndexes.map((place) => row[place]!));
  return found !== undefined && found.every((value, place) => same(value, row[place]!));
}

function deleteOf(values: readonly SqlValue[]): Change {
  return { op: OP_DELETE, seq: 0, stamp: 0n, values };
}

function upsertOf(values: readonly SqlValue[]): Change {
  return { op: OP_INSERT, seq: 0, stamp: 0n, values };
}
