/**
 * Generates the triggers that save the old rows which the change logs lack, so that a rewind can restore them. They run
 * before the write and read the table, because REPLACE fires no trigger for the rows that it deletes.
 *
 * Like the capture triggers, they must work in SQLite 3.9.2 and must not block DROP COLUMN. They therefore join the
 * table with a fallback row that never matches. A name resolves to that row once the table has lost the column.
 */
import { NO_AFFINITY } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { PREFIX, type Table, type UniqueConstraint } from "../catalog/introspect.ts";
import { hasDerivedKey } from "../catalog/keyless_tables.ts";
import { findInputs, listNames } from "../catalog/merge_rules.ts";
import { fold, id, quoteString } from "../driver/quote.ts";
import { type ColumnFallback, constantRowSql, fallbackRowSql, keyFallbackSql } from "./column_fallback.ts";
import {
  createTriggerBuilder,
  displacingUpdateEvent,
  keyUpdateEvent,
  logName,
  type TriggerDefinition,
  type TriggerRow,
  triggerValueSql,
  type UpdateCapture,
} from "./triggers.ts";
import { isMirror } from "../../core/table_filter.ts";

export const UNDO_TABLE = `${PREFIX}undo`;
/** The kinds of undo record. Each applies to the moment at which its `seq` was the end of the table's change log. */
export const UNDO_KIND = {
  /** The table had this row. The triggers leave `kind` NULL instead. */
  row: 0,
  /** No row had this key, unless an earlier record says otherwise. */
  absent: 1,
  /** The entries up to the next one cannot be undone. */
  barrier: 2,
} as const;

/** The join has one term per column, and SQLite limits the depth of an expression. */
const MAX_COLUMNS = 500;
/** The join would make every writer need an application-defined collation. */
const CUSTOM_COLLATION = /\bcollate\b(?!\W*(binary|nocase|rtrim)\b)/i;
const LITERAL = /^(-?[\d.]+|x?'[^']*'|true|false)$/i;
const COMPARISON = /[=<>]|\b(is(?!\s+(not\s+)?null\b)|in|between|case|nullif|min|max)\b/i;

export interface UndoTriggerOptions {
  readonly fallback: ColumnFallback;
  /** With "patch", the change log already has the old row of each update. */
  readonly updates: UpdateCapture;
  /** The table's UNIQUE indexes that can be dropped, with their rowids in sqlite_schema. */
  readonly indexes: readonly { readonly name: string; readonly rowid: number }[];
}

export function supportsUndo(table: Table): boolean {
  // The entries of a counted table have whole rows, except those that REPLACE deletes.
  if (isCounted(table)) return table.uniques.length === 0;
  return table.columns.length <= MAX_COLUMNS && !CUSTOM_COLLATION.test(table.sql) &&
    !["new", "old"].includes(fold(table.name));
}

/**
 * Returns true if the triggers may compute another UNIQUE value than its index, and so miss a displaced row. The values
 * of NEW lack the columns' affinities and collations, an assigned ID, and the default that REPLACE stores for NULL.
 */
export function mayMissDisplacedRows(table: Table): boolean {
  return table.uniques.some((unique) => {
    const terms = unique.terms.filter(({ sql }) => !table.columns.map(id).includes(sql));
    const where = terms.every(({ sql }) => table.generated.map(id).includes(sql)) ? null : unique.where;
    const compares = COMPARISON.test([...terms.map(({ sql }) => sql), where].join("\n"));
    return listInputs(table, { ...unique, terms, where }).some((column) => {
      const index = table.columns.indexOf(column);
      if (compares && (table.affinities[index] !== NO_AFFINITY || fold(table.sql).includes("collate"))) return true;
      return (table.defaults[index] ?? "NULL") !== "NULL" || (table.assignedKey && table.key.includes(column));
    });
  });
}

/** Returns the column of the undo table that stores a table's column with this index. */
export function undoColumn(index: number): string {
  return `v${index}`;
}

export function buildUndoTriggers(
  table: Table,
  { fallback, updates, indexes }: UndoTriggerOptions,
): TriggerDefinition[] {
  if (isCounted(table) || isMirror(table.name)) return [];
  const sql = new UndoSql(table, fallback);
  // Without its index, each lookup would scan the table until Marmot has noticed the migration.
  const guards = indexes.map(({ name, rowid }) =>
    `(SELECT name FROM sqlite_master WHERE rowid=${rowid})=${quoteString(name)}`
  );
  const keyGuards = hasDerivedKey(table) ? guards : [];
  const trigger = (suffix: string, event: string, body: string, conditions: readonly string[]) => {
    const when = conditions.length === 0 ? "" : ` WHEN ${conditions.join(" AND ")}`;
    return createTriggerBuilder(table)(`undo${suffix}_displace`, event, body, when, "BEFORE");
  };
  const saveOld = sql.saveRows(sql.hasKey("OLD"));
  const setsKey = keyUpdateEvent(table);
  // UndoLog recognizes a key change by its before-image, which a table with ON UPDATE actions does not log for it.
  const logsKeyChanges = updates === "patch" && table.cascadesOnUpdate === "none";
  const saveKeys = (updates === "patch" ? saveOld : "") + sql.saveNewKey();
  const saveOthers = sql.saveConflictingRows(` AND NOT(${sql.hasKey("OLD")})`);
  // SQLite fires the newest trigger first, so a displaced row is saved before its key is recorded as absent.
  return [
    trigger("insert", "INSERT", sql.saveConflictingRows(), guards),
    trigger("delete", "DELETE", saveOld, keyGuards),
    ...logsKeyChanges ? [] : [trigger("key", setsKey, saveKeys, [sql.isKeyChanged(), ...keyGuards])],
    ...updates === "patch" ? [] : [trigger("update", "UPDATE", saveOld, keyGuards)],
    trigger("unique", displacingUpdateEvent(table, setsKey), saveOthers, guards),
  ];
}

/** Returns a statement that saves the rows whose rowids are in a JSON array. */
export function saveRowidsSql(table: Table): string {
  const sql = new UndoSql(table, { droppable: new Set(), shared: new Set() });
  return sql.saveRows("rowid IN (SELECT value FROM json_each(?))");
}

class UndoSql {
  /** Joins the table with the fallback row, if it has droppable columns. */
  private readonly join: string;
  /** True if a lookup needs a droppable column of NEW, so that the joined row must be its fallback too. */
  private readonly hasNewFallback: boolean;
  private readonly keyFallback: string;

  constructor(private readonly table: Table, fallback: ColumnFallback) {
    const inputs = new Set(table.uniques.flatMap((unique) => listInputs(table, unique)));
    const columns = [...table.columns, ...table.generated.filter((column) => inputs.has(column))];
    const droppable = columns.filter((column) => fallback.droppable.has(column));
    // The columns of other tables could change the meaning of an expression, such as a string in double quotes.
    const isPlain = table.uniques.every(isPlainConstraint);
    const row = isPlain ? fallbackRowSql(fallback, droppable) : constantRowSql(droppable, "NULL");
    this.hasNewFallback = droppable.some((column) => inputs.has(column));
    this.join = droppable.length === 0 ? "" : ` NATURAL LEFT JOIN ${row}${this.hasNewFallback ? " new" : ""}`;
    this.keyFallback = keyFallbackSql(table, fallback);
  }

  saveRows(condition: string): string {
    const { name, columns } = this.table;
    const insert = this.insert([...columns.keys()].map(undoColumn), columns.map((column) => this.stored(column)));
    return `${insert} FROM ${id(name)}${this.join} WHERE ${condition};`;
  }

  /**
   * Saves the rows that have the key or a UNIQUE value of NEW. One constraint shares the statement of the key. With
   * more, or without `unlikely`, SQLite would scan a table that had only a few rows when it was last analyzed.
   */
  saveConflictingRows(restriction = ""): string {
    const { uniques, keyCollates } = this.table;
    // Recent versions of SQLite use no index for an OR that contains COLLATE. Without the join, a single lookup is
    // safer, because it uses its index whatever the statistics say.
    const paired = uniques.find((unique) =>
      this.join !== "" && isPlainConstraint(unique) &&
      [...keyCollates, ...unique.terms.map(({ collation }) => this.collate(collation))].every((sql) => sql === "")
    );
    const alternative = ([first, ...others]: string[]) => [`unlikely(${first})`, ...others].join(" AND ");
    const conditions = [
      paired === undefined
        ? this.hasKey("NEW")
        : `(${alternative(this.keyTerms("NEW"))} OR ${alternative(this.conflictTerms(paired))})`,
      ...uniques.filter((unique) => unique !== paired).map((unique) => this.conflictTerms(unique).join(" AND ")),
    ];
    return conditions.map((condition) => this.saveRows(condition + restriction)).join(" ");
  }

  saveNewKey(): string {
    const { key, keyIndexes } = this.table;
    const values = key.map((column) => this.keyValue("NEW", column));
    return `${this.insert(["kind", ...keyIndexes.map(undoColumn)], [String(UNDO_KIND.absent), ...values])};`;
  }

  hasKey(row: TriggerRow): string {
    return this.keyTerms(row).join(" AND ");
  }

  isKeyChanged(): string {
    const changes = this.table.key.map((column) =>
      `${this.keyValue("OLD", column)} COLLATE BINARY IS NOT ${this.keyValue("NEW", column)}`
    );
    return `(${changes.join(" OR ")})`;
  }

  private keyTerms(row: TriggerRow): string[] {
    const { key, keyCollates } = this.table;
    return key.map((column, i) => `${this.stored(column)}${keyCollates[i]!}=${this.keyValue(row, column)}`);
  }

  /** Returns the conditions for a conflict with NEW. They may also match a row that is not displaced, which is harmless. */
  private conflictTerms(unique: UniqueConstraint): string[] {
    const { table } = this;
    const inputs = listInputs(table, unique);
    const row =
      inputs.map((column) => `${triggerValueSql("NEW", column, this.hasNewFallback)} AS ${id(column)}`).join(", ") ||
      "1";
    const from = `FROM (SELECT ${row}) AS ${id(table.name)}`;
    // An expression may fail for a row that a partial index does not cover.
    const where = `WHERE (${unique.where ?? 1})`;
    const terms = unique.terms.map(({ sql, collation }) => {
      const column = inputs.find((column) => id(column) === sql);
      if (column === undefined) return `${sql} COLLATE ${id(collation)}=(SELECT ${sql} ${from} ${where})`;
      // Before an update, SQLite computes a generated column from only those columns of NEW that a trigger names.
      if (table.generated.includes(column)) return `${sql}${this.collate(collation)}=(SELECT ${sql} ${from})`;
      return `${sql}${this.collate(collation)}=${this.value("NEW", column)}`;
    });
    return [...terms, ...unique.where === null ? [] : [`(${unique.where})`]];
  }

  /** Returns a COLLATE clause, unless every column is certain to have this collation. */
  private collate(collation: string): string {
    return fold(collation) === "binary" && !fold(this.table.sql).includes("collate") ? "" : ` COLLATE ${id(collation)}`;
  }

  private insert(fields: readonly string[], values: readonly string[]): string {
    const { name } = this.table;
    return `INSERT INTO ${UNDO_TABLE}(table_name,seq,${fields.join()}) ` +
      `SELECT ${quoteString(fold(name))},ifnull((SELECT max(seq) FROM ${id(logName(name))}),0),${values.join()}`;
  }

  /** Only the rowid is ambiguous in a natural join. */
  private stored(column: string): string {
    return column === this.table.rowid ? `${id(this.table.name)}.${id(column)}` : id(column);
  }

  private keyValue(row: TriggerRow, column: string): string {
    if (this.keyFallback === "") return this.value(row, column);
    return `(SELECT ${this.value(row, column, true)}${this.keyFallback})`;
  }

  private value(row: TriggerRow, column: string, hasFallback = row === "NEW" && this.hasNewFallback): string {
    const { columns, defaults } = this.table;
    const value = triggerValueSql(row, column, hasFallback);
    const index = columns.indexOf(column);
    // REPLACE stores the default instead of a forbidden NULL, after the BEFORE triggers.
    return row === "NEW" && LITERAL.test(defaults[index] ?? "") ? `coalesce(${value}, ${defaults[index]})` : value;
  }
}

/** Returns true if a constraint has neither expressions nor a condition. */
function isPlainConstraint({ terms, where }: UniqueConstraint): boolean {
  return where === null && terms.every(({ sql }) => sql.startsWith('"'));
}

function listInputs(table: Table, { terms, where }: UniqueConstraint): string[] {
  const sql = [...terms.map(({ sql }) => sql), where].join("\n");
  const names = [...listNames(sql), ...findInputs(table, sql)];
  return [...table.columns, ...table.generated].filter((column) => names.includes(fold(column)));
}
