/** Relates logged conflicts to the database as it is now. */
import type { Database } from "../../core/database_interface.ts";
import { readSchema, type Schema, type Table } from "../../sqlite/catalog/introspect.ts";
import { findUniqueInputs } from "../../sqlite/catalog/merge_rules.ts";
import { RowFinder } from "../../sqlite/catalog/table_reader.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { LoggedConflict } from "../../sqlite/metadata/conflicts.ts";
import { readMergePolicy, resolveTablePolicy } from "../../sqlite/metadata/merge_policy.ts";
import { SchemaHistory } from "../../sqlite/metadata/schema_history.ts";
import { mapToCurrentColumns, pickKey } from "../../sqlite/writer/restore_conflict_row.ts";
import { isIdenticalValue, toJsonValue } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";

interface Side {
  readonly row: Readonly<Record<string, unknown>> | null;
}

/** The part of a conflict's report that shows a collision. */
interface Rivals extends Pick<LoggedConflict, "kind" | "table"> {
  readonly winner: Side;
  readonly loser: Side;
  readonly unique?: readonly string[];
}

export class ConflictContext {
  private readonly schema: Schema;
  private readonly names: SchemaHistory;

  constructor(private readonly db: Database) {
    this.schema = readSchema(db, true);
    this.names = SchemaHistory.read(db);
  }

  /** Adds `unique` to the report of a displaced row. It does not read the database. */
  addCollidedColumns<T extends Rivals>(report: T): T {
    const table = this.findTable(report.table);
    return report.kind === "displaced" && table ? { ...report, unique: findCollidedColumns(report, table) } : report;
  }

  /** Returns true if the winner no longer stands: its row has gone or returned, or a contested value has changed. */
  hasChangedSince({ kind, table: name, winner, loser }: LoggedConflict): boolean {
    const { db, names, schema: { encoding } } = this;
    const [table, either] = [this.findTable(name), winner ?? loser];
    // Neither a skipped change nor a number of copies shows what the table held afterwards.
    if (table === undefined || either === undefined || kind === "skipped" || isCounted(table)) return false;
    const row = mapToCurrentColumns(either, table, names);
    const current = new RowFinder(db, table, encoding).read(pickKey(table, row));
    if (winner === undefined) return current !== undefined;
    if (current === undefined) return true;
    const lost = new Map(loser && mapToCurrentColumns(loser, table, names));
    // These columns combine both sides.
    const { max, sum } = resolveTablePolicy(readMergePolicy(db), table, names);
    return row.some(([column, value]) =>
      ![...max, ...sum].includes(fold(column)) && !(lost.has(column) && isIdenticalValue(lost.get(column)!, value)) &&
      !isIdenticalValue(current[table.columns.indexOf(column)]!, value)
    );
  }

  private findTable(name: string): Table | undefined {
    return this.schema.tables.get(fold(this.names.resolveTable(name)?.name ?? name));
  }
}

/** Returns the columns of the constraints in which the rows are equal. If none is, an expression made them collide. */
function findCollidedColumns({ winner, loser }: Rivals, table: Table): string[] {
  const constraints = table.uniques.map((unique) => {
    const inputs = findUniqueInputs({ ...table, uniques: [{ ...unique, where: null }] });
    return table.columns.filter((column) => inputs.includes(fold(column)));
  });
  const compared = ({ row }: Side, column: string) => fold(JSON.stringify(toJsonValue(row?.[column] ?? null)));
  const isEqual = (column: string) =>
    loser.row?.[column] !== null && compared(winner, column) === compared(loser, column);
  const equal = constraints.filter((columns) => columns.every(isEqual));
  return [...new Set((equal.length > 0 ? equal : constraints).flat())];
}
