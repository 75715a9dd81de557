/**
 * Generates the triggers that save the old rows which the change logs lack, so that a rewind can restore them. They run
 * before the write and read the table, because REPLACE fires no trigger for the rows that it deletes.
 *
 * Like the capture triggers, they must work in SQLite 3.9.2 and must not block DROP COLUMN. They therefore join the
 * table with a row of NULLs that never matches. A name resolves to that row once the table has lost the column.
 */
import { isCounted } from "../../wire/counted_rows.ts";
import { PREFIX, type Table, type UniqueConstraint } from "../catalog/introspect.ts";
import { fold, id, quoteString } from "../driver/quote.ts";
import {
  createTriggerBuilder,
  displacingUpdateEvent,
  fallbackRowSql,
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
  /** The table had this row. */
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

export interface UndoTriggerOptions {
  readonly droppable: ReadonlySet<string>;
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

/** Returns the column of the undo table that stores a table's column with this index. */
export function undoColumn(index: number): string {
  return `v${index}`;
}

export function buildUndoTriggers(
  table: Table,
  { droppable, updates, indexes }: UndoTriggerOptions,
): TriggerDefinition[] {
  if (isCounted(table) || isMirror(table.name)) return [];
  const sql = new UndoSql(table, droppable);
  // Without its index, each lookup would scan the table until Marmot has noticed the migration.
  const guards = indexes.map(({ name, rowid }) =>
    `EXISTS (SELECT 1 FROM sqlite_master WHERE rowid = ${rowid} AND name = ${quoteString(name)})`
  );
  const trigger = (suffix: string, event: string, statements: readonly string[], ...conditions: string[]) => {
    const when = [...conditions, ...guards].join(" AND ");
    return createTriggerBuilder(table)(
      `undo${suffix}_displace`,
      event,
      statements.join(" "),
      when && ` WHEN ${when}`,
      "BEFORE",
    );
  };
  const [saveOld, saveReplaced] = [sql.saveRows(sql.hasKey("OLD")), sql.saveRows(sql.hasKey("NEW"))];
  const conflicts = table.uniques.map((unique) => sql.conflictsWithNew(unique));
  const saveOthers = conflicts.map((conflict) => sql.saveRows(`${conflict} AND NOT (${sql.hasKey("OLD")})`));
  const setsKey = keyUpdateEvent(table);
  return [
    trigger("insert", "INSERT", [saveReplaced, ...conflicts.map((conflict) => sql.saveRows(conflict))]),
    trigger("delete", "DELETE", [saveOld]),
    trigger("key", setsKey, [saveOld, saveReplaced, sql.saveNewKey()], sql.isKeyChanged()),
    ...updates === "patch" ? [] : [trigger("update", "UPDATE", [saveOld])],
    ...saveOthers.length === 0 ? [] : [trigger("unique", displacingUpdateEvent(table, setsKey), saveOthers)],
  ];
}

/** Returns a statement that saves the rows whose rowids are in a JSON array. */
export function saveRowidsSql(table: Table): string {
  return new UndoSql(table, new Set()).saveRows("rowid IN (SELECT value FROM json_each(?))");
}

class UndoSql {
  private readonly fallbackColumns: readonly string[];
  /** A FROM clause that lets a statement read the key of OLD and NEW, if a column of the key can be dropped. */
  private readonly keyFallback: string;

  constructor(private readonly table: Table, droppable: ReadonlySet<string>) {
    const generated = table.generated.filter((column) => table.uniques.some((unique) => mayUse(unique, column)));
    this.fallbackColumns = [...table.columns, ...generated].filter((column) => droppable.has(column));
    const key = table.key.filter((column) => droppable.has(column));
    const rows = ["old", "new"].map((name) => fallbackRowSql(key, "NULL", name));
    this.keyFallback = key.length === 0 ? "" : ` FROM ${rows.join(", ")}`;
  }

  saveRows(condition: string): string {
    const { table: { name, columns }, fallbackColumns } = this;
    const join = fallbackColumns.length === 0
      ? ""
      : ` NATURAL LEFT JOIN ${fallbackRowSql(fallbackColumns, "NULL", "new")}`;
    const insert = this.insert(UNDO_KIND.row, [...columns.keys()], columns.map((column) => this.stored(column)));
    return `${insert} FROM ${id(name)}${join} WHERE ${condition};`;
  }

  saveNewKey(): string {
    const { key, keyIndexes } = this.table;
    return `${this.insert(UNDO_KIND.absent, keyIndexes, key.map((column) => this.keyValue("NEW", column)))};`;
  }

  hasKey(row: TriggerRow): string {
    const { key, keyCollates } = this.table;
    return key.map((column, i) => `${this.stored(column)}${keyCollates[i]!} = ${this.keyValue(row, column)}`).join(
      " AND ",
    );
  }

  isKeyChanged(): string {
    const changes = this.table.key.map((column) =>
      `${this.keyValue("OLD", column)} COLLATE BINARY IS NOT ${this.keyValue("NEW", column)}`
    );
    return `(${changes.join(" OR ")})`;
  }

  /** May also match a row that is not displaced, which is harmless. */
  conflictsWithNew(unique: UniqueConstraint): string {
    const { table } = this;
    const inputs = [...table.columns, ...table.generated].filter((column) => mayUse(unique, column));
    const row =
      inputs.map((column) => `${triggerValueSql("NEW", column, this.fallbackColumns)} AS ${id(column)}`).join(", ") ||
      "1";
    // An expression may fail for a row that a partial index does not cover.
    const from = `FROM (SELECT ${row}) AS ${id(table.name)} WHERE (${unique.where ?? 1})`;
    const terms = unique.terms.map(({ sql, collation }) => {
      const column = inputs.find((column) => id(column) === sql);
      const value = column === undefined ? `(SELECT ${sql} ${from})` : this.value("NEW", column);
      return `(${sql}) COLLATE ${id(collation)} = ${value}`;
    });
    return [...terms, ...unique.where === null ? [] : [`(${unique.where})`]].join(" AND ");
  }

  private insert(kind: number, columns: readonly number[], values: readonly string[]): string {
    const { name } = this.table;
    return `INSERT INTO ${UNDO_TABLE}(table_name, seq, kind, ${columns.map(undoColumn).join(", ")}) ` +
      `SELECT ${quoteString(fold(name))}, coalesce((SELECT max(seq) FROM ${id(logName(name))}), 0), ${kind}, ${
        values.join(", ")
      }`;
  }

  private stored(column: string): string {
    return this.fallbackColumns.includes(column) ? id(column) : `${id(this.table.name)}.${id(column)}`;
  }

  private keyValue(row: TriggerRow, column: string): string {
    return this.keyFallback === "" ? this.value(row, column) : `(SELECT ${this.value(row, column)}${this.keyFallback})`;
  }

  private value(row: TriggerRow, column: string): string {
    const { columns, defaults } = this.table;
    const value = triggerValueSql(row, column, this.fallbackColumns);
    const index = columns.indexOf(column);
    // REPLACE stores the default instead of a forbidden NULL, after the BEFORE triggers.
    return row === "NEW" && LITERAL.test(defaults[index] ?? "") ? `coalesce(${value}, ${defaults[index]})` : value;
  }
}

function mayUse({ terms, where }: UniqueConstraint, column: string): boolean {
  const text = fold([...terms.map(({ sql }) => sql), where].join("\n"));
  return [column, id(column).slice(1, -1)].some((name) => text.includes(fold(name)));
}
