/**
 * Plans the smallest set of statements that migrates one schema to another without losing rows. It uses ALTER TABLE
 * where possible, and SQLite's documented table rebuild procedure otherwise. Every statement is first tested on an
 * empty scratch database.
 */
import type { Database } from "../../core/database_interface.ts";
import type { ColumnRename } from "../changelog/log_migration.ts";
import { fold, id, text } from "../driver/quote.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { differences, meaningsOf, nameOf, type SchemaObject } from "./schema_objects.ts";
import { type Part, readTable } from "./normalize.ts";
import { renameColumns, Trial } from "./scratch_database.ts";

/** Describes how a table in the new schema derives from a table in the old schema. */
export interface Origin {
  /** The table's name in the old schema. */
  readonly table: string;
  /** Maps each retained column's new name to its old name. Both are case-folded. */
  readonly columns: ReadonlyMap<string, string>;
  /**
   * Maps a case-folded column name to the SQL value for rows that have no value in it. Other columns are backfilled
   * with their DEFAULT or their type's zero value.
   */
  readonly fills: ReadonlyMap<string, string>;
}

export interface SchemaPlan {
  readonly statements: readonly string[];
  /** The rebuilt tables by case-folded name, with their old name and column mapping. A rebuild drops their triggers. */
  readonly rebuilt: ReadonlyMap<string, { readonly then: string; readonly columns: readonly ColumnRename[] }>;
}

/**
 * Plans the migration from schema `from` to schema `to`.
 * @param origins The retained tables, by case-folded name in the new schema.
 * @throws Error if no plan is found, or if the schema needs an application-defined function or collation.
 */
export function planSchema(
  from: readonly SchemaObject[],
  to: readonly SchemaObject[],
  origins: ReadonlyMap<string, Origin>,
): SchemaPlan {
  using trial = new Trial(from);
  return new Planning(trial, to, origins).run();
}

/** Runs the statements of a plan. The caller must have started a transaction. */
export function changeSchema(db: Database, statements: readonly string[]): void {
  try {
    for (const sql of statements) db.exec(sql);
  } finally {
    // A rollback does not reset this pragma.
    db.exec("PRAGMA legacy_alter_table = OFF");
  }
}

class Planning {
  private readonly wanted: ReadonlyMap<string, string>;
  private readonly rebuilt = new Map<string, { then: string; columns: ColumnRename[] }>();

  constructor(
    private readonly trial: Trial,
    private readonly to: readonly SchemaObject[],
    private readonly origins: ReadonlyMap<string, Origin>,
  ) {
    this.wanted = meaningsOf(to);
  }

  run(): SchemaPlan {
    const { trial, to } = this;
    const tables = to.filter(({ type }) => type === "table");
    // Changed views and triggers may refer to tables that are about to change. They are recreated at the end.
    this.dropOthers(["view", "trigger"]);
    const going = new Set([...this.origins.values()].map(({ table }) => fold(table)));
    for (const { name } of trial.objects.filter(({ type }) => type === "table")) {
      if (!going.has(fold(name))) trial.do(`DROP TABLE ${id(name)}`);
    }
    trial.renameTables(tables.flatMap(({ name }) => {
      const origin = this.origins.get(fold(name));
      return origin === undefined ? [] : [[origin.table, name]];
    }));
    this.dropOthers(["index"]);
    for (const table of tables) {
      const origin = this.origins.get(fold(table.name));
      if (origin !== undefined && trial.meaningOfTable(table.name) !== this.wanted.get(nameOf(table))) {
        this.change(table, origin);
      }
    }
    this.makeMissing();
    const left = differences(trial.meanings, this.wanted);
    if (left.length > 0) {
      throw new Error(`Cannot plan the schema migration: no sequence of statements was found for ${left.join(", ")}.`);
    }
    return { statements: trial.statements, rebuilt: this.rebuilt };
  }

  private dropOthers(types: readonly string[]): void {
    const { trial } = this;
    const meanings = trial.meanings;
    for (const object of trial.objects.filter(({ type }) => types.includes(type))) {
      if (meanings.get(nameOf(object)) === this.wanted.get(nameOf(object))) continue;
      trial.do(`DROP ${object.type.toUpperCase()} ${id(object.name)}`);
    }
  }

  private change(table: SchemaObject, given: Origin): void {
    const { trial } = this;
    // A single backfill value cannot be used for a UNIQUE column. The source rows have since received distinct values.
    const fills = new Map([...given.fills].filter(([column]) => !this.isUnique(table, column)));
    const origin = { ...given, fills };
    const [now, then] = [readTable(table.sql), trial.table(table.name)];
    if (now.isVirtual || then.isVirtual) {
      trial.do(`DROP TABLE ${id(table.name)}`);
      return;
    }
    const steps = alterations(table, origin, trial);
    const isRight = () =>
      trial.meaningOfTable(table.name) === this.wanted.get(nameOf(table)) && areFilled(trial.db, table.name, origin);
    if (steps === undefined || !trial.attempt(steps, isRight)) this.rebuild(table, origin);
  }

  /** Returns true if the column is declared UNIQUE or appears in a UNIQUE index, possibly with other columns. */
  private isUnique(table: SchemaObject, column: string): boolean {
    return readTable(table.sql).columns.get(column)?.words.includes("unique") === true ||
      this.to.some(({ type, table: of, sql }) =>
        type === "index" && fold(of) === fold(table.name) && /^\s*CREATE\s+UNIQUE\s/i.test(sql) &&
        fold(sql.slice(sql.indexOf("("))).includes(column)
      );
  }

  /**
   * Follows SQLite's rebuild procedure: creates a new table, copies the rows, drops the old table and takes its name.
   */
  private rebuild({ name, sql }: SchemaObject, origin: Origin): void {
    const { trial } = this;
    const copy = `${PREFIX}new_${name}`;
    const open = sql.slice(headOf(sql));
    trial.do(`CREATE TABLE ${id(copy)}${open}`);
    const [into, values]: string[][] = [[], []];
    const columns: ColumnRename[] = [];
    const info = trial.db.prepare(`SELECT name, type, "notnull", dflt_value, pk, hidden FROM pragma_table_xinfo(?)`);
    for (const [column, type, required, standard, key, hidden] of info.all(copy)) {
      if (Number(hidden) > 0) continue;
      const [folded, mustBe] = [fold(String(column)), Number(required) === 1 && Number(key) === 0];
      const before = origin.columns.get(folded);
      const given = origin.fills.get(folded);
      const fill = given ?? (standard === null ? zeroOf(String(type)) : `(${standard})`);
      if (before !== undefined) {
        columns.push([before, String(column)]);
        values.push(mustBe ? `coalesce(${id(before)}, ${fill})` : id(before));
      } else if (mustBe || given !== undefined) values.push(fill);
      else continue;
      into.push(id(String(column)));
    }
    const rowid = rowidOf(trial, name, copy);
    if (rowid !== undefined) {
      into.unshift(rowid);
      values.unshift(rowid);
    }
    trial.do(`INSERT INTO ${id(copy)}(${into.join(", ")}) SELECT ${values.join(", ")} FROM ${id(name)}`);
    if (readTable(sql).columns.values().some(({ words }) => words.includes("autoincrement"))) {
      // Keep the AUTOINCREMENT counter so that no ID is reused.
      trial.do(
        `DELETE FROM sqlite_sequence WHERE name = ${text(copy)}`,
        `UPDATE sqlite_sequence SET name = ${text(copy)} WHERE name = ${text(name)}`,
      );
    }
    // Without this pragma, the rename fails if a view refers to the table, and foreign keys follow the old table.
    trial.do("PRAGMA legacy_alter_table = ON");
    trial.do(`DROP TABLE ${id(name)}`, `ALTER TABLE ${id(copy)} RENAME TO ${id(name)}`);
    trial.do("PRAGMA legacy_alter_table = OFF");
    this.rebuilt.set(fold(name), { then: origin.table, columns });
  }

  private makeMissing(): void {
    const { trial } = this;
    for (const type of ["table", "index", "view", "trigger"]) {
      const meanings = trial.meanings;
      for (const object of this.to.filter((object) => object.type === type)) {
        const now = meanings.get(nameOf(object));
        if (now === this.wanted.get(nameOf(object))) continue;
        if (now !== undefined) trial.do(`DROP ${type.toUpperCase()} ${id(object.name)}`);
        trial.do(object.sql);
        // An external-content FTS5 index must be built from the existing rows of its content table.
        if (type === "table" && hasOtherContent(object.sql)) {
          trial.do(`INSERT INTO ${id(object.name)}(${id(object.name)}) VALUES ('rebuild')`);
        }
      }
    }
  }
}

/** Returns ALTER TABLE statements for the change, or undefined if SQLite would allow them only on an empty table. */
function alterations(table: SchemaObject, origin: Origin, trial: Trial): string[] | undefined {
  const [now, then] = [readTable(table.sql), trial.table(table.name)];
  const kept = new Set(origin.columns.values());
  const gone = [...then.columns.keys()].filter((column) => !kept.has(column));
  const renames = [...origin.columns].map(([column, before]) => [before, now.columns.get(column)!.name] as const);
  const added = [...now.columns].filter(([column]) => !origin.columns.has(column));
  if (added.some(([, part]) => !mayBeAdded(part))) return undefined;
  return [
    ...gone.map((column) => `ALTER TABLE ${id(table.name)} DROP COLUMN ${id(column)}`),
    ...renameColumns(table.name, renames, then),
    ...added.map(([, { text }]) => `ALTER TABLE ${id(table.name)} ADD COLUMN ${text}`),
  ];
}

/**
 * Returns true if each new column's DEFAULT equals the value that was backfilled on the source node. The DEFAULT may
 * have changed since that backfill.
 */
function areFilled(db: Database, table: string, { columns, fills }: Origin): boolean {
  const info = db.prepare("SELECT type, dflt_value FROM pragma_table_info(?) WHERE name = ? COLLATE NOCASE");
  return [...fills].every(([column, fill]) => {
    const found = columns.has(column) ? undefined : info.get(table, column);
    if (found === undefined) return true;
    const [type, standard] = found;
    db.exec(`CREATE TEMP TABLE filled(here ${type}, there ${type});
      INSERT INTO filled VALUES ((${standard ?? "NULL"}), (${fill}))`);
    const [isSame] = db.prepare("SELECT here IS there FROM filled").get()!;
    db.exec("DROP TABLE temp.filled");
    return Number(isSame) === 1;
  });
}

/** Returns true if ADD COLUMN accepts this definition on a table that has rows. */
function mayBeAdded({ words }: Part): boolean {
  const place = words.indexOf("default");
  const standard = place < 0 ? "null" : words[place + 1]!;
  const isComputed = words.includes("as");
  if (words.includes("stored") || /^(\(|current_(time|date|timestamp))$/.test(standard)) return false;
  if (standard === "null" && words.includes("not") && !isComputed) return false;
  return standard === "null" || !words.includes("references");
}

/**
 * Returns a rowid alias that is valid in all the tables, or undefined if the rowid cannot or need not be copied. A
 * rebuild must preserve rowids because FTS5 indexes refer to rows by them.
 */
function rowidOf({ db }: Trial, ...tables: readonly string[]): string | undefined {
  const isKey = db.prepare(
    "SELECT count(*) = 1 AND max(type = 'INTEGER' COLLATE NOCASE) FROM pragma_table_info(?) WHERE pk > 0",
  );
  const isNamed = (name: string) =>
    tables.every((table) => {
      const taken = db.prepare("SELECT 1 FROM pragma_table_xinfo(?) WHERE name = ? COLLATE NOCASE").get(table, name);
      const list = db.prepare("SELECT wr FROM pragma_table_list WHERE schema = 'main' AND name = ? COLLATE NOCASE");
      return taken === undefined && Number(list.get(table)![0]) === 0;
    });
  // An INTEGER PRIMARY KEY is the rowid, and is copied like any other column.
  if (tables.some((table) => Number(isKey.get(table)![0]) === 1)) return undefined;
  return ["rowid", "_rowid_", "oid"].find(isNamed);
}

/** Returns the position after the table name in a CREATE TABLE statement. */
function headOf(sql: string): number {
  const head = /^\s*CREATE\s+TABLE\s+("(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|'(?:[^']|'')*'|[^\s(]+)/i.exec(sql);
  if (head === null) throw new Error(`Cannot parse SQL: no table name in ${sql}`);
  return head[0].length;
}

function zeroOf(type: string): string {
  if (/INT|REAL|FLOA|DOUB|NUM|DEC|BOOL/i.test(type)) return "0";
  return /^(BLOB)?$/i.test(type) ? "x''" : "''";
}

/** Returns true if the statement creates an FTS5 table with external content. */
function hasOtherContent(sql: string): boolean {
  return /^\s*CREATE\s+VIRTUAL\s[^(]*\bUSING\s+fts5\b/i.test(sql) &&
    /[(,]\s*content\s*=\s*(?!''|"")['"\w]/i.test(sql);
}
