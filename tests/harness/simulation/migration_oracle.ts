/**
 * Computes the expected contents of tables that migrate (I1), independently of Marmot's apply code. Tables and columns
 * are identified by their original names, so the name in a message does not matter. A column is compared only if a
 * change has written it, because otherwise each node gets its value from a migration or a default.
 */
import { DatabaseSync } from "node:sqlite";
import { parseLogName } from "../../../src/sqlite/changelog/triggers.ts";
import type { Stored } from "./cluster_broker.ts";
import type { Entries, Entry, Unseen } from "./entries.ts";
import type { NodeFile } from "./file.ts";
import type { StreamLaw } from "./oracle.ts";
import { literalOf } from "./literals.ts";
import type { Column, Migrations } from "./migrations.ts";
import { isTakenUp } from "./operator.ts";
import { Violation } from "./violation.ts";

const DELETES = 3;
const id = (name: string) => `"${name}"`;

/** Maps a key to a row, which maps original column names to literals. */
type Rows = Map<string, Map<string, string>>;

/** Resolves tables and columns to their names before any rename. A history never reuses a name. */
export class FirstNames {
  private readonly tables = new Map<string, string>();
  private readonly columns = new Map<string, string>();

  constructor({ later }: Migrations) {
    for (const sql of later) {
      const [, table, column, now] = /^ALTER TABLE "(.+)" RENAME (?:COLUMN "(.+)" )?TO "(.+)"$/.exec(sql) ?? [];
      if (column !== undefined) this.columns.set(now!, this.column(column));
      else if (table !== undefined) this.tables.set(now!, this.table(table));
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
class Types {
  private readonly db = new DatabaseSync(":memory:");
  private readonly known = new Map<string, string>();

  /** Returns the literal of the value that a column of this type would store. */
  stored(literal: string, type: string): string {
    const name = `${type} ${literal}`;
    let stored = this.known.get(name);
    if (stored === undefined) {
      this.db.exec(`CREATE TABLE t(v ${type}); INSERT INTO t VALUES (${literal})`);
      stored = String(this.db.prepare(`SELECT ${literalOf("v")} AS v FROM t`).get()!.v);
      this.db.exec("DROP TABLE t");
      this.known.set(name, stored);
    }
    return stored;
  }
}

/** The reference model for one node's migrating tables. */
export class ChangingLaw {
  private readonly names: FirstNames;
  private readonly tables = new Map<string, Rows>();
  private readonly types = new Types();
  private at: (Stored | undefined)[] = [];
  /** The schema version that Marmot is known to have loaded. */
  private takenUp: { readonly reader: unknown; readonly schema: string } | undefined;
  /** Tables that gain a UNIQUE constraint. Their rows depend on migration order; see docs/internals/testing.md. */
  private readonly displacing: ReadonlySet<string>;

  constructor(
    private readonly migrations: Migrations,
    private readonly law: StreamLaw,
    private readonly entries: Entries,
  ) {
    this.names = new FirstNames(migrations);
    const tables = migrations.tables.flatMap((tables) => [...tables]);
    const unique = tables.filter(([, columns]) => [...columns.values()].some((column) => column.unique));
    this.displacing = new Set(unique.map(([name]) => this.names.table(name)));
  }

  /**
   * Compares the node's migrating tables with the model.
   * @param changes the number of migrations that the node has run
   * @returns false if nothing was compared because Marmot has not yet loaded the schema
   */
  check(file: NodeFile, at: readonly (Stored | undefined)[], changes: number): boolean {
    const schema = `${file.rows("PRAGMA schema_version")}`;
    if (this.takenUp?.reader !== file.reader || this.takenUp.schema !== schema) {
      if (!isTakenUp(file, this.migrations, changes)) return false;
      this.takenUp = { reader: file.reader, schema };
    }
    this.advance(at);
    const parked = file.rows("SELECT DISTINCT table_name FROM __marmot__parked").map(([name]) => String(name));
    // A table with a capture gap cannot match until it is repaired from another node.
    const owed = file.rows("SELECT table_name FROM __marmot__gaps").map(([name]) => String(name));
    const behind = new Set([...parked, ...owed].map((name) => this.firstOfFolded(name)));
    for (const [table, columns] of this.migrations.tables[changes]!) {
      const first = this.names.table(table);
      if (behind.has(first) || this.displacing.has(first) || !file.has(`__marmot__${table}_insert`)) continue;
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
    const first = this.names.table(table);
    for (const key of before.difference(after)) this.entries.happenedUnseen("deleted", first, key, this);
    for (const key of after.difference(before)) this.entries.happenedUnseen("made", first, key, this);
    return isCommitted;
  }

  private firstOfFolded(folded: string): string {
    const names = this.migrations.tables.flatMap((tables) => [...tables.keys()]);
    return this.names.table(names.find((name) => name.toLowerCase() === folded.toLowerCase()) ?? folded);
  }

  private advance(at: readonly (Stored | undefined)[]): void {
    const ways = at.map((target, shard) => this.way(target, this.at[shard]));
    if (ways.includes(undefined)) {
      this.tables.clear();
      this.at = [];
    }
    for (const [shard, target] of at.entries()) {
      for (const stored of ways.includes(undefined) ? this.way(target, undefined)! : ways[shard]!) {
        for (const entry of this.law.of(stored).entries) this.lay(entry, this.tables);
      }
    }
    this.at = [...at];
  }

  /**
   * Returns the messages after `from` up to `to`, or undefined if `from` does not precede `to` because the file was
   * rolled back.
   */
  private way(to: Stored | undefined, from: Stored | undefined): Stored[] | undefined {
    const way: Stored[] = [];
    let at = to;
    for (; at !== undefined && at !== from; at = at.before) way.push(at);
    return at === from ? way.reverse() : undefined;
  }

  private lay({ table, op, columns, values }: Entry, tables: Map<string, Rows>): void {
    const name = parseLogName(table);
    if (name === undefined) return;
    const first = this.names.table(name);
    let rows = tables.get(first);
    if (rows === undefined) tables.set(first, rows = new Map());
    const key = values[columns.indexOf("id")]!;
    if (op === DELETES) {
      rows.delete(key);
      return;
    }
    const row = rows.get(key) ?? new Map<string, string>();
    rows.set(key, row);
    columns.forEach((column, place) => row.set(this.names.column(column), values[place]!));
  }

  private compare(file: NodeFile, table: string, columns: ReadonlyMap<string, Column>): void {
    const wanted = this.withPending(file, table);
    const select = ["id", ...columns.keys()].map((column) => literalOf(id(column))).join(", ");
    const found = new Map(
      file.rows(`SELECT ${select} FROM ${id(table)}`).map((row) => {
        const [key, ...values] = row.map(String);
        return [key!, values] as const;
      }),
    );
    const isAgreed = (change: Unseen, key: string) => this.entries.isAgreedUnseen(change, this.names.table(table), key);
    for (const key of found.keys()) {
      if (!wanted.has(key) && !isAgreed("made", key)) throw wrong(file, table, `extra row ${key}`);
    }
    for (const [key, row] of wanted) {
      const values = found.get(key);
      if (values === undefined) {
        if (isAgreed("deleted", key)) continue;
        throw wrong(file, table, `missing row ${key}`);
      }
      for (const [place, [column, { type }]] of [...columns].entries()) {
        const said = row.get(this.names.column(column));
        if (said === undefined) continue;
        const value = this.types.stored(said, type);
        if (value === values[place]) continue;
        throw wrong(file, table, `row ${key}: ${column} is ${values[place]}, not ${value}`);
      }
    }
  }

  /**
   * Returns the expected rows with the pending entries applied. A column that was added after an entry is not compared,
   * because it may hold either the backfilled value or a remote change.
   */
  private withPending(file: NodeFile, table: string): Rows {
    const log = `__marmot__${table}_change_log`;
    const ofLog = `SELECT name FROM pragma_table_info('${log.replaceAll("'", "''")}') WHERE cid > 2`;
    const columns = file.rows(ofLog).map(([name]) => String(name));
    const select = columns.map((column) => `, ${literalOf(id(column))}`).join("");
    const pending = file.rows(`SELECT op, CAST(stamp AS TEXT)${select} FROM ${id(log)} WHERE op > 0 ORDER BY seq`);
    const names = columns.map((column) => column.slice("val_".length));
    const first = this.names.table(table);
    const rows: Rows = new Map([...this.tables.get(first) ?? []].map(([key, row]) => [key, new Map(row)]));
    for (const entry of pending) {
      const [op, stamp, ...values] = entry.map(String);
      this.lay(
        { ...this.entries.of(stamp!), table: log, op: Number(op), columns: names, values },
        new Map([[first, rows]]),
      );
      if (Number(op) === DELETES) continue;
      const made = new Set(this.entries.of(stamp!).columns.map((column) => this.names.column(column)));
      const row = rows.get(values[names.indexOf("id")]!)!;
      for (const column of names) if (!made.has(this.names.column(column))) row.delete(this.names.column(column));
    }
    return rows;
  }
}

function wrong(file: NodeFile, table: string, what: string): Violation {
  return new Violation(`I1: ${table} in ${file.path} differs from the reference model: ${what}`);
}
