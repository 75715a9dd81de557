/** Installs the triggers that reject the application's writes on a read-only replica. */
import type { Database } from "../../core/database_interface.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { fold, id, quoteString } from "../driver/quote.ts";

const EVENTS = ["INSERT", "UPDATE", "DELETE"];
const REPLICA_REASON =
  "this node is a read-only Marmot replica; write on another node, or restart Marmot without --read-only";

export function isReadOnlyTrigger(name: string): boolean {
  return name.startsWith(PREFIX) && /_no(insert|update|delete)$/.test(name);
}

/** Returns true if the database's node last ran with --read-only. */
export function isReadOnlyReplica(db: Database): boolean {
  return readTriggers(db).size > 0;
}

/**
 * Makes exactly these tables read-only, using about `maxStatements` DDL statements at most.
 * @returns false if triggers are left for another call
 */
export function installReadOnlyTriggers(db: Database, tables: Iterable<Table>, maxStatements = Infinity): boolean {
  const wanted = new Map([...tables].flatMap(({ name }) => EVENTS.map((event) => buildTrigger(name, event))));
  const existing = readTriggers(db);
  const statements = [
    ...[...existing].filter(([name, sql]) => wanted.get(name) !== sql).map(([name]) => `DROP TRIGGER main.${id(name)}`),
    ...[...wanted].filter(([name, sql]) => existing.get(name) !== sql).map(([, sql]) => sql),
  ];
  for (const sql of statements.slice(0, Math.max(0, maxStatements))) db.exec(sql);
  return statements.length <= Math.max(0, maxStatements);
}

/** Rejects writes to a file whose contents are about to be overwritten. */
export function rejectWrites(db: Database, tables: Iterable<Table>, reason: string): void {
  installReadOnlyTriggers(db, []);
  for (const { name } of tables) for (const event of EVENTS) db.exec(buildTrigger(name, event, reason)[1]);
}

function buildTrigger(table: string, event: string, reason = REPLICA_REASON): [name: string, sql: string] {
  const name = `${PREFIX}${table}_no${fold(event)}`;
  const message = `cannot write to table ${table}: ${reason}`;
  const body = `SELECT RAISE(ABORT, ${quoteString(message)});`;
  return [name, `CREATE TRIGGER ${id(name)} BEFORE ${event} ON ${id(table)} BEGIN ${body} END`];
}

function readTriggers(db: Database): Map<string, string> {
  const rows = db.prepare("SELECT name, sql FROM main.sqlite_schema WHERE type = 'trigger' AND name GLOB '*_no*'")
    .all();
  return new Map(
    rows.map(([name, sql]) => [String(name), String(sql)] as const).filter(([name]) => isReadOnlyTrigger(name)),
  );
}
