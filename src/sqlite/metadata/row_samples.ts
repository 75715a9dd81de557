/**
 * Stores sample rows of each table to detect columns that a table rebuild renamed. A rebuild leaves no record of
 * renames, so a removed column is matched to the added column that now holds its sampled values.
 */
import type { Database } from "../../core/database_interface.ts";
import {
  isIdenticalValue,
  OP_UPDATE,
  SqlText,
  type SqlValue,
  type TableChanges,
  type TableShape,
} from "../../wire/change.ts";
import { decodeFrame, encodeFrame } from "../../wire/frame_codec.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import type { Rename } from "../catalog/renames.ts";
import { SAMPLES_TABLE } from "../catalog/internal_tables.ts";
import { fold, id } from "../driver/quote.ts";
import type { Table } from "../catalog/introspect.ts";
import { TableReader } from "../catalog/table_reader.ts";
import { exactColumns, placeholder, readExact, type TextEncoding, toDriver } from "../driver/values.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";

type ValuePair = readonly [then: SqlValue, now: SqlValue];

const SAMPLE_ROWS = 20;
/** Larger non-key values are sampled as NULL. They would enlarge the file, and the other columns are sufficient. */
const MAX_SAMPLED_VALUE_BYTES = 16 * 1024;

/**
 * Samples a table if its columns have changed or it now has more rows than the incomplete stored sample.
 * @returns true if the sample is complete.
 */
export function updateSample(db: Database, table: Table, encoding: TextEncoding): boolean {
  const before = readSample(db, table.name);
  const hasSameColumns = before !== undefined && before.columns.join("\n") === table.columns.join("\n");
  if (hasSameColumns && before.changes.length >= SAMPLE_ROWS) return true;
  const [count] = db.prepare(`SELECT count(*) FROM (SELECT 1 FROM main.${id(table.name)} LIMIT ${SAMPLE_ROWS})`).get()!;
  if (hasSameColumns && Number(count) <= before.changes.length) return false;
  const rows = readSampleRows(db, table, encoding);
  const shape: TableShape = {
    table: table.name,
    columns: table.columns,
    key: listSampledKey(table),
    fingerprint: table.fingerprint,
    affinities: [...table.affinities],
  };
  const frame = encodeFrame([{
    ...shape,
    changes: rows.map((row) => {
      const values = row.map((value, index) => table.keyIndexes.includes(index) || !isLarge(value) ? value : null);
      return { op: OP_UPDATE, seq: 0, stamp: 0n, values };
    }),
  }]);
  db.prepare(`INSERT OR REPLACE INTO ${SAMPLES_TABLE} VALUES (?, ?)`).run(fold(table.name), frame);
  return rows.length >= SAMPLE_ROWS;
}

/** A counted table is read copy by copy, because counting would scan it. */
function readSampleRows(db: Database, table: Table, encoding: TextEncoding): SqlValue[][] {
  const stored = { ...table, columns: listStoredColumns(table) };
  // A value may not fit into memory. UTF-16 can take twice the bytes that `isLarge` counts.
  const rows = new TableReader(db, stored, encoding, undefined, 2 * MAX_SAMPLED_VALUE_BYTES).next(SAMPLE_ROWS);
  return isCounted(table) ? rows.map((row) => [1n, ...row.map((value) => isLarge(value) ? null : value)]) : rows;
}

/** Returns the key in an order that renames do not change. */
function listSampledKey(table: Table): readonly number[] {
  return isCounted(table) ? table.keyIndexes.toSorted((a, b) => a - b) : table.keyIndexes;
}

function isLarge(value: SqlValue): boolean {
  const bytes = value instanceof SqlText ? value.bytes : value;
  return bytes instanceof Uint8Array && bytes.length > MAX_SAMPLED_VALUE_BYTES;
}

/** Returns the columns that a rebuild of the table renamed, as [old name, new name] pairs. */
export function detectRenamedColumns(db: Database, table: Table, encoding: TextEncoding): Rename[] {
  const sample = readSample(db, table.name);
  if (sample === undefined || sample.key.length !== table.key.length || isCounted(sample) !== isCounted(table)) {
    return [];
  }
  const missing = (columns: readonly string[], from: readonly string[]) => {
    const names = new Set(from.map(fold));
    return columns.filter((column) => !names.has(fold(column)));
  };
  const [removed, added] = [missing(sample.columns, table.columns), missing(table.columns, sample.columns)];
  if (removed.length === 0 || added.length === 0) return [];
  const rows = readCurrentRows(db, table, sample, added, encoding);
  const renamed: Rename[] = [];
  const isFree = (name: string) => !renamed.some((names) => names.includes(name));
  const pairValues = (oldName: string, newName: string): ValuePair[] =>
    rows.map(([before, after]) => [before[sample.columns.indexOf(oldName)]!, after[added.indexOf(newName)]!]);
  for (const oldName of removed) {
    const found = added.filter((newName) => isFree(newName) && valuesMatch(pairValues(oldName, newName)));
    // The rename is ambiguous if several added columns hold the same values.
    if (found.length === 1) renamed.push([oldName, found[0]!]);
  }
  // Samples are not refreshed, so most values may have been edited. A column in the same place needs less evidence.
  for (const oldName of removed.filter(isFree)) {
    const newName = added.filter(isFree).find((name) => name === table.columns[sample.columns.indexOf(oldName)]);
    if (newName !== undefined && keepsUniqueText(pairValues(oldName, newName))) renamed.push([oldName, newName]);
  }
  return renamed;
}

/** Returns true if one of several rows has kept a text that no other has. Numbers and defaults can be equal by chance. */
function keepsUniqueText(pairs: readonly ValuePair[]): boolean {
  const countRows = (text: SqlText) => pairs.filter((pair) => pair.some((one) => isIdenticalValue(one, text))).length;
  return pairs.length > 1 &&
    pairs.some(([then, now]) => then instanceof SqlText && isIdenticalValue(then, now) && countRows(then) === 1);
}

/**
 * Returns true if most non-NULL sampled values appear in the new column. At least two distinct values must match, so
 * that a constant column does not count.
 */
function valuesMatch(pairs: readonly ValuePair[]): boolean {
  const canonicalPairs = pairs.filter(([oldValue]) => oldValue !== null).map((pair) =>
    pair.map((value) => canonicalKey([value], []))
  );
  const matches = canonicalPairs.filter(([oldValue, newValue]) => oldValue === newValue);
  return new Set(matches.map(([oldValue]) => oldValue)).size > 1 && 2 * matches.length > canonicalPairs.length;
}

/** Pairs each sampled row that still exists with its current values in `columns`. */
function readCurrentRows(
  db: Database,
  table: Table,
  { changes, key }: TableChanges,
  columns: readonly string[],
  encoding: TextEncoding,
): (readonly [then: readonly SqlValue[], now: readonly SqlValue[]])[] {
  const exact = exactColumns(columns.map((column) => `t.${id(column)}`));
  return changes.flatMap(({ values }) => {
    const keyValues = key.map((index) => values[index]!);
    const conditions = listSampledKey(table).map((column, i) =>
      `t.${id(table.columns[column]!)}${table.keyCollates[i]!} IS ${placeholder(keyValues[i]!, encoding)}`
    );
    const row = db.prepare(`SELECT ${exact} FROM main.${id(table.name)} AS t WHERE ${conditions.join(" AND ")}`)
      .get(...keyValues.map((value) => toDriver(value, encoding)));
    return row === undefined ? [] : [[values, readExact(row, 0, columns.length, encoding)] as const];
  });
}

function readSample(db: Database, table: string): TableChanges | undefined {
  const row = db.prepare(`SELECT rows FROM ${SAMPLES_TABLE} WHERE table_name = ?`).get(fold(table));
  return row === undefined ? undefined : decodeFrame(row[0] as Uint8Array)[0];
}
