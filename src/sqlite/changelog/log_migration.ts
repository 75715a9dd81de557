/** Migrates change logs and their pending entries when the schema of their tables changes. */
import { OP_DELETE, OP_UPDATE } from "../../wire/change.ts";
import type { Database } from "../../core/database_interface.ts";
import { type Rename, renameAll } from "../catalog/renames.ts";
import { isStatementRejected } from "../driver/connection.ts";
import { fold, id, knownCollate } from "../driver/quote.ts";
import type { Table, UniqueConstraint } from "../catalog/introspect.ts";
import { DROPPED_COLUMN_MARKER } from "./column_fallback.ts";
import { IS_ENTRY, logName, valueColumn } from "./triggers.ts";
import { COUNT_COLUMN, isCounted } from "../../wire/counted_rows.ts";
import { rowValueSql } from "../catalog/keyless_tables.ts";
import { recaptureLoggedCopies } from "./recapture_copies.ts";
import { OP_BEFORE_IMAGE, OP_MERGED_UPDATE, OP_WITHDRAWN_PATCH } from "./update_classifier.ts";

/** An SQL condition that selects the entries that hold a whole row. */
const IS_UPSERT = `${IS_ENTRY} AND op <> ${OP_DELETE}`;
const TEMP_COPY_TABLE = "marmot_log_copy";

/** Returns SQL for a key column of the row aliased `t`, with the primary key's collation. */
function keyColumnSql({ key, collations }: Table, column: string): string {
  return `t.${id(column)}${knownCollate(collations[key.indexOf(column)] ?? "BINARY")}`;
}

/** Returns a query for the row of the entry aliased `e`. */
function selectRowSql(table: Table): string {
  const sameKey = table.key.map((column) => `${keyColumnSql(table, column)} IS e.${id(valueColumn(column))}`);
  return `SELECT 1 FROM main.${id(table.name)} AS t WHERE ${sameKey.join(" AND ")}`;
}

/** Returns an SQL condition that is true if the entry aliased `e` and its row have identical values in `columns`. */
export function matchesRowSql(table: Table, columns: readonly string[] = table.columns): string {
  // A column's collation or affinity can make different values compare as equal.
  const exact = (value: string) => [`${value} COLLATE BINARY`, `typeof(${value})`];
  const currentValues = columns.flatMap((column) => exact(`t.${id(column)}`)).join(", ");
  const loggedValues = columns.flatMap((column) => exact(`e.${id(valueColumn(column))}`)).join(", ");
  return `EXISTS (${selectRowSql(table)} AND (${currentValues}) IS (${loggedValues}))`;
}

/** Returns true if a constraint covers every row and consists of columns that entries contain. */
export function isPlainConstraint({ columns }: Table, { terms, where }: UniqueConstraint): boolean {
  return where === null && terms.every(({ sql }) => columns.some((column) => id(column) === sql));
}

/**
 * Finds columns that were dropped and added again. ALTER TABLE appends new columns, so a column whose order relative to
 * the other existing columns has changed must have been recreated.
 * @param previous The earlier columns in their earlier order, under their current names.
 */
export function findRecreatedColumns(previous: readonly string[], columns: readonly string[]): string[] {
  const previousNames = previous.map(fold);
  let last = -1;
  return columns.filter((column) => {
    const index = previousNames.lastIndexOf(fold(column));
    // Two columns were renamed to this name in turn, and it is unknown which of them was dropped.
    if (index !== previousNames.indexOf(fold(column))) return true;
    if (index > last) last = index;
    else if (index >= 0) return true;
    return false;
  });
}

/** Renames, alters and repairs change logs. Methods take the name of the logged table, not the name of its log. */
export class ChangeLogMigrator {
  /** @param needsValues false if the entries will only show which rows have changed */
  constructor(private readonly db: Database, private readonly needsValues = true) {}

  has(table: string): boolean {
    const sql = "SELECT 1 FROM main.sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE";
    return this.db.prepare(sql).get(logName(table)) !== undefined;
  }

  isEmpty(table: string): boolean {
    return this.db.prepare(`SELECT 1 FROM ${id(logName(table))} WHERE ${IS_ENTRY} LIMIT 1`).get() === undefined;
  }

  /** Returns the highest sequence number assigned so far, or 0 if the log has never had an entry. */
  highest(table: string): number {
    return Number(this.db.prepare(`SELECT max(seq) FROM ${id(logName(table))}`).get()![0] ?? 0);
  }

  readStamp(table: string, seq: number): string | undefined {
    return this.db.prepare(`SELECT stamp FROM ${id(logName(table))} WHERE seq = ${seq}`).get()?.[0]?.toString();
  }

  drop(table: string): void {
    this.db.exec(`DROP TABLE ${id(logName(table))}`);
  }

  /** Renames change logs. The tables may have swapped names. */
  rename(tables: readonly Rename[]): void {
    renameAll(tables, logName, (from, to) => this.renameTable(from, to));
  }

  /** Renames the columns of one change log. The columns may have swapped names. */
  renameColumns(table: string, columns: readonly Rename[]): void {
    renameAll(columns, valueColumn, (from, to) => this.renameColumn(table, from, to));
  }

  /**
   * Adds and drops change log columns to match `table`. Existing entries are backfilled from the current row, or with
   * the column's default if the row no longer exists.
   * @param previousKey The primary key under which the entries were logged.
   * @param loggedTable The table whose change log is altered.
   * @returns The columns that were added.
   */
  syncColumns(table: Table, previousKey: readonly string[], loggedTable: string = table.name): string[] {
    const log = id(logName(loggedTable));
    const logColumns = this.columns(loggedTable);
    const present = new Set(logColumns.map(fold));
    const wanted = new Set(table.columns.map((column) => fold(valueColumn(column))));
    const addedIndexes = table.columns.map((_, index) => index).filter((index) =>
      !present.has(fold(valueColumn(table.columns[index]!)))
    );
    for (const index of addedIndexes) {
      this.db.exec(`ALTER TABLE ${log} ADD COLUMN ${id(valueColumn(table.columns[index]!))}`);
    }
    const columns = new Set(table.columns.map(fold));
    const hasPreviousKey = previousKey.length > 0 && previousKey.every((column) => columns.has(fold(column)));
    const key = hasPreviousKey ? previousKey : table.key;
    const sameKey = key.map((column) => `${keyColumnSql(table, column)} IS ${log}.${id(valueColumn(column))}`).join(
      " AND ",
    );
    const rows = `FROM main.${id(table.name)} AS t WHERE ${sameKey} LIMIT 1`;
    const values = addedIndexes.map((index) => {
      const column = table.columns[index]!;
      const currentValue = `(SELECT t.${id(column)} ${rows})`;
      return `${id(valueColumn(column))} = CASE WHEN EXISTS (SELECT 1 ${rows}) THEN ${currentValue} ELSE (${
        table.defaults[index]
      }) END`;
    });
    // In a counted table, the new values are part of the key. See install/identity_change.ts.
    if (values.length > 0 && !isCounted(table) && this.needsValues) {
      this.db.exec(`UPDATE ${log} SET ${values.join(", ")} WHERE ${IS_UPSERT}`);
      // A patch includes a new column if the application has given it a value, which the old triggers did not log.
      const previous = addedIndexes.map((index) => {
        const [column, initial] = [table.columns[index]!, `(${table.defaults[index]})`];
        const isUnchanged = `(SELECT t.${id(column)} COLLATE BINARY IS ${initial} ${rows})`;
        return `${id(valueColumn(column))} = CASE WHEN ${isUnchanged} THEN (SELECT t.${
          id(column)
        } ${rows}) ELSE ${initial} END`;
      });
      this.db.exec(`UPDATE ${log} SET ${previous.join(", ")} WHERE op = ${OP_BEFORE_IMAGE}`);
    }
    for (const column of logColumns) {
      if (column.startsWith("val_") && !wanted.has(fold(column))) this.dropColumn(loggedTable, column);
    }
    return addedIndexes.map((index) => table.columns[index]!);
  }

  /** Returns the columns that did not exist when some entry after `since` was logged. See DROPPED_COLUMN_MARKER. */
  findDroppedColumns(table: string, columns: readonly string[], since: number): string[] {
    if (this.isEmpty(table)) return [];
    const logged = new Set(this.columns(table).map(fold));
    const loggedColumns = columns.filter((column) => logged.has(fold(valueColumn(column))));
    const markerTests = loggedColumns.map((column) => `max(${id(valueColumn(column))} IS ${DROPPED_COLUMN_MARKER})`)
      .join(", ");
    const found = this.db.prepare(`SELECT ${markerTests} FROM ${id(logName(table))} WHERE seq > ${since}`).get()!;
    return loggedColumns.filter((_, index) => Number(found[index]) === 1);
  }

  dropColumns(table: string, columns: readonly string[]): void {
    for (const column of columns) this.dropColumn(table, valueColumn(column));
  }

  /**
   * Deletes entries that no longer identify a row because the primary key has changed.
   * @returns The number of deleted entries.
   */
  deleteKeylessEntries(table: Table, added: readonly string[]): number {
    const missing = table.key.filter((column) => added.includes(column));
    if (missing.length === 0 || isCounted(table)) return 0;
    const isNull = missing.map((column) => `${id(valueColumn(column))} IS NULL`).join(" OR ");
    return this.db.prepare(`DELETE FROM ${id(logName(table.name))} WHERE ${IS_ENTRY} AND (${isNull})`).run();
  }

  /** Appends the entries after `since` in the change log of `from` to the log of `table`, and drops the old log. */
  mergeLog(table: Table, from: string, since: number): void {
    this.dropColumns(from, this.findDroppedColumns(from, table.columns, since));
    this.syncColumns(table, table.key, from);
    const names = table.columns.map((column) => id(valueColumn(column))).join(", ");
    this.db.exec(
      `INSERT INTO ${id(logName(table.name))}(op, stamp, ${names}) SELECT op, stamp, ${names} FROM ${
        id(logName(from))
      } WHERE ${IS_ENTRY} AND seq > ${since} ORDER BY seq`,
    );
    this.drop(from);
  }

  /**
   * Logs the current state of the rows affected by entries after `since`. This is necessary when a trigger newer than
   * the capture triggers modified rows first, because the entries may then hold stale row images in the wrong order.
   *
   * A row whose last entry is accurate is skipped. That entry may already be published, and logging it again would make
   * the change appear newer than it is.
   *
   * If the table has UNIQUE constraints, an earlier stale image may have displaced a row on a replica. In that case all
   * affected rows are logged, along with the rows that now hold one of the logged UNIQUE values.
   * @param merged Given for a table that merges columns: whether to log all affected rows or only the stale ones.
   */
  recaptureStaleRows(table: Table, since: number, merged?: "all" | "stale"): void {
    if (isCounted(table)) return recaptureLoggedCopies(this.db, table, since);
    const log = id(logName(table.name));
    const keys = table.key.map((column) => id(valueColumn(column)));
    const images = table.columns.map((column) => `${id(valueColumn(column))} AS ${id(column)}`).join(", ");
    const entries = table.uniques.length > 0 || merged === "all"
      ? `${IS_ENTRY} AND seq > ${since}`
      : this.staleEntriesSql(table, since);
    this.db.exec(`CREATE TEMP TABLE marmot_refresh AS SELECT ${images} FROM ${log} AS e WHERE ${entries}`);
    const sameKey = table.key.map((key) => `${keyColumnSql(table, key)} IS r.${id(key)}`).join(" AND ");
    const keyNames = table.key.map((key) => `r.${id(key)}`).join(", ");
    this.db.exec(
      `INSERT INTO ${log}(op, ${
        keys.join(", ")
      }) SELECT DISTINCT ${OP_DELETE}, ${keyNames} FROM temp.marmot_refresh AS r ` +
        `WHERE NOT EXISTS (SELECT 1 FROM main.${id(table.name)} AS t WHERE ${sameKey})`,
    );
    const row = (names: readonly string[]) => names.length === 1 ? names[0] : `(${names.join(", ")})`;
    const keyRow = row(table.key.map((key) => keyColumnSql(table, key)));
    // Entries do not contain generated columns, and an expression may call application-defined functions.
    const stored = new Set(table.columns.map(id));
    const plain = table.uniques.filter(({ terms }) => terms.every(({ sql }) => stored.has(sql)));
    const touched = plain.map(({ terms }) => {
      const sql = row(terms.map((term) => `${term.sql}${knownCollate(term.collation)}`));
      return `${sql} IN (SELECT ${terms.map((term) => term.sql).join(", ")} FROM temp.marmot_refresh)`;
    });
    const direct = table.nullableKey
      ? `EXISTS (SELECT 1 FROM temp.marmot_refresh AS r WHERE ${sameKey})`
      : `${keyRow} IN (SELECT ${table.key.map((key) => id(key)).join(", ")} FROM temp.marmot_refresh)`;
    this.logRows(table, `AS t WHERE ${[direct, ...touched].join(" OR ")}`, merged ? OP_MERGED_UPDATE : OP_UPDATE);
    this.db.exec("DROP TABLE temp.marmot_refresh");
  }

  /**
   * Logs rows again that have a pending entry and were written while the table had no triggers. Otherwise the stale entry
   * would overwrite the row when it is read back. An emptied table is skipped, because it must not delete rows elsewhere.
   * @param recapture by default, it logs whole rows
   */
  recaptureAfterGap(table: Table, recapture = () => this.recaptureStaleRows(table, 0)): void {
    if (!this.needsValues || this.isEmpty(table.name)) return;
    if (this.db.prepare(`SELECT 1 FROM main.${id(table.name)} LIMIT 1`).get() !== undefined) recapture();
  }

  /**
   * Logs rows again that older entries would displace under a newly added UNIQUE constraint. Entries are published with
   * the current constraints, so on other nodes they would delete rows with which they legitimately coexisted here.
   * @param added The new constraints. Those that are not plain are left to `findDisplacedKeys`.
   * @param patches The entries that are known to be published as patches, which displace nothing.
   * @param wholeRows Entries that are known to be published with all columns, and so restore a displaced row.
   */
  recaptureDisplacedRows(
    table: Table,
    added: readonly UniqueConstraint[],
    patches: readonly number[] = [],
    wholeRows: readonly number[] = [],
  ): void {
    // Without COLLATE BINARY, DISTINCT would need the columns' collations, which may be application-defined.
    const values = table.columns.map((column) => `${rowValueSql(column)} COLLATE BINARY`).join(", ");
    const names = table.columns.map((column) => id(valueColumn(column))).join(", ");
    const sameRow = table.key.map((key) => `${keyColumnSql(table, key)} IS e.${id(valueColumn(key))}`).join(" AND ");
    for (const unique of added.filter((unique) => isPlainConstraint(table, unique))) {
      const columns = table.columns.filter((column) => unique.terms.some(({ sql }) => sql === id(column)));
      const findCollation = (column: string) => unique.terms.find(({ sql }) => sql === id(column))!.collation;
      const sameValue = columns.map((column) =>
        `t.${id(column)}${knownCollate(findCollation(column))} = e.${id(valueColumn(column))}`
      );
      const log = id(logName(table.name));
      const keys = table.key.map((key) => id(valueColumn(key)));
      const lastWholeRows = `SELECT ${keys}, max(seq) AS seq FROM ${log} ` +
        `WHERE seq IN (SELECT value FROM json_each(?)) GROUP BY ${keys}`;
      const isOwnRow = table.key.map((key, i) => `w.${keys[i]} = +t.${id(key)} COLLATE BINARY`).join(" AND ");
      // CROSS JOIN makes SQLite scan the entries and find the rows through the constraint's index.
      this.db.prepare(
        `INSERT INTO ${log}(op, ${names}) SELECT DISTINCT ${OP_UPDATE}, ${values} FROM ${log} AS e CROSS JOIN ` +
          `main.${id(table.name)} AS t LEFT JOIN (${lastWholeRows}) AS w ON ${isOwnRow} ` +
          `WHERE e.${IS_ENTRY} AND e.op NOT IN (${OP_DELETE}, ${OP_WITHDRAWN_PATCH}) AND e.seq > ifnull(w.seq, 0) ` +
          `AND e.seq NOT IN (SELECT value FROM json_each(?)) AND ${sameValue.join(" AND ")} AND NOT (${sameRow})`,
      ).run(JSON.stringify(wholeRows), JSON.stringify(patches));
    }
  }

  /** Returns an SQL condition that selects the last entry of each key if it does not match the current row. */
  private staleEntriesSql(table: Table, since: number): string {
    const log = id(logName(table.name));
    const keys = table.key.map((column) => id(valueColumn(column))).join(", ");
    const last = `SELECT max(seq) FROM ${log} WHERE ${IS_ENTRY} AND seq > ${since} GROUP BY ${keys}`;
    return `seq IN (${last}) AND ` +
      `CASE op WHEN ${OP_DELETE} THEN EXISTS (${selectRowSql(table)}) ELSE NOT ${matchesRowSql(table)} END`;
  }

  /**
   * Logs the current contents of rows as updates.
   * @param clause SQL that follows the table name and selects the rows. By default all rows are logged.
   * @returns The number of logged rows.
   */
  logRows(table: Table, clause = "", op: number = OP_UPDATE): number {
    const names = table.columns.map((column) => id(valueColumn(column))).join(", ");
    const values = table.columns.map((column) => column === COUNT_COLUMN ? "1" : id(column)).join(", ");
    const into = `INSERT INTO ${id(logName(table.name))}(op, ${names})`;
    return this.db.prepare(`${into} SELECT ${op}, ${values} FROM main.${id(table.name)} ${clause}`).run();
  }

  private columns(table: string): string[] {
    return this.readColumnNames(logName(table));
  }

  private readColumnNames(log: string): string[] {
    return this.db.prepare("SELECT name FROM pragma_table_info(?)").all(log).map(([name]) => String(name));
  }

  private renameTable(oldName: string, newName: string): void {
    this.alterOrCopy(`ALTER TABLE ${id(oldName)} RENAME TO ${id(newName)}`, oldName, newName, (column) => column);
  }

  private renameColumn(table: string, oldName: string, newName: string): void {
    const log = logName(table);
    if (this.columns(table).some((column) => fold(column) === fold(newName))) this.dropColumn(table, newName);
    const mapColumn = (column: string) => fold(column) === fold(oldName) ? newName : column;
    this.alterOrCopy(`ALTER TABLE ${id(log)} RENAME COLUMN ${id(oldName)} TO ${id(newName)}`, log, log, mapColumn);
  }

  private dropColumn(table: string, droppedColumn: string): void {
    const log = logName(table);
    const mapColumn = (column: string) => fold(column) === fold(droppedColumn) ? undefined : column;
    this.alterOrCopy(`ALTER TABLE ${id(log)} DROP COLUMN ${id(droppedColumn)}`, log, log, mapColumn);
  }

  /**
   * Runs an ALTER TABLE statement on a change log, and falls back to copying the log. ALTER TABLE validates the whole
   * schema, so it fails if a view is broken or a trigger calls an unknown function.
   * @param mapColumn Returns a column's new name, or undefined to drop the column.
   */
  private alterOrCopy(
    sql: string,
    oldName: string,
    newName: string,
    mapColumn: (column: string) => string | undefined,
  ): void {
    try {
      this.db.exec(sql);
      return;
    } catch (error) {
      // After a disk-full or I/O error, SQLite may have rolled back the transaction. Do not write outside it.
      if (!isStatementRejected(error)) throw error;
      this.db.exec(`CREATE TEMP TABLE ${TEMP_COPY_TABLE} AS SELECT * FROM main.${id(oldName)}`);
    }
    const kept = this.readColumnNames(oldName).slice(3).flatMap((column) => {
      const name = mapColumn(column);
      return name === undefined ? [] : [[id(column), id(name)] as const];
    });
    const names = ["seq", "op", "stamp", ...kept.map(([, name]) => name)].join(", ");
    const values = ["seq", "op", "stamp", ...kept.map(([column]) => column)].join(", ");
    this.db.exec(`DROP TABLE main.${id(oldName)}`);
    const columns = kept.map(([, name]) => `, ${name}`).join("");
    this.db.exec(`CREATE TABLE main.${id(newName)}(seq INTEGER PRIMARY KEY, op, stamp DEFAULT (random())${columns})`);
    this.db.exec(`INSERT INTO main.${id(newName)}(${names}) SELECT ${values} FROM temp.${TEMP_COPY_TABLE}`);
    this.db.exec(`DROP TABLE temp.${TEMP_COPY_TABLE}`);
  }
}
