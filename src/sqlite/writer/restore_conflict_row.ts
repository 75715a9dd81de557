/** Writes a row as an application would: through its triggers and constraints, and captured by Marmot. */
import type { Database } from "../../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { SqlValue, TableChanges } from "../../wire/change.ts";
import type { ConflictKind } from "../metadata/conflicts.ts";
import { Names } from "../metadata/schema_history.ts";
import { fold, id } from "../driver/quote.ts";
import { readSchema, type Schema, type Table } from "../catalog/introspect.ts";
import { placeholder, toDriver } from "../driver/values.ts";

/** Columns as they are called now, with their values. */
type Row = readonly (readonly [column: string, value: SqlValue])[];

/**
 * @param row a table with one change
 * @param lostBy a row that lost by an update is written over what stayed; any other one is gone from the table, and must not
 * take the place of whatever has its key now. Where the database gives ids, one that was inserted beside another gets a new one
 * @returns what was done
 * @throws MarmotError (refused) when the table can't take it
 */
export function restoreRow(db: Database, row: TableChanges, lostBy: ConflictKind): string {
  const schema = readSchema(db, true);
  const names = Names.read(db);
  const table = schema.tables.get(fold(names.current(row.table)?.name ?? row.table));
  if (table === undefined) {
    throw new MarmotError(`Cannot restore the row: there is no table ${row.table} here.`, EXIT.refused);
  }
  const isIdGiven = table.assignedKey || table.key[0] === table.rowid;
  const getsId = lostBy === "insert/insert" && isIdGiven;
  const whole = rowNow(row, table, names);
  const given = getsId ? whole.filter(([column]) => !table.key.includes(column)) : whole;
  const replaces = lostBy === "update/update";
  if (!replaces && !getsId) refuseTaken(db, schema, table, whole);
  write(db, schema, table, given, replaces);
  if (!getsId) return `Restored the row in ${table.name}.`;
  return `Restored it as a new row of ${table.name}, with id ${db.prepare("SELECT last_insert_rowid()").get()![0]}.`;
}

/** What is gone without a successor is left out. */
function rowNow({ columns, changes }: TableChanges, table: Table, names: Names): Row {
  const present = new Map(table.columns.map((column) => [fold(column), column]));
  return columns.flatMap((column, place) => {
    const now = names.currentColumn(table.name, column, new Set(present.keys()));
    return now == null ? [] : [[present.get(now)!, changes[0]!.values[place]!] as const];
  });
}

function write(db: Database, { encoding }: Schema, table: Table, given: Row, replaces: boolean): void {
  const marks = given.map(([, value]) => placeholder(value, encoding)).join(", ");
  const list = given.map(([column]) => id(column)).join(", ");
  const set = given.map(([column]) => `${id(column)} = excluded.${id(column)}`).join(", ");
  const key = table.key.map((column, i) => id(column) + table.keyCollates[i]!).join(", ");
  const onConflict = replaces ? ` ON CONFLICT (${key}) DO UPDATE SET ${set}` : "";
  // a constraint that ignores or replaces rows would leave out this one, or delete another, without a word
  const sql = `INSERT OR ABORT INTO main.${id(table.name)}(${list}) VALUES (${marks})${onConflict}`;
  try {
    db.prepare(sql).run(...given.map(([, value]) => toDriver(value, encoding)));
  } catch (cause) {
    const reason = errorMessage(cause);
    throw new MarmotError(`Cannot restore the row: ${reason}. Change or delete what is in its way.`, EXIT.refused, {
      cause,
    });
  }
}

function refuseTaken(db: Database, { encoding }: Schema, { name, key, keyCollates }: Table, row: Row): void {
  const values = key.map((column) => row.find(([given]) => given === column)?.[1] ?? null);
  const same = key.map((column, i) => `${id(column)}${keyCollates[i]!} IS ${placeholder(values[i]!, encoding)}`);
  const found = db.prepare(`SELECT 1 FROM main.${id(name)} WHERE ${same.join(" AND ")}`)
    .get(...values.map((value) => toDriver(value, encoding)));
  if (found === undefined) return;
  throw new MarmotError(
    `Cannot restore the row: another one has its key in ${name} (${key.join(", ")}) now. ` +
      "Insert it under another key, or change that one; `marmot conflicts --json` shows its values.",
    EXIT.refused,
  );
}
