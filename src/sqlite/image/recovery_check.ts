/**
 * Checks, before a step of recovery commits, that every pending write was kept, moved or logged. It compares the database
 * before and after the step, and uses none of the step's rules. See docs/internals/recovery_checks.md.
 */
import type { Database } from "../../core/database_interface.ts";
import { isMirror } from "../../core/table_filter.ts";
import {
  copyValue,
  estimateBytes,
  isIdenticalValue,
  type Key,
  OP_DELETE,
  OP_INSERT,
  SqlText,
  type SqlValue,
  toDisplayValue,
  type Values,
} from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { computeRowDigest } from "../../wire/row_digest.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import type { Table } from "../catalog/introspect.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import { fold, id } from "../driver/quote.ts";
import type { TextEncoding } from "../driver/values.ts";
import type { Conflict } from "../metadata/conflicts.ts";
import type { ClassifiedEntry, LogShape } from "../changelog/change_log.ts";
import { EntryReader, type StoredEntry } from "../changelog/entry_reader.ts";
import { logName, valueColumn } from "../changelog/triggers.ts";
import { OP_BEFORE_IMAGE, OP_WITHDRAWN } from "../changelog/update_classifier.ts";

/** Only the end of a longer change log is checked, which bounds the memory and the time under the write lock. */
const MAX_LOG_ROWS = 100_000;
const CHUNK_ROWS = 100;
const MAX_COPIED_BYTES = 64;
/** SQLite converts a real number to text with 15 digits. */
const CONVERSION_ERROR = 1e-13;
const FAILED_CHECK_CODE = "MARMOT_FAILED_CHECK";

/** Where a table's rows must be after the step. */
export interface Destination {
  /** The name under which the step logs the table's conflicts. */
  readonly name: string;
  /** Undefined if the table was dropped. */
  readonly table: Table | undefined;
  /** The new name of each former column. */
  readonly columns: readonly string[];
  /** Returns the value that a column must have instead, because it is an ID that has moved or a reference to one. */
  readonly findMovedId?: (column: string, value: SqlValue) => SqlValue | undefined;
}

/** Returns undefined for a table whose rows no longer have the same key columns. */
export type Locate = (table: Table) => Destination | undefined;

/** A value that the application has written. A digest stands for a large one. */
type Written = { readonly value: SqlValue } | { readonly isText: boolean; readonly digest: bigint };

interface PendingRow {
  readonly key: Key;
  /** By column, without the key. Undefined if the row was deleted. */
  written: Map<number, Written> | undefined;
  /** True if an entry has replaced the whole row, which must then remain even if none of its values is known. */
  isWhole: boolean;
  /** True if the step has removed the row, so that only a new insert in the change log keeps it. */
  needsInsert?: boolean;
}

interface LoggedRow {
  readonly key: Key;
  readonly columns: readonly string[];
  readonly values: Values;
}

/** Fails a step, whose transaction then rolls back. The error has a code, because its class would not cross threads. */
export function failCheck(step: string, consequence: string): never {
  throw Object.assign(new Error(`${step} would ${consequence}`), { code: FAILED_CHECK_CODE });
}

export function isFailedCheck(error: unknown): error is Error {
  return error instanceof Error && "code" in error && error.code === FAILED_CHECK_CODE;
}

/** Use one instance within one write transaction. */
export class RecoveryCheck {
  private readonly pending = new Map<Table, readonly PendingRow[]>();
  /** The rows in the step's conflict records, by folded table name. */
  private readonly logged = new Map<string, LoggedRow[]>();

  /** @param step names the step in an error, as in "a resync" */
  constructor(private readonly db: Database, private readonly encoding: TextEncoding, private readonly step: string) {}

  /**
   * Remembers what a table's pending entries have written, as far as the table still shows it. Call it before the step.
   * @param shape exempts the values that are combined with other nodes' values, or that an entry has not logged
   * @param entries all entries of some rows, oldest first. By default, the change log is read
   */
  remember(table: Table, shape?: LogShape, entries: Iterable<ClassifiedEntry> = this.readLog(table)): void {
    // These rows cannot be looked up by a key, or are derived from another table.
    if (isCounted(table) || isMirror(table.name)) return;
    const rows = new Map<string, PendingRow>();
    for (const entry of entries) {
      const key = readKey(table, entry.values);
      if (entry.op >= OP_WITHDRAWN || key.includes(null)) continue;
      const name = canonicalKey(key, table.collations);
      if (!rows.has(name)) rows.set(name, { key, written: undefined, isWhole: false });
      addEntry(rows.get(name)!, entry, table, shape);
    }
    if (rows.size === 0) return;
    const finder = new RowFinder(this.db, table, this.encoding);
    const visible = rows.values().flatMap((row) => {
      const found = finder.read(row.key);
      // An entry from before this node's own rebuild can have the key in another type.
      return keepVisibleWrites(row, found) ? [{ ...row, key: found ? readKey(table, found) : row.key }] : [];
    });
    this.pending.set(table, [...visible]);
  }

  /**
   * Call it if the step has replaced tables, before it writes the pending rows again. Those that are missing now must
   * return as inserts, because an update would overwrite another node's row with that ID instead of being renumbered.
   */
  noteReplaced(locate: Locate): void {
    for (const [, rows, { table }] of this.listComparable(locate)) {
      if (table === undefined) continue;
      const finder = new RowFinder(this.db, table, this.encoding);
      for (const row of rows) row.needsInsert = row.written !== undefined && finder.read(row.key) === undefined;
    }
  }

  noteLogged({ table, winner, loser }: Conflict): void {
    const rows = this.logged.get(fold(table)) ?? [];
    this.logged.set(fold(table), rows);
    for (const { columns, key, changes } of [winner, loser].filter((side) => side !== undefined)) {
      for (const { values } of changes) rows.push({ key: key.map((index) => values[index]!), columns, values });
    }
  }

  /**
   * Call it after the step.
   * @throws the error of `failCheck`
   */
  verify(locate: Locate = stayInPlace): void {
    for (const [table, rows, destination] of this.listComparable(locate)) {
      const lost = this.countLost(table, rows, destination);
      if (lost > 0) failCheck(this.step, `lose the pending changes to ${lost} of the rows in ${table.name}`);
    }
  }

  /**
   * Leaves out the tables in which two pending rows can become one, so that a key no longer identifies a row: those whose
   * keys are compared in another way, and those that share their destination.
   */
  private listComparable(locate: Locate): [Table, readonly PendingRow[], Destination][] {
    const located = [...this.pending].map(([former, rows]) => ({ former, rows, destination: locate(former) }));
    const sources = Map.groupBy(located, ({ destination }) => destination?.table);
    return located.flatMap(({ former, rows, destination }) => {
      if (destination === undefined) return [];
      const { table } = destination;
      const isComparable = table === undefined ||
        (describeKey(table) === describeKey(former) && sources.get(table)!.length === 1);
      return isComparable ? [[former, rows, destination]] : [];
    });
  }

  private countLost(former: Table, rows: readonly PendingRow[], destination: Destination): number {
    const { name, table, columns, findMovedId } = destination;
    const finder = table && new RowFinder(this.db, table, this.encoding);
    const nameKey = (key: Key) => canonicalKey(key, former.collations);
    // A record has the names from either before or after the step.
    const records = [...new Set([name, former.name].map(fold))].flatMap((one) => this.logged.get(one) ?? []);
    const logged = Map.groupBy(records, ({ key }) => nameKey(key));
    const inserted = new Set(rows.some(({ needsInsert }) => needsInsert) ? this.readInserts(table!).map(nameKey) : []);
    const move = (column: number, value: SqlValue) => findMovedId?.(former.columns[column]!, value) ?? value;
    const indexes = columns.map((column) => findColumn(table?.columns ?? [], column));

    const isAccountedFor = ({ key: formerKey, written, needsInsert }: PendingRow) => {
      const key = formerKey.map((value, i) => move(former.keyIndexes[i]!, value));
      const [found, records = []] = [finder?.read(key), logged.get(nameKey(key))];
      if (written === undefined) {
        return found === undefined || records.length > 0 || logged.has(nameKey(readKey(table!, found)));
      }
      if (found === undefined ? records.length === 0 : needsInsert && !inserted.has(nameKey(key))) return false;
      return written.entries().every(([column, one]) => {
        const expected = "value" in one ? { value: move(column, one.value) } : one;
        const isIn = (values: Values, index: number) => isSameOrConverted(expected, values[index] ?? null);
        const isLogged = (name: string) => records.some((row) => isIn(row.values, findColumn(row.columns, name)));
        return (found && isIn(found, indexes[column]!)) || [columns[column]!, former.columns[column]!].some(isLogged);
      });
    };
    return rows.filter((row) => !isAccountedFor(row)).length;
  }

  private readInserts(table: Table): IteratorObject<Key> {
    return this.readLog(table, Infinity).filter(({ op }) => op === OP_INSERT).map(({ values }) =>
      readKey(table, values)
    );
  }

  private *readLog({ name, columns }: Table, maxRows = MAX_LOG_ROWS): Generator<ClassifiedEntry> {
    const log = `main.${id(logName(name))}`;
    const end = Number(this.db.prepare(`SELECT ifnull(max(seq), 0) FROM ${log}`).get()![0]);
    const reader = new EntryReader(
      this.db,
      log,
      columns.map((column) => `l.${id(valueColumn(column))}`),
      this.encoding,
    );
    const start = Math.max(0, end - maxRows);
    let previous: StoredEntry | undefined;
    // The row at `start` serves only as a before-image.
    for (let position = start - 1; position < end;) {
      const chunk = reader.read(position, end, CHUNK_ROWS);
      for (const entry of chunk) {
        const before = previous?.op === OP_BEFORE_IMAGE && previous.seq === entry.seq - 1 ? previous.values : undefined;
        if (entry.op !== OP_BEFORE_IMAGE && entry.seq > start) yield { ...entry, before };
        previous = entry;
      }
      position = chunk.length < CHUNK_ROWS ? end : chunk.at(-1)!.seq;
    }
  }
}

export function stayInPlace(table: Table): Destination {
  return { name: table.name, table, columns: table.columns };
}

function readKey({ keyIndexes }: Table, values: Values): Key {
  return keyIndexes.map((index) => copyValue(values[index]!));
}

function describeKey({ keyIndexes, affinities, collations }: Table): string {
  return keyIndexes.map((column, i) => `${affinities[column]} ${fold(collations[i]!)}`).join();
}

function findColumn(columns: readonly string[], name: string): number {
  return columns.findIndex((column) => fold(column) === fold(name));
}

function addEntry(row: PendingRow, { seq, op, before, values }: ClassifiedEntry, table: Table, shape?: LogShape): void {
  if (op === OP_DELETE) return void (row.written = undefined);
  row.isWhole ||= before === undefined;
  row.written ??= new Map();
  // Under column merge, an update without a before-image may only repeat values that the application has not written.
  if (op !== OP_INSERT && before === undefined && shape?.merge !== undefined) return;
  for (const [column, value] of values.entries()) {
    const isUnchanged = table.keyIndexes.includes(column) || (before && isIdenticalValue(before[column]!, value));
    const isCombined = shape?.merge?.max.includes(fold(table.columns[column]!));
    const isUnlogged = seq <= (shape?.backfilledThrough.get(column) ?? 0);
    if (!isUnchanged && !isCombined && !isUnlogged) row.written.set(column, describeValue(value));
  }
}

/** Forgets the values that were replaced before the step. Returns false if nothing is left that the step could lose. */
function keepVisibleWrites({ written, isWhole }: PendingRow, found: Values | undefined): boolean {
  if (written === undefined || found === undefined) return written === undefined && found === undefined;
  for (const [column, one] of written) if (!isSame(one, found[column]!)) written.delete(column);
  return isWhole || written.size > 0;
}

function describeValue(value: SqlValue): Written {
  if (estimateBytes([value]) <= MAX_COPIED_BYTES) return { value: copyValue(value) };
  return { isText: value instanceof SqlText, digest: computeRowDigest([value]) };
}

function isSame(written: Written, value: SqlValue): boolean {
  return "value" in written ? isIdenticalValue(written.value, value) : written.digest === computeRowDigest([value]);
}

/** A column's new type converts between numbers and text. */
function isSameOrConverted(written: Written, value: SqlValue): boolean {
  if (isSame(written, value)) return true;
  if (!("value" in written)) return written.isText && (typeof value === "number" || typeof value === "bigint");
  if (typeof written.value === typeof value) return false;
  const [before, after] = [toNumber(written.value), toNumber(value)];
  return before === after || Math.abs(before - after) / Math.abs(before) < CONVERSION_ERROR;
}

function toNumber(value: SqlValue): number {
  if (value instanceof SqlText) return parseFloat(String(toDisplayValue(value)).replace("Inf", "Infinity"));
  return value === null || value instanceof Uint8Array ? NaN : Number(value);
}
