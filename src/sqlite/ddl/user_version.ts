/** Reads and writes `PRAGMA user_version`, in which many applications record their last migration. */
import { UnsupportedSchemaError } from "../../core/errors.ts";
import type { Database, Statement } from "../../core/database_interface.ts";

const statements = new WeakMap<Database, Statement>();

export function readUserVersion(db: Database): number {
  let statement = statements.get(db);
  if (statement === undefined) statements.set(db, statement = db.prepare("PRAGMA main.user_version"));
  return Number(statement.get()![0]);
}

/** The new value is committed or rolled back with the current transaction. */
export function writeUserVersion(db: Database, version: number): void {
  // A pragma cannot have parameters, and the value comes from another node.
  if (version !== (version | 0)) {
    throw new UnsupportedSchemaError(`user_version ${JSON.stringify(version)} is not a 32-bit integer`);
  }
  db.prepare(`PRAGMA main.user_version = ${version}`).run();
}
