/**
 * Stores sample rows of each table to detect columns that a table rebuild renamed. A rebuild leaves no record of
 * renames, so a removed column is matched to the added column that now holds its sampled values.
 */
import type { Database } from "../../core/database_interface.ts";
import { OP_UPDATE, SqlText, type SqlValue, type TableChanges, type TableShape } from "../../wire/change.ts";
import { decodeFrame, encodeFrame } from "../../wire/message_codec.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import type { ColumnRename } from "../changelog/log_migration.ts";
import { SAMPLES } from "../catalog/internal_tables.ts";
import { fold, id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { TableReader } from "../catalog/table_reader.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";

const ROWS = 20;
/** Larger non-key values are sampled as NULL. They would enlarge the file, and the other columns are sufficient. */
const LARGEST_VALUE = 16 * 1024;

/**
 * Samples a table if its columns have changed or it now has more rows than the incomplete stored sample.
 * @returns true if the sample is complete.
 */
export function takeSample(db: Database, table: Table, encoding: TextEncoding): boolean {
  const before = readSample(db, table.name);
  const isSame = before !== undefined && before.columns.join("\n") === table.columns.join("\n");
  if (isSame && before.changes.length >= ROWS) return true;
  const [count] = db.prepare(`SELECT count(*) FROM (SELECT 1 FROM main.${id(table.name)} LIMIT ${ROWS})`).get()!;
  if (isSame && Number(count) <= before.changes.length) return false;
  const rows = new TableReader(db, table, encoding).next(ROWS);
  const shape: TableShape = {
    table: table.name,
    columns: table.columns,
    key: table.keyIndexes,
    fingerprint: table.fingerprint,
    affinities: [...table.affinities],
  };
  const frame = encodeFrame([{
    ...shape,
    changes: rows.map((row) => {
      const values = row.map((value, place) => table.keyIndexes.includes(place) || !isLarge(value) ? value : null);
      return { op: OP_UPDATE, seq: 0, stamp: 0n, values };
    }),
  }]);
  db.prepare(`INSERT OR REPLACE INTO ${SAMPLES} VALUES (?, ?)`).run(fold(table.name), frame);
  return rows.length >= ROWS;
}

function isLarge(value: SqlValue): boolean {
  const bytes = value instanceof SqlText ? value.bytes : value;
  return bytes instanceof Uint8Array && bytes.length > LARGEST_VALUE;
}

/** Returns the columns that a rebuild of the table renamed, as [old name, new name] pairs. */
export function renamedInRebuild(db: Database, table: Table, encoding: TextEncoding): ColumnRename[] {
  const sample = readSample(db, table.name);
  if (sample === undefined || sample.key.length !== table.key.length) return [];
  const missing = (columns: readonly string[], from: readonly string[]) => {
    const names = new Set(from.map(fold));
    return columns.filter((column) => !names.has(fold(column)));
  };
  const [gone, added] = [missing(sample.columns, table.columns), missing(table.columns, sample.columns)];
  if (gone.length === 0 || added.length === 0) return [];
  const rows = rowsNow(db, table, sample, added, encoding);
  const renamed: ColumnRename[] = [];
  for (const then of gone) {
    const place = sample.columns.indexOf(then);
    const found = added.filter((now, i) =>
      !renamed.some(([, taken]) => taken === now) && isMoved(rows.map(([before, after]) => [before[place]!, after[i]!]))
    );
    // The rename is ambiguous if several added columns hold the same values.
    if (found.length === 1) renamed.push([then, found[0]!]);
  }
  return renamed;
}

/**
 * Returns true if most non-NULL sampled values appear in the new column. At least two distinct values must match, so
 * that a constant column does not count.
 */
function isMoved(pairs: readonly (readonly [then: SqlValue, now: SqlValue])[]): boolean {
  const names = pairs.filter(([then]) => then !== null).map((pair) => pair.map((value) => canonicalKey([value], [])));
  const same = names.filter(([then, now]) => then === now);
  return new Set(same.map(([then]) => then)).size > 1 && 2 * same.length > names.length;
}

/** Pairs each sampled row that still exists with its current values in `columns`. */
function rowsNow(
  db: Database,
  table: Table,
  { changes, key }: TableChanges,
  columns: readonly string[],
  encoding: TextEncoding,
): (readonly [then: readonly SqlValue[], now: readonly SqlValue[]])[] {
  const exact = exactColumns(columns.map((column) => `t.${id(column)}`));
  return changes.flatMap(({ values }) => {
    const wanted = key.map((place) => values[place]!);
    const same = table.key.map((column, i) =>
      `t.${id(column)}${table.keyCollates[i]!} IS ${placeholder(wanted[i]!, encoding)}`
    );
    const row = db.prepare(`SELECT ${exact} FROM main.${id(table.name)} AS t WHERE ${same.join(" AND ")}`)
      .get(...wanted.map((value) => toDriver(value, encoding)));
    return row === undefined ? [] : [[values, readExact(row, 0, columns.length, encoding)] as const];
  });
}

function readSample(db: Database, table: string): TableChanges | undefined {
  const row = db.prepare(`SELECT rows FROM ${SAMPLES} WHERE table_name = ?`).get(fold(table));
  return row === undefined ? undefined : decodeFrame(row[0] as Uint8Array)[0];
}
