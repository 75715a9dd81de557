/**
 * Computes the expected contents of tables that migrate (I1), independently of Marmot's apply code. Tables and columns
 * are identified by their original names, so the name in a message does not matter. A column is compared only if a
 * change has written it, because otherwise each node gets its value from a migration or a default.
 */
import { DatabaseSync } from "node:sqlite";
import { parseLogName } from "../../../src/sqlite/changelog/triggers.ts";
import type { StoredMessage } from "./cluster_broker.ts";
import type { Entries, Entry, UncapturedChange } from "./entries.ts";
import type { NodeFile } from "./file.ts";
import type { StreamModel } from "./oracle.ts";
import { literalSql } from "./literals.ts";
import { isNonEmptyBlob } from "./merging.ts";
import type { Column, Migrations } from "./migrations.ts";
import { isSchemaLoaded } from "./operator.ts";
import { Violation } from "./violation.ts";

const DELETES = 3;
const BEFORE_IMAGE = "-1";
const WITHDRAWN = ["5", "6"];
const id = (name: string) => `"${name}"`;

/** Maps a key to a row, which maps original column names to literals. */
type Rows = Map<string, Map<string, string>>;

/** Resolves tables and columns to their names before any rename. A history never reuses a name. */
export class OriginalNames {
  private readonly tables = new Map<string, string>();
  private readonly columns = new Map<string, string>();

  constructor({ later }: Migrations) {
    for (const sql of later) {
      const [, table, column, newName] = /^ALTER TABLE "(.+)" RENAME (?:COLUMN "(.+)" )?TO "(.+)"$/.exec(sql) ?? [];
      if (column !== undefined) this.columns.set(newName!, this.column(column));
      else if (table !== undefined) this.tables.set(newName!, this.table(table));
    }
  }

  table(name: string): string {
    return this.tables.get(name) ?? name;
  }

  column(name: string): string {
    return this.columns.get(name) ?? name;
  }
}

/** Uses SQLite to compute how a column type converts a value. */
class TypeConverter {
  private readonly db = new DatabaseSync(":memory:");
  private readonly known = new Map<string, string>();

  /** Returns the literal of the value that a column of this type would store. */
  stored(literal: string, type: string): string {
    const name = `${type} ${literal}`;
    let stored = this.known.get(name);
    if (stored === undefined) {
      this.db.exec(`CREATE TABLE t(v ${type}); INSERT INTO t VALUES (${literal})`);
      stored = String(this.db.prepare(`SELECT ${literalSql("v")} AS v FROM t`).get()!.v);
      this.db.exec("DROP TABLE t");
      this.known.set(name, stored);
    }
    return stored;
  }
}

/** The reference model for one node's migrating tables. */
export class MigrationModel {
  private readonly names: OriginalNames;
  private readonly tables = new Map<string, Rows>();
  private readonly types = new TypeConverter();
  private at: (StoredMessage | undefined)[] = [];
  /** The schema version that Marmot is known to have loaded. */
  private loaded: { readonly reader: unknown; readonly schema: string } | undefined;
  /** Tables that gain a UNIQUE constraint. Their rows depend on migration order; see docs/internals/testing.md. */
  private readonly displacing: ReadonlySet<string>;

  constructor(
    private readonly migrations: Migrations,
    private readonly model: StreamModel,
    private readonly entries: Entries,
  ) {
    this.names = new OriginalNames(migrations);
    const tables = migrations.tables.flatMap((tables) => [...tables]);
    const unique = tables.filter(([, columns]) => [...columns.values()].some((column) => column.unique));
    this.displacing = new Set(unique.map(([name]) => this.names.table(name)));
  }

  /**
   * Compares the node's migrating tables with the model.
   * @param changes the number of migrations that the node has run
   * @returns false if nothing was compared because Marmot has not yet loaded the schema
   */
  check(file: NodeFile, at: readonly (StoredMessage | undefined)[], changes: number): boolean {
    const schema = `${file.rows("PRAGMA schema_version")}`;
    if (this.loaded?.reader !== file.reader || this.loaded.schema !== schema) {
      if (!isSchemaLoaded(file, this.migrations, changes)) return false;
      this.loaded = { reader: file.reader, schema };
    }
    this.advance(at);
    const parked = file.rows("SELECT DISTINCT table_name FROM __marmot__parked").map(([name]) => String(name));
    // A table with a capture gap cannot match until it is repaired from another node.
    const withGaps = file.rows("SELECT table_name FROM __marmot__gaps").map(([name]) => String(name));
    const behind = new Set([...parked, ...withGaps].map((name) => this.resolveFoldedName(name)));
    for (const [table, columns] of this.migrations.tables[changes]!) {
      const original = this.names.table(table);
      if (behind.has(original) || this.displacing.has(original) || !file.has(`__marmot__${table}_insert`)) continue;
      this.compare(file, table, columns);
    }
    return true;
  }

  /** Runs a write while a table has no triggers, and records the rows that it creates and deletes. */
  withoutTriggers(file: NodeFile, table: string, write: () => boolean): boolean {
    const rows = () => file.has(table) ? file.rows(`SELECT id FROM ${id(table)}`) : [];
    const keys = () => new Set(rows().map(([key]) => String(key)));
    const before = keys();
    const isCommitted = write();
    const after = keys();
    const original = this.names.table(table);
    for (const key of before.difference(after)) this.entries.recordUncaptured("deleted", original, key, this);
    for (const key of after.difference(before)) this.entries.recordUncaptured("made", original, key, this);
    return isCommitted;
  }

  private resolveFoldedName(folded: string): string {
    const names = this.migrations.tables.flatMap((tables) => [...tables.keys()]);
    return this.names.table(names.find((name) => name.toLowerCase() === folded.toLowerCase()) ?? folded);
  }

  private advance(at: readonly (StoredMessage | undefined)[]): void {
    const paths = at.map((target, shard) => this.way(target, this.at[shard]));
    if (paths.includes(undefined)) {
      this.tables.clear();
      this.at = [];
    }
    for (const [shard, target] of at.entries()) {
      for (const stored of paths.includes(undefined) ? this.way(target, undefined)! : paths[shard]!) {
        for (const entry of this.model.getOutcome(stored).entries) this.applyEntry(entry, this.tables);
      }
    }
    this.at = [...at];
  }

  /**
   * Returns the messages after `from` up to `to`, or undefined if `from` does not precede `to` because the file was
   * rolled back.
   */
  private way(to: StoredMessage | undefined, from: StoredMessage | undefined): StoredMessage[] | undefined {
    const messages: StoredMessage[] = [];
    let at = to;
    for (; at !== undefined && at !== from; at = at.previous) messages.push(at);
    return at === from ? messages.reverse() : undefined;
  }

  private applyEntry({ table, op, columns, values, patch, isWithdrawn }: Entry, tables: Map<string, Rows>): void {
    const name = parseLogName(table);
    if (name === undefined) return;
    const original = this.names.table(name);
    let rows = tables.get(original);
    if (rows === undefined) tables.set(original, rows = new Map());
    const key = values[columns.indexOf("id")]!;
    if (op === DELETES) {
      rows.delete(key);
      return;
    }
    if (isWithdrawn || patch !== undefined && !rows.has(key)) return;
    const row = rows.get(key) ?? new Map<string, string>();
    rows.set(key, row);
    for (const [index, column] of columns.entries()) {
      if (patch?.has(column) !== false) row.set(this.names.column(column), values[index]!);
    }
  }

  private compare(file: NodeFile, table: string, columns: ReadonlyMap<string, Column>): void {
    const expected = this.withPending(file, table);
    const select = ["id", ...columns.keys()].map((column) => literalSql(id(column))).join(", ");
    const actual = new Map(
      file.rows(`SELECT ${select} FROM ${id(table)}`).map((row) => {
        const [key, ...values] = row.map(String);
        return [key!, values] as const;
      }),
    );
    const isAgreed = (change: UncapturedChange, key: string) =>
      this.entries.isUncapturedOnSeveralNodes(change, this.names.table(table), key);
    for (const key of actual.keys()) {
      if (!expected.has(key) && !isAgreed("made", key)) throw createViolation(file, table, `extra row ${key}`);
    }
    for (const [key, row] of expected) {
      const values = actual.get(key);
      if (values === undefined) {
        if (isAgreed("deleted", key)) continue;
        throw createViolation(file, table, `missing row ${key}`);
      }
      for (const [index, [column, { type }]] of [...columns].entries()) {
        const written = row.get(this.names.column(column));
        if (written === undefined) continue;
        const value = this.types.stored(written, type);
        if (value === values[index]) continue;
        throw createViolation(file, table, `row ${key}: ${column} is ${values[index]}, not ${value}`);
      }
    }
  }

  /**
   * Returns the expected rows with the pending entries applied. A column that was added after an entry is not compared,
   * because it may hold either the backfilled value or a remote change.
   */
  private withPending(file: NodeFile, table: string): Rows {
    const log = `__marmot__${table}_change_log`;
    const columnsSql = `SELECT name FROM pragma_table_info('${log.replaceAll("'", "''")}') WHERE cid > 2`;
    const columns = file.rows(columnsSql).map(([name]) => String(name));
    const select = columns.map((column) => `, ${literalSql(id(column))}`).join("");
    const pending = file.rows(`SELECT op, CAST(stamp AS TEXT)${select} FROM ${id(log)} WHERE op <> 0 ORDER BY seq`);
    const names = columns.map((column) => column.slice("val_".length));
    const original = this.names.table(table);
    const rows: Rows = new Map([...this.tables.get(original) ?? []].map(([key, row]) => [key, new Map(row)]));
    for (const [index, entry] of pending.entries()) {
      const [op, stamp, ...values] = entry.map(String);
      if (op === BEFORE_IMAGE || WITHDRAWN.includes(op!)) continue;
      const [previousOp, , ...before] = pending[index - 1]?.map(String) ?? [];
      const changed = names.filter((_, column) => values[column] !== before[column]);
      const assigned = changed.length > 0 ? changed : names.filter((_, column) => isNonEmptyBlob(values[column]!));
      const patch = previousOp === BEFORE_IMAGE ? new Map(assigned.map((column) => [column, "="])) : undefined;
      this.applyEntry(
        { ...this.entries.get(stamp!), table: log, op: Number(op), columns: names, values, patch },
        new Map([[original, rows]]),
      );
      if (Number(op) === DELETES) continue;
      const originalColumns = new Set(this.entries.get(stamp!).columns.map((column) => this.names.column(column)));
      const row = rows.get(values[names.indexOf("id")]!);
      for (const column of names) {
        if (!originalColumns.has(this.names.column(column))) row?.delete(this.names.column(column));
      }
    }
    return rows;
  }
}

function createViolation(file: NodeFile, table: string, detail: string): Violation {
  return new Violation(`I1: ${table} in ${file.path} differs from the reference model: ${detail}`);
}
