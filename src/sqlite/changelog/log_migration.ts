/** Keeps change logs, and the entries in them, in step with their tables while the schema changes. */
import { OP_DELETE, OP_INSERT, OP_UPDATE } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import { sqliteProblem } from "../driver/connection.ts";
import { fold, id, knownCollate } from "../driver/quote.ts";
import { constraintName, PREFIX, type Table } from "../catalog/introspect.ts";
import { GONE, logName, valueColumn } from "./triggers.ts";

/** [column then, column now] */
export type ColumnRename = readonly [then: string, now: string];

/** Names that no log and no column of one has */
const MOVING = `${PREFIX}moving_`;
const COPY = "marmot_log_copy";

/** A key's column of a row `t`, which compares as the key does. */
function keyTerm({ key, collations }: Table, column: string): string {
  return `t.${id(column)}${knownCollate(collations[key.indexOf(column)] ?? "BINARY")}`;
}

/**
 * Which columns were dropped and added again? ALTER TABLE adds a column behind all others, so one that has another place
 * among those that were there is no longer the same.
 * @param had in the order of then, with the names of now
 */
export function renewedColumns(had: readonly string[], columns: readonly string[]): string[] {
  const places = had.map(fold);
  let last = -1;
  return columns.filter((column) => {
    const place = places.lastIndexOf(fold(column));
    if (place > last) last = place;
    else if (place >= 0) return true;
    return false;
  });
}

export class LogUpkeep {
  constructor(private readonly db: Database) {}

  has(table: string): boolean {
    const sql = "SELECT 1 FROM main.sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE";
    return this.db.prepare(sql).get(logName(table)) !== undefined;
  }

  isEmpty(table: string): boolean {
    return this.db.prepare(`SELECT 1 FROM ${id(logName(table))} WHERE op > 0 LIMIT 1`).get() === undefined;
  }

  /** The newest number that was given; 0 when there was none. */
  highest(table: string): number {
    return Number(this.db.prepare(`SELECT max(seq) FROM ${id(logName(table))}`).get()![0] ?? 0);
  }

  drop(table: string): void {
    this.db.exec(`DROP TABLE ${id(logName(table))}`);
  }

  /** Gives logs other names, all at once: tables may have taken each other's. */
  rename(tables: readonly ColumnRename[]): void {
    tables.forEach(([then], i) => this.renameTo(logName(then), `${MOVING}${i}`));
    tables.forEach(([, now], i) => this.renameTo(`${MOVING}${i}`, logName(now)));
  }

  /** As `rename`, for the columns of one log. */
  renameColumns(table: string, columns: readonly ColumnRename[]): void {
    columns.forEach(([then], i) => this.renameColumn(table, valueColumn(then), `${MOVING}${i}`));
    columns.forEach(([, now], i) => this.renameColumn(table, `${MOVING}${i}`, valueColumn(now)));
  }

  /**
   * Brings a log's columns to those of a table; entries get a new column's value from the row itself.
   * @param keyThen the key as the entries have it
   * @param of the table whose log it is
   * @returns the columns that are new
   */
  fitColumns(table: Table, keyThen: readonly string[], of: string = table.name): string[] {
    const log = id(logName(of));
    const have = this.columns(of);
    const present = new Set(have.map(fold));
    const wanted = new Set(table.columns.map((column) => fold(valueColumn(column))));
    const places = table.columns.map((_, place) => place).filter((place) =>
      !present.has(fold(valueColumn(table.columns[place]!)))
    );
    for (const place of places) {
      this.db.exec(`ALTER TABLE ${log} ADD COLUMN ${id(valueColumn(table.columns[place]!))}`);
    }
    const columns = new Set(table.columns.map(fold));
    const known = keyThen.length > 0 && keyThen.every((column) => columns.has(fold(column)));
    const key = known ? keyThen : table.key;
    const same = key.map((column) => `${keyTerm(table, column)} IS ${log}.${id(valueColumn(column))}`).join(" AND ");
    const rows = `FROM main.${id(table.name)} AS t WHERE ${same} LIMIT 1`;
    const values = places.map((place) => {
      const column = table.columns[place]!;
      const ofRow = `(SELECT t.${id(column)} ${rows})`;
      return `${id(valueColumn(column))} = CASE WHEN EXISTS (SELECT 1 ${rows}) THEN ${ofRow} ELSE (${
        table.defaults[place]
      }) END`;
    });
    if (values.length > 0) {
      this.db.exec(`UPDATE ${log} SET ${values.join(", ")} WHERE op IN (${OP_INSERT}, ${OP_UPDATE})`);
    }
    for (const column of have) {
      if (column.startsWith("val_") && !wanted.has(fold(column))) this.dropColumn(of, column);
    }
    return places.map((place) => table.columns[place]!);
  }

  /** Those of a table's columns that an entry after `since` was made without: see GONE. */
  columnsGone(table: string, columns: readonly string[], since: number): string[] {
    if (this.isEmpty(table)) return [];
    const logged = new Set(this.columns(table).map(fold));
    const held = columns.filter((column) => logged.has(fold(valueColumn(column))));
    const isGone = held.map((column) => `max(${id(valueColumn(column))} IS ${GONE})`).join(", ");
    const found = this.db.prepare(`SELECT ${isGone} FROM ${id(logName(table))} WHERE seq > ${since}`).get()!;
    return held.filter((_, place) => Number(found[place]) === 1);
  }

  dropColumns(table: string, columns: readonly string[]): void {
    for (const column of columns) this.dropColumn(table, valueColumn(column));
  }

  /** Entries that can't tell their row, since their table has another key now. @returns how many there were */
  dropKeyless(table: Table, added: readonly string[]): number {
    const missing = table.key.filter((column) => added.includes(column));
    if (missing.length === 0) return 0;
    const isNull = missing.map((column) => `${id(valueColumn(column))} IS NULL`).join(" OR ");
    return this.db.prepare(`DELETE FROM ${id(logName(table.name))} WHERE op > 0 AND (${isNull})`).run();
  }

  /** What was logged under another name, after `since`, goes on in this table's log; the other log is dropped. */
  takeOver(table: Table, from: string, since: number): void {
    this.dropColumns(from, this.columnsGone(from, table.columns, since));
    this.fitColumns(table, table.key, from);
    const names = table.columns.map((column) => id(valueColumn(column))).join(", ");
    this.db.exec(
      `INSERT INTO ${id(logName(table.name))}(op, stamp, ${names}) SELECT op, stamp, ${names} FROM ${
        id(logName(from))
      } WHERE op > 0 AND seq > ${since} ORDER BY seq`,
    );
    this.drop(from);
  }

  /**
   * A trigger that was newer than ours wrote to rows before we saw them, so entries after `since` may hold old images, in
   * the wrong order. What they are about is logged again from the rows themselves; not where the last entry says what its
   * row is: it may be published already, and would be newer than it should be if it were so again. Where UNIQUE values
   * displace rows, an old image in front of it may have displaced one at a replica: there all of them count, and the rows
   * that hold such a value now.
   */
  refresh(table: Table, since: number): void {
    const log = id(logName(table.name));
    const keys = table.key.map((column) => id(valueColumn(column)));
    const images = table.columns.map((column) => `${id(valueColumn(column))} AS ${id(column)}`).join(", ");
    const entries = table.uniques.length > 0 ? `op > 0 AND seq > ${since}` : this.untrueSql(table, since);
    this.db.exec(`CREATE TEMP TABLE marmot_refresh AS SELECT ${images} FROM ${log} AS e WHERE ${entries}`);
    const same = table.key.map((key) => `${keyTerm(table, key)} IS r.${id(key)}`).join(" AND ");
    const keyNames = table.key.map((key) => `r.${id(key)}`).join(", ");
    this.db.exec(
      `INSERT INTO ${log}(op, ${
        keys.join(", ")
      }) SELECT DISTINCT ${OP_DELETE}, ${keyNames} FROM temp.marmot_refresh AS r ` +
        `WHERE NOT EXISTS (SELECT 1 FROM main.${id(table.name)} AS t WHERE ${same})`,
    );
    const row = (names: readonly string[]) => names.length === 1 ? names[0] : `(${names.join(", ")})`;
    const keyRow = row(table.key.map((key) => keyTerm(table, key)));
    // an entry has no generated columns, and what an expression calls may be known to the application only
    const stored = new Set(table.columns.map(id));
    const plain = table.uniques.filter(({ terms }) => terms.every(({ sql }) => stored.has(sql)));
    const touched = plain.map(({ terms }) => {
      const sql = row(terms.map((term) => `${term.sql}${knownCollate(term.collation)}`));
      return `${sql} IN (SELECT ${terms.map((term) => term.sql).join(", ")} FROM temp.marmot_refresh)`;
    });
    const direct = table.nullableKey
      ? `EXISTS (SELECT 1 FROM temp.marmot_refresh AS r WHERE ${same})`
      : `${keyRow} IN (SELECT ${table.key.map((key) => id(key)).join(", ")} FROM temp.marmot_refresh)`;
    this.logRows(table, `AS t WHERE ${[direct, ...touched].join(" OR ")}`);
    this.db.exec("DROP TABLE temp.marmot_refresh");
  }

  /**
   * Logs rows again that have a pending entry and were written while the table had no triggers. Otherwise the stale entry
   * would overwrite the row when it is read back. An emptied table is skipped, because it must not delete rows elsewhere.
   */
  refreshAfterGap(table: Table): void {
    if (this.isEmpty(table.name)) return;
    if (this.db.prepare(`SELECT 1 FROM main.${id(table.name)} LIMIT 1`).get() !== undefined) this.refresh(table, 0);
  }

  /**
   * Entries that are older than a UNIQUE constraint are published with it, and displace by it: the rows that they would take
   * away elsewhere, though they have stood beside them here, are logged again. Expressions, and a condition of a partial
   * index, may call what only the application knows: those are left out.
   * @param before what its constraints demanded when these entries were made: see constraintName
   */
  keepDisplaced(table: Table, before: readonly string[]): void {
    const stored = new Set(table.columns.map(id));
    // DISTINCT would ask for the columns' own collations, which may be known to the application only
    const values = table.columns.map((column) => `t.${id(column)} COLLATE BINARY`).join(", ");
    const names = table.columns.map((column) => id(valueColumn(column))).join(", ");
    const sameRow = table.key.map((key) => `${keyTerm(table, key)} IS e.${id(valueColumn(key))}`).join(" AND ");
    for (const unique of table.uniques) {
      const isPlain = unique.where === null && unique.terms.every(({ sql }) => stored.has(sql));
      if (!isPlain || before.includes(constraintName(unique))) continue;
      const columns = table.columns.filter((column) => unique.terms.some(({ sql }) => sql === id(column)));
      const collateOf = (column: string) => unique.terms.find(({ sql }) => sql === id(column))!.collation;
      const sameValue = columns.map((column) =>
        `t.${id(column)}${knownCollate(collateOf(column))} = e.${id(valueColumn(column))}`
      );
      const log = id(logName(table.name));
      // from the entries to the rows, by the constraint's own index
      this.db.exec(
        `INSERT INTO ${log}(op, ${names}) SELECT DISTINCT ${OP_UPDATE}, ${values} FROM ${log} AS e CROSS JOIN ` +
          `main.${id(table.name)} AS t WHERE e.op IN (${OP_INSERT}, ${OP_UPDATE}) AND ${sameValue.join(" AND ")} ` +
          `AND NOT (${sameRow})`,
      );
    }
  }

  /** The last entry of each key, where it does not say what the row is. */
  private untrueSql(table: Table, since: number): string {
    const log = id(logName(table.name));
    const keys = table.key.map((column) => id(valueColumn(column))).join(", ");
    const last = `SELECT max(seq) FROM ${log} WHERE op > 0 AND seq > ${since} GROUP BY ${keys}`;
    const same = table.key.map((column) => `${keyTerm(table, column)} IS e.${id(valueColumn(column))}`).join(" AND ");
    const row = `SELECT 1 FROM main.${id(table.name)} AS t WHERE ${same}`;
    // a column's collation, and its affinity, may call different values the same
    const exact = (value: string) => [`${value} COLLATE BINARY`, `typeof(${value})`];
    const now = table.columns.flatMap((column) => exact(`t.${id(column)}`)).join(", ");
    const said = table.columns.flatMap((column) => exact(`e.${id(valueColumn(column))}`)).join(", ");
    return `seq IN (${last}) AND ` +
      `CASE op WHEN ${OP_DELETE} THEN EXISTS (${row}) ELSE NOT EXISTS (${row} AND (${now}) IS (${said})) END`;
  }

  /** Logs rows of the table as they are. @returns how many */
  logRows(table: Table, which = ""): number {
    const names = table.columns.map((column) => id(valueColumn(column))).join(", ");
    const values = table.columns.map(id).join(", ");
    const into = `INSERT INTO ${id(logName(table.name))}(op, ${names})`;
    return this.db.prepare(`${into} SELECT ${OP_UPDATE}, ${values} FROM main.${id(table.name)} ${which}`).run();
  }

  private columns(table: string): string[] {
    return this.columnsOf(logName(table));
  }

  private columnsOf(log: string): string[] {
    return this.db.prepare("SELECT name FROM pragma_table_info(?)").all(log).map(([name]) => String(name));
  }

  private renameTo(then: string, now: string): void {
    this.alter(`ALTER TABLE ${id(then)} RENAME TO ${id(now)}`, then, now, (column) => column);
  }

  private renameColumn(table: string, then: string, now: string): void {
    const log = logName(table);
    if (this.columns(table).some((column) => fold(column) === fold(now))) this.dropColumn(table, now);
    const named = (column: string) => fold(column) === fold(then) ? now : column;
    this.alter(`ALTER TABLE ${id(log)} RENAME COLUMN ${id(then)} TO ${id(now)}`, log, log, named);
  }

  private dropColumn(table: string, gone: string): void {
    const log = logName(table);
    const named = (column: string) => fold(column) === fold(gone) ? undefined : column;
    this.alter(`ALTER TABLE ${id(log)} DROP COLUMN ${id(gone)}`, log, log, named);
  }

  /**
   * ALTER TABLE looks at all of the schema, and fails for a view that is broken or a trigger with a function it does not
   * know: the log is copied then.
   */
  private alter(sql: string, then: string, now: string, named: (column: string) => string | undefined): void {
    try {
      this.db.exec(sql);
      return;
    } catch (error) {
      // after some errors (full disk, I/O) SQLite has taken back the transaction: nothing may be written outside of it
      if (sqliteProblem(error) !== "other") throw error;
      this.db.exec(`CREATE TEMP TABLE ${COPY} AS SELECT * FROM main.${id(then)}`);
    }
    const kept = this.columnsOf(then).slice(3).flatMap((column) => {
      const name = named(column);
      return name === undefined ? [] : [[id(column), id(name)] as const];
    });
    const names = ["seq", "op", "stamp", ...kept.map(([, name]) => name)].join(", ");
    const values = ["seq", "op", "stamp", ...kept.map(([column]) => column)].join(", ");
    this.db.exec(`DROP TABLE main.${id(then)}`);
    const columns = kept.map(([, name]) => `, ${name}`).join("");
    this.db.exec(`CREATE TABLE main.${id(now)}(seq INTEGER PRIMARY KEY, op, stamp DEFAULT (random())${columns})`);
    this.db.exec(`INSERT INTO main.${id(now)}(${names}) SELECT ${values} FROM temp.${COPY}`);
    this.db.exec(`DROP TABLE temp.${COPY}`);
  }
}
