/** How each table gets its ids, and the cure where two nodes may give the same. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { commandProblem, findDatabase } from "../../state/data_directory.ts";
import { addAutoincrement, integrityOf } from "../../sqlite/catalog/autoincrement.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { IdLanes, isAutoincrement, nextIds, readCaptured } from "../../sqlite/metadata/id_partitions.ts";
import { hasOwnTables } from "../../sqlite/catalog/internal_tables.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { readSchema, type Table } from "../../sqlite/catalog/introspect.ts";
import type { Database } from "../../core/database_interface.ts";

/** How long another process's lock is waited for, ms */
const BUSY_TIMEOUT_MS = 10_000;

export interface TableIds {
  readonly table: string;
  /**
   * given: by the application. apart: by the database, from the node's own lane. colliding: by the database, the same on two
   * nodes sooner or later. local: the table is not replicated
   */
  readonly kind: "given" | "apart" | "colliding" | "local";
  /** where the database gives them, and never one twice */
  readonly next?: bigint | undefined;
}

/** @throws MarmotError (database) */
export function readIds(dbPath: string): TableIds[] {
  return withDatabase(dbPath, { readOnly: true }, (db) => {
    const next = nextIds(db);
    const { tables, skipped } = readSchema(db, false);
    const captured = hasOwnTables(db) ? new Set(readCaptured(db).tables.map(({ name }) => fold(name))) : undefined;
    const kindOf = (table: Table) => {
      if (captured?.has(fold(table.name)) === false) return "local";
      if (!table.assignedKey) return "given";
      return isAutoincrement(table) ? "apart" : "colliding";
    };
    const found = [...tables.values()].map((table): TableIds => {
      const kind = kindOf(table);
      return { table: table.name, kind, next: kind === "apart" ? next.get(table.name) : undefined };
    });
    const rest = skipped.map(({ name }): TableIds => ({ table: name, kind: "local" }));
    return [...found, ...rest].sort((a, b) => a.table < b.table ? -1 : 1);
  });
}

/**
 * Gives a table AUTOINCREMENT, while applications and Marmot go on.
 * @throws MarmotError (usage) for a table that can't have it, (refused) for one whose text is not understood
 */
export function makeAutoincrement(dbPath: string, name: string): void {
  withDatabase(dbPath, { editsSchema: true }, (db) => {
    const table = readSchema(db, false).tables.get(fold(name));
    if (table === undefined) throw usage(name, "there is no such table with a primary key");
    if (!table.assignedKey) throw usage(name, "its key is not INTEGER PRIMARY KEY, so the application gives it");
    if (isAutoincrement(table)) throw usage(name, "it has that already");
    const steer = () => {
      if (!hasOwnTables(db)) return;
      const { tables, names } = readCaptured(db);
      new IdLanes(db).install(tables, names);
    };
    if (!addAutoincrement(db, table.name, table.sql, steer)) {
      throw new MarmotError(
        `Cannot add AUTOINCREMENT to ${name}: the text of its CREATE TABLE is not understood. Rebuild the table with your ` +
          "migration tool.",
        EXIT.refused,
      );
    }
    const state = integrityOf(db);
    if (state !== "ok") throw new MarmotError(`Cannot trust ${dbPath}: ${state}. Restore a backup.`, EXIT.database);
  });
}

function withDatabase<T>(
  dbPath: string,
  options: { readonly readOnly?: boolean; readonly editsSchema?: boolean },
  action: (db: Database) => T,
): T {
  const place = findDatabase(dbPath, false);
  try {
    const db = openDatabase(place.dbPath, { busyTimeoutMs: BUSY_TIMEOUT_MS, ...options });
    try {
      return action(db);
    } finally {
      db.close();
    }
  } catch (error) {
    throw commandProblem(dbPath, error);
  }
}

function usage(table: string, reason: string): MarmotError {
  return new MarmotError(`Cannot add AUTOINCREMENT to ${table}: ${reason}. See marmot ids.`, EXIT.usage);
}
