/**
 * Generates the SQL for change logs and the capture triggers that fill them. The triggers run in the application's
 * transactions, so each statement is a single INSERT that depends on no pragma, function or SQLite build option.
 *
 * The application's SQLite library compiles these triggers, so they must work in SQLite 3.9.2. It also parses them for
 * each new connection; see "Connection cost" in docs/internals/capture.md before adding to them.
 */
import { OP_DELETE, OP_INSERT, OP_UPDATE } from "../../wire/change.ts";
import { ROWID_NAMES } from "../catalog/id_restrictions.ts";
import { listStoredColumns } from "../catalog/keyless_tables.ts";
import { splitFirstList } from "../catalog/sql_scanner.ts";
import { fold, id, unquote } from "../driver/quote.ts";
import { LOG_SUFFIX, PREFIX, type Table, type Trigger, type UniqueConstraint } from "../catalog/introspect.ts";
import { type ColumnFallback, constantRowSql, fallbackRowSql } from "./column_fallback.ts";
import { OP_BEFORE_IMAGE, OP_MERGED_UPDATE } from "./update_classifier.ts";

const DISPLACEMENT_SUFFIX = "_displaced";

/**
 * An SQL condition that excludes bookmarks and before-images from a change log query.
 *
 * Sequence numbers must never decrease, but SQLite assigns the highest existing number plus one. When the newest entry
 * is acknowledged, it is therefore replaced by a bookmark: an empty row with the same number and `op` 0, which remains
 * until a newer entry exists. A bookmark with a stamp has the counts that an insert replaces; see sum_entries.ts.
 */
export const IS_ENTRY = "op > 0";

export function logName(table: string): string {
  return `${PREFIX}${table}${LOG_SUFFIX}`;
}

/** Returns the table that a change log belongs to, or undefined if `name` is not a change log. */
export function parseLogName(name: string): string | undefined {
  if (!name.startsWith(PREFIX) || !name.endsWith(LOG_SUFFIX)) return undefined;
  return name.slice(PREFIX.length, -LOG_SUFFIX.length);
}

/** Returns the name of the change log column that stores a table column. */
export function valueColumn(column: string): string {
  return `val_${column}`;
}

/**
 * Returns the CREATE TABLE statement for a change log. It omits AUTOINCREMENT, which would halve the speed of the
 * application's updates. The random stamp distinguishes entries that reuse a sequence number.
 */
export function createLogSql({ name, columns }: Pick<Table, "name" | "columns">): string {
  const values = columns.map((column) => `, ${id(valueColumn(column))}`).join("");
  return `CREATE TABLE ${id(logName(name))}(seq INTEGER PRIMARY KEY, op, stamp DEFAULT (random())${values})`;
}

/**
 * Returns the name of a table's displacement table, which pairs the rows that an UPDATE may displace with the updated
 * row. It is only used while such a statement runs.
 */
function displacementTableName(table: string): string {
  return `${PREFIX}${table}${DISPLACEMENT_SUFFIX}`;
}

/** Returns the table that a displacement table belongs to, or undefined for any other name. */
export function parseDisplacementTableName(name: string): string | undefined {
  if (!name.startsWith(PREFIX) || !name.endsWith(DISPLACEMENT_SUFFIX)) return undefined;
  return name.slice(PREFIX.length, -DISPLACEMENT_SUFFIX.length);
}

export function dropDisplacementTableSql(table: string): string {
  return `DROP TABLE IF EXISTS main.${id(displacementTableName(table))}`;
}

/**
 * Returns statements that recreate the displacement table. Only tables whose deletes cascade to themselves need one.
 */
export function createDisplacementTableSql(table: Table): string[] {
  if (!table.cascadesToItself) return [];
  const name = displacementTableName(table.name);
  const [displaced, by] = [table.key.map(valueColumn), table.key.map(displacerColumn)].map((names) =>
    names.map(id).join(", ")
  );
  return [
    dropDisplacementTableSql(table.name),
    `CREATE TABLE ${id(name)}(${displaced}, ${by})`,
    `CREATE INDEX ${id(`${name}_row`)} ON ${id(name)}(${displaced})`,
    `CREATE INDEX ${id(`${name}_by`)} ON ${id(name)}(${by})`,
  ];
}

function displacerColumn(column: string): string {
  return `by_${column}`;
}

export type TriggerRow = "OLD" | "NEW";

export type TriggerDefinition = Pick<Trigger, "name" | "sql">;

/**
 * What the update trigger logs: an unconditional upsert, a whole row that a concurrent delete overrides, or both row
 * images, from which a patch can be computed.
 */
export type UpdateCapture = "upsert" | "whole row" | "patch";

/** Returns a function that defines one of a table's capture triggers. */
export function createTriggerBuilder(table: Table) {
  return (suffix: string, event: string, body: string, when = "", time = "AFTER"): TriggerDefinition => {
    const name = `${PREFIX}${table.name}_${suffix}`;
    return { name, sql: `CREATE TRIGGER ${id(name)} ${time} ${event} ON ${id(table.name)}${when} BEGIN ${body} END` };
  };
}

/** Returns the head of an INSERT into a table's change log that sets `fields` and then the values of `columns`. */
function insertIntoLogSql(table: Table, columns: readonly string[], fields = "op"): string {
  return `INSERT INTO ${id(logName(table.name))}(${[fields, ...columns.map(valueColumn).map(id)].join()})`;
}

/**
 * Returns SQL that reads a column of a trigger's row. Before SQLite 3.35, a fallback row hides all columns of that row,
 * so each column then needs its own subquery. VALUES parses faster than SELECT, which names its result.
 */
export function triggerValueSql(row: TriggerRow, column: string, hasFallback: boolean): string {
  return hasFallback ? `(VALUES(${row}.${id(column)}))` : `${row}.${id(column)}`;
}

/**
 * Returns SQL that logs all columns of each of a trigger's rows, in order.
 * @param rows Each row with the SQL values of `fields`.
 */
export function logRowsSql(
  table: Table,
  fallback: ColumnFallback,
  rows: readonly (readonly [row: TriggerRow, ...fields: (number | string)[]])[],
  fields = "op",
): string {
  const columns = listStoredColumns(table);
  const droppable = columns.filter((column) => fallback.droppable.has(column));
  const into = insertIntoLogSql(table, columns, fields);
  const values = rows.map(([row, ...head]) =>
    [...head, ...columns.map((column) => triggerValueSql(row, column, droppable.length > 0))].join()
  );
  if (droppable.length === 0) return values.map((list) => `${into} VALUES (${list});`).join(" ");
  const selects = rows.map(([row], i) =>
    `SELECT ${values[i]} FROM ${fallbackRowSql(fallback, droppable)} ${fold(row)}`
  );
  return `${into} ${selects.join(" UNION ALL ")};`;
}

/**
 * Returns a table's capture triggers in creation order. SQLite fires the newest trigger first, so a key change logs its
 * delete before its upsert.
 */
export function buildCaptureTriggers(
  table: Table,
  fallback: ColumnFallback,
  updates: UpdateCapture = "upsert",
): TriggerDefinition[] {
  const trigger = createTriggerBuilder(table);
  const keyChanged = table.key.map((column, i) => `OLD.${id(column)}${table.keyCollates[i]!} IS NOT NEW.${id(column)}`)
    .join(" OR ");
  // SQLite skips this trigger when an UPDATE sets only other columns, which saves a fifth of the overhead on updates.
  const setsKey = keyUpdateEvent(table);
  const cascadesWithKey = table.cascadesOnUpdate === "of the key";
  const updateOp = updates === "upsert" ? OP_UPDATE : OP_MERGED_UPDATE;
  // The before-image needs no stamp, because it is never published.
  const update = updates === "patch"
    ? logRowsSql(table, fallback, [["OLD", OP_BEFORE_IMAGE, 0], ["NEW", updateOp, "random()"]], "op,stamp")
    : logRowsSql(table, fallback, [["NEW", updateOp]]);
  const texts = [
    trigger("insert", "INSERT", logRowsSql(table, fallback, [["NEW", OP_INSERT]])),
    table.cascadesOnUpdate === "any"
      ? trigger("update", "UPDATE", logStoredRowSql(table, fallback, updateOp))
      : trigger("update", "UPDATE", update, cascadesWithKey ? ` WHEN NOT (${keyChanged})` : ""),
    trigger(
      "key",
      setsKey,
      cascadesWithKey ? `${logDeleteSql(table)} ${logStoredRowSql(table, fallback)}` : logDeleteSql(table),
      ` WHEN ${keyChanged}`,
    ),
    trigger("delete", "DELETE", logDeleteSql(table)),
  ];
  if (!table.cascadesToItself) return texts;
  const { conflicting, mark, marked, afterUpdate, afterDelete } = buildDisplacementSql(table, fallback.droppable);
  const setsUnique = displacingUpdateEvent(table, setsKey);
  return [
    ...texts,
    trigger("displace", setsUnique, mark, ` WHEN ${conflicting}`, "BEFORE"),
    trigger("displaced", setsUnique, afterUpdate, ` WHEN ${marked}`),
    trigger("gone", "DELETE", afterDelete, ` WHEN ${marked}`),
  ];
}

/** Returns the trigger event that matches every UPDATE that can change the key. */
export function keyUpdateEvent(table: Table): string {
  return `UPDATE OF ${[...table.key.map(id), ...ROWID_NAMES].join(", ")}`;
}

/** Returns the trigger event that matches every UPDATE that can displace a row. */
export function displacingUpdateEvent(table: Table, setsKey: string): string {
  const terms = table.uniques.flatMap((unique) => unique.terms.map((term) => term.sql));
  const stored = new Set(table.columns.map(id));
  const plain = terms.every((sql) => stored.has(sql)) && table.uniques.every(({ where }) => where === null);
  return plain ? [setsKey, ...new Set(terms)].join(", ") : "UPDATE";
}

/**
 * Returns the conditions and bodies of the triggers that log displaced rows.
 *
 * Normally only the displacing row is logged, and it displaces the same row on every node. However, deleting the
 * displaced row can delete the displacing row too, through ON DELETE CASCADE. SQLite then fires a trigger for the
 * displacing row's deletion but none for the displaced row.
 *
 * Conflicting rows are therefore marked before the UPDATE. They are logged as deleted if they no longer exist when the
 * UPDATE finishes or its row is deleted. The outcome is not known in advance, because it depends on the statement's OR
 * clause and the constraint's ON CONFLICT clause.
 */
function buildDisplacementSql(table: Table, droppable: ReadonlySet<string>): {
  readonly conflicting: string;
  readonly mark: string;
  readonly marked: string;
  readonly afterUpdate: string;
  readonly afterDelete: string;
} {
  const { key, keyCollates } = table;
  const marks = id(displacementTableName(table.name));
  const list = (name: (column: string) => string) => key.map((column) => id(name(column))).join(", ");
  const same = (a: (column: string) => string, b: (column: string) => string) =>
    key.map((column, i) => `${a(id(column))}${keyCollates[i]!} IS ${b(column)}`).join(" AND ");
  const mark = (column: string) => `${marks}.${id(valueColumn(column))}`;
  const byOld = key.map((column) => `${id(displacerColumn(column))} IS OLD.${id(column)}`).join(" AND ");
  const markedRowExists = `EXISTS (SELECT 1 FROM ${id(table.name)} WHERE ${same((column) => column, mark)})`;
  const isUpdatedRow = same((column) => column, (column) => `OLD.${id(column)}`);
  const oldKey = key.map((column) => `OLD.${id(column)}`).join(", ");
  const conflicting = conflictConditions(table).map((conflict) =>
    `FROM ${id(table.name)} WHERE ${conflict} AND NOT (${isUpdatedRow})`
  );
  // An index and then its columns can be dropped. The fallback value is NULL, which matches no row.
  const text = fold(conflicting.join("\n"));
  const fallbackColumns = [...droppable].filter((column) =>
    [column, id(column).slice(1, -1)].some((name) => text.includes(fold(name)))
  );
  const fallbackFrom = fallbackColumns.length === 0 ? "" : ` FROM ${constantRowSql(fallbackColumns, "NULL")} new`;
  const conflictTests = conflicting.map((rows) => `EXISTS (SELECT 1 ${rows})`);
  const marking = conflicting.map((rows) => {
    const into = `INSERT INTO ${marks}(${list(valueColumn)}, ${list(displacerColumn)})`;
    if (fallbackFrom === "") return `${into} SELECT ${key.map(id).join(", ")}, ${oldKey} ${rows};`;
    // The constraint is UNIQUE, so at most one row conflicts.
    const displaced = key.map((column) => `(SELECT ${id(column)} ${rows})`).join(", ");
    return `${into} SELECT ${displaced}, ${oldKey}${fallbackFrom} WHERE EXISTS (SELECT 1 ${rows});`;
  });
  const log = `INSERT INTO ${id(logName(table.name))}(op, ${list(valueColumn)}) ` +
    `SELECT ${OP_DELETE}, ${list(valueColumn)} FROM ${marks} WHERE ${byOld} AND NOT ${markedRowExists};`;
  const isReplacedByNew = same((column) => `NEW.${column}`, mark);
  const old = key.map((column) => `${id(valueColumn(column))} IS OLD.${id(column)}`).join(" AND ");
  return {
    conflicting: `(SELECT ${conflictTests.join(" OR ")}${fallbackFrom})`,
    mark: [`DELETE FROM ${marks} WHERE ${byOld} AND ${markedRowExists};`, ...marking].join(" "),
    marked: `EXISTS (SELECT 1 FROM ${marks})`,
    // A foreign key action may update the row before all conflicting rows have been deleted.
    afterUpdate: `${log} DELETE FROM ${marks} WHERE ${byOld} AND (NOT ${markedRowExists} OR ${isReplacedByNew});`,
    afterDelete: `${log} DELETE FROM ${marks} WHERE ${byOld}; DELETE FROM ${marks} WHERE ${old};`,
  };
}

/** Returns SQL conditions that match the rows conflicting with NEW: one for the key and one per UNIQUE constraint. */
function conflictConditions(table: Table): string[] {
  const key = table.key.map((column, i) => `${id(column)}${table.keyCollates[i]!} = NEW.${id(column)}`).join(" AND ");
  const all = [...table.columns, ...table.generated];
  const row = all.map((column) => `NEW.${id(column)} AS ${id(column)}`).join(", ");
  const columns = new Set(table.columns.map(id));
  const evaluateForNew = (sql: string) => columns.has(sql) ? `NEW.${sql}` : `(SELECT ${sql} FROM (SELECT ${row}))`;
  const conflict = ({ terms, where }: UniqueConstraint) => {
    const equal = terms.map(({ sql, collation }) => `${sql} COLLATE ${id(collation)} = ${evaluateForNew(sql)}`);
    // NEW is not tested against a partial index's condition. A row that is marked unnecessarily is not deleted.
    return [...equal, ...(where === null ? [] : [`(${where})`])].join(" AND ");
  };
  return [key, ...table.uniques.map(conflict)];
}

function logDeleteSql(table: Table): string {
  const values = table.key.map((column) => `, OLD.${id(column)}`).join("");
  return `${insertIntoLogSql(table, table.key)} VALUES (${OP_DELETE}${values});`;
}

/**
 * Returns SQL that logs an update from the stored row. Foreign key actions run before AFTER triggers, so NEW may be
 * stale.
 */
function logStoredRowSql(table: Table, fallback: ColumnFallback, op: number = OP_UPDATE): string {
  const fallbackColumns = table.columns.filter((column) => fallback.droppable.has(column));
  const is = (row: string) =>
    table.key.map((column, i) => `${row}.${id(column)}${table.keyCollates[i]!} IS NEW.${id(column)}`).join(" AND ");
  const values = table.columns.map((column) =>
    fallbackColumns.includes(column)
      ? `, (SELECT now.${id(column)} FROM ${id(table.name)} AS now WHERE ${is("now")})`
      : `, t.${id(column)}`
  ).join("");
  const rows = [
    `${id(table.name)} AS t`,
    ...fallbackColumns.length === 0 ? [] : [`${fallbackRowSql(fallback, fallbackColumns)} now`],
  ].join(", ");
  return `${insertIntoLogSql(table, table.columns)} SELECT ${op}${values} FROM ${rows} WHERE ${is("t")};`;
}

/** Matches a reference to a column of NEW in a capture insert trigger. */
const NEW_COLUMN = /\bNEW\.("(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[^\s,()]+)/gi;

/**
 * Returns the columns of a capture insert trigger as pairs of [name when the trigger was created, current name].
 * Renames are visible because SQLite rewrites `NEW.x` but leaves `val_x` unchanged.
 *
 * After dropping b and renaming c to b, two references are named b. Only the renamed column is returned.
 */
export function parseTriggerColumns(sql: string): [oldName: string, newName: string][] {
  const { items, rest } = splitFirstList(sql);
  const names = items.slice(1).map((name) => unquote(name.trim()).slice("val_".length));
  const values = [...rest.matchAll(NEW_COLUMN)].map(([, name]) => unquote(name!));
  const isRenamed = names.map((name, i) => fold(name) !== fold(values[i]!));
  const taken = new Set(values.filter((_, i) => isRenamed[i]).map(fold));
  return names.map((name, i): [string, string] => [name, values[i]!]).filter(([name], i) =>
    isRenamed[i] || !taken.has(fold(name))
  );
}

/** Splits a capture trigger's name into its original table and its suffix. Returns undefined for any other name. */
export function parseTriggerName(name: string): { table: string; suffix: string } | undefined {
  const match = /^__marmot__(.*?)_(insert|update|key|delete|oldsum_displace|displace|displaced|gone)$/s.exec(name);
  return match && !isUndoTrigger(name) ? { table: match[1]!, suffix: match[2]! } : undefined;
}

/** See undo_triggers.ts. They are named like capture triggers, so that they are removed with those. */
export function isUndoTrigger(name: string): boolean {
  return name.startsWith(PREFIX) && /_undo(insert|update|key|unique|delete)_displace$/.test(name);
}
