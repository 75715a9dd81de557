/**
 * Restores the losing row of a conflict as an ordinary application write, which fires triggers, checks constraints and
 * is captured for replication.
 */
import type { Database, DriverValue } from "../../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { isIdenticalValue, type SqlValue, type TableChanges } from "../../wire/change.ts";
import { isReadOnlyReplica } from "../changelog/read_only_triggers.ts";
import { isStatementRejected } from "../driver/connection.ts";
import type { ConflictKind } from "../metadata/conflicts.ts";
import { readMergePolicy, resolveTablePolicy } from "../metadata/merge_policy.ts";
import { SchemaHistory } from "../metadata/schema_history.ts";
import { fold, id } from "../driver/quote.ts";
import { readSchema, type Schema, type Table } from "../catalog/introspect.ts";
import { placeholder, toDriver } from "../driver/values.ts";
import { COUNT_COLUMN, decodeCount, isCounted } from "../../wire/counted_rows.ts";
import { CopyFinder } from "../catalog/row_matcher.ts";
import { MirrorTable } from "../mirror/mirror_table.ts";
import { readMirroredTables } from "../mirror/virtual_tables.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import { protectNewerEdits } from "./newer_edits.ts";

/** Every node has the conflict, and two that restore it concurrently can assign different keys. */
const DUPLICATE_ADVICE = "If this conflict was also restored on another node, delete one of the two rows.";

/** Pairs of current column name and value. */
type Row = readonly (readonly [column: string, value: SqlValue])[];

/**
 * Writes a losing row back to its table. The loser of an update/update conflict sets only the columns in which it
 * differs from the winner, so that later edits of other columns remain. Any other loser is inserted and never replaces a
 * row that now has its key. The loser of an insert/insert conflict gets a new ID if SQLite assigns the table's IDs.
 * @param row The losing row, as a table with one change.
 * @param force Replace values that were written after the conflict, and log them. Otherwise they cause a refusal.
 * @returns A description of the result for the user.
 * @throws MarmotError with `EXIT.refused` if the row cannot be written.
 */
export function restoreRow(
  db: Database,
  row: TableChanges,
  conflictKind: ConflictKind,
  winner?: TableChanges,
  force = false,
): string {
  if (isReadOnlyReplica(db)) {
    throw new MarmotError(
      "Cannot restore the row: this node is a read-only replica. Run the command on another node.",
      EXIT.refused,
    );
  }
  const schema = readSchema(db, true);
  const names = SchemaHistory.read(db);
  const table = schema.tables.get(fold(names.resolveTable(row.table)?.name ?? row.table));
  if (table === undefined) {
    throw new MarmotError(`Cannot restore the row: table ${row.table} does not exist on this node.`, EXIT.refused);
  }
  const virtual = readMirroredTables(db).find(({ mirror }) => mirror === table.name);
  if (virtual !== undefined) new MirrorTable(db, virtual).createTriggers();
  const hasAssignedId = table.assignedKey || table.key[0] === table.rowid;
  const fullRow = mapToCurrentColumns(row, table, names);
  const omitted = row.changes[0]!.omitted?.map((index) => row.columns[index]!) ?? [];
  if (omitted.length > 0 && conflictKind !== "update/update") {
    throw new MarmotError(
      `Cannot restore the row: the conflict log lacks the large value in ${omitted.join(", ")}, which the losing ` +
        "update did not change. Take it from a backup and insert the row yourself. `marmot conflicts --json` shows " +
        "the other values.",
      EXIT.refused,
    );
  }
  if (isCounted(table)) return restoreCopies(db, schema, table, fullRow);
  if (conflictKind === "skipped") return restoreSkipped(db, schema, table, fullRow, row);
  if (conflictKind === "update/update" || (conflictKind === "rewound" && winner !== undefined)) {
    const won = new Map(winner && mapToCurrentColumns(winner, table, names));
    // The larger value of a --max column was kept, whichever change won.
    const { max, sum } = resolveTablePolicy(readMergePolicy(db), table, names);
    const lost = fullRow.filter(([column, value]) =>
      !max.includes(fold(column)) && !(won.has(column) && isIdenticalValue(won.get(column)!, value))
    );
    // Sums that were added up are logged only because another column conflicts.
    const others = lost.filter(([column]) => !sum.includes(fold(column)));
    const restored = conflictKind === "update/update" && others.length > 0 ? others : lost;
    const current = readExistingRow(db, schema, table, fullRow);
    protectNewerEdits(db, { table, current, lost: new Map(restored), won }, force);
    return restoreColumns(db, schema, table, fullRow, restored);
  }
  // Another node may have assigned the ID of a rewound insert since.
  const needsNewId = hasAssignedId &&
    (conflictKind === "insert/insert" || conflictKind === "rewound" && hasKey(db, schema, table, fullRow));
  const toWrite = needsNewId ? fullRow.filter(([column]) => !table.key.includes(column)) : fullRow;
  if (!needsNewId) assertKeyUnused(db, schema, table, fullRow);
  insertRow(db, schema, table, toWrite);
  if (!needsNewId) return `Restored the row in ${table.name}.`;
  const [newId] = db.prepare("SELECT last_insert_rowid()").get()!;
  return `Restored the row in ${table.name} as a new row with ID ${newId}. ${DUPLICATE_ADVICE}`;
}

/** Returns the current values of the row that has the key of `row`. */
function readExistingRow(db: Database, { encoding }: Schema, table: Table, row: Row): SqlValue[] {
  const current = new RowFinder(db, table, encoding).read(pickKey(table, row));
  if (current !== undefined) return current;
  throw new MarmotError(
    `Cannot restore the row: it has since been deleted from ${table.name}. To bring it back, insert it yourself. ` +
      "`marmot conflicts --json` shows its values.",
    EXIT.refused,
  );
}

/** Sets the `lost` columns of the row that has the key of `row`. */
function restoreColumns(db: Database, schema: Schema, table: Table, row: Row, lost: Row): string {
  if (lost.length === 0) return `The conflict lost no value that ${table.name} still stores. Nothing was changed.`;
  const { encoding } = schema;
  const key = matchKey(schema, table, row);
  const set = lost.map(([column, value]) => `${id(column)} = ${placeholder(value, encoding)}`).join(", ");
  const values = [...lost.map(([, value]) => toDriver(value, encoding)), ...key.values];
  write(db, `UPDATE OR ABORT main.${id(table.name)} SET ${set} WHERE ${key.sql}`, values);
  return `Restored the row in ${table.name}: ${lost.map(([column]) => column).join(", ")}.`;
}

/** Inserts copies of a row until a counted table has as many as the losing change specified. It never deletes any. */
function restoreCopies(db: Database, schema: Schema, table: Table, row: Row): string {
  const values = new Map(row);
  const key = table.key.map((column) => values.get(column) ?? null);
  const existing = new CopyFinder(db, table, schema.encoding).findRowids(key).length;
  const missing = decodeCount(values.get(COUNT_COLUMN)) - existing;
  const stored = row.filter(([column]) => column !== COUNT_COLUMN);
  for (let copy = 0; copy < missing; copy++) insertRow(db, schema, table, stored);
  return missing > 0 ? `Restored the row in ${table.name}.` : `The row already exists in ${table.name}.`;
}

/** Inserts the missing copies of a row that lacks the table's key. Gap repair may have transferred them already. */
function restoreSkipped(db: Database, schema: Schema, table: Table, row: Row, original: TableChanges): string {
  const conditions = row.map(([column, value]) =>
    `${id(column)} COLLATE BINARY IS ${placeholder(value, schema.encoding)}`
  );
  const [existing] = db.prepare(`SELECT count(*) FROM main.${id(table.name)} WHERE ${conditions.join(" AND ")}`)
    .get(...row.map(([, value]) => toDriver(value, schema.encoding)))!;
  const missing = (isCounted(original) ? decodeCount(original.changes[0]!.values[0]) : 1) - Number(existing);
  // The entry does not show which values the write changed, and the others may be older than the migration.
  if (missing > 0 && hasKey(db, schema, table, row)) {
    throw new MarmotError(
      `Cannot restore the row: ${table.name} has a row with this key. \`marmot conflicts --json\` shows the skipped ` +
        "values. Set those that you need with UPDATE, and then dismiss the conflict.",
      EXIT.refused,
    );
  }
  for (let copy = 0; copy < missing; copy++) insertRow(db, schema, table, row);
  return missing > 0
    ? `Restored the row in ${table.name}. ${DUPLICATE_ADVICE}`
    : `The row already exists in ${table.name}.`;
}

/** Maps the row's values to the table's current column names, omitting dropped columns. */
export function mapToCurrentColumns({ columns, changes }: TableChanges, table: Table, names: SchemaHistory): Row {
  const present = new Map(table.columns.map((column) => [fold(column), column]));
  return columns.flatMap((column, index) => {
    const currentName = names.resolveColumn(table.name, column, new Set(present.keys()));
    return currentName == null || changes[0]!.omitted?.includes(index)
      ? []
      : [[present.get(currentName)!, changes[0]!.values[index]!] as const];
  });
}

function insertRow(db: Database, { encoding }: Schema, table: Table, row: Row): void {
  const placeholders = row.map(([, value]) => placeholder(value, encoding)).join(", ");
  const list = row.map(([column]) => id(column)).join(", ");
  const values = row.map(([, value]) => toDriver(value, encoding));
  write(db, `INSERT OR ABORT INTO main.${id(table.name)}(${list}) VALUES (${placeholders})`, values);
}

/** @param sql must have OR ABORT, or an IGNORE or REPLACE constraint would silently skip this row or delete another */
function write(db: Database, sql: string, values: readonly DriverValue[]): void {
  try {
    db.prepare(sql).run(...values);
  } catch (cause) {
    // A full disk or a lock has its own remedy.
    if (!isStatementRejected(cause)) throw cause;
    const message = `Cannot restore the row: ${
      errorMessage(cause)
    }. Change or delete the conflicting data and try again.`;
    throw new MarmotError(message, EXIT.refused, { cause });
  }
}

export function pickKey({ key }: Table, row: Row): SqlValue[] {
  return key.map((column) => row.find(([candidate]) => candidate === column)?.[1] ?? null);
}

/** Returns the condition that selects the row with the key of `row`, and its parameters. */
function matchKey({ encoding }: Schema, table: Table, row: Row) {
  const { key, keyCollates } = table;
  const values = pickKey(table, row);
  const conditions = key.map((column, i) => `${id(column)}${keyCollates[i]!} IS ${placeholder(values[i]!, encoding)}`);
  return { sql: conditions.join(" AND "), values: values.map((value) => toDriver(value, encoding)) };
}

function hasKey(db: Database, schema: Schema, table: Table, row: Row): boolean {
  const { sql, values } = matchKey(schema, table, row);
  return db.prepare(`SELECT 1 FROM main.${id(table.name)} WHERE ${sql}`).get(...values) !== undefined;
}

function assertKeyUnused(db: Database, schema: Schema, table: Table, row: Row): void {
  if (!hasKey(db, schema, table, row)) return;
  const { name, key } = table;
  throw new MarmotError(
    `Cannot restore the row: another row in ${name} now has the same key (${key.join(", ")}). ` +
      "Insert the row under a different key, or change the key of the existing row. " +
      "`marmot conflicts --json` shows the values to restore.",
    EXIT.refused,
  );
}
