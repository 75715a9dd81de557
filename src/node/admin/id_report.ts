/** Implements `marmot ids`, which reports how each table gets its IDs and adds AUTOINCREMENT where they can collide. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { findDatabase, toCommandError } from "../../state/data_directory.ts";
import { addAutoincrement, runIntegrityCheck } from "../../sqlite/catalog/autoincrement.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { IdSequences, isAutoincrement, readCapturedTables, readNextIds } from "../../sqlite/metadata/id_partitions.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { readSchema, type Table } from "../../sqlite/catalog/introspect.ts";
import type { Database } from "../../core/database_interface.ts";

/** How long to wait for another process's lock. */
const BUSY_TIMEOUT_MS = 10_000;

export interface TableIdReport {
  readonly table: string;
  /**
   * How the table gets its IDs:
   * - "given": the application supplies them.
   * - "apart": SQLite assigns them from this node's ID partition.
   * - "colliding": SQLite assigns them without a partition, so two nodes will eventually use the same ID.
   * - "local": the table is not replicated.
   */
  readonly kind: "given" | "apart" | "colliding" | "local";
  /** The next ID that SQLite will assign. Only set for kind "apart". */
  readonly next?: bigint | undefined;
}

/**
 * Reports how each table gets its IDs, sorted by table name.
 * @throws MarmotError (database) if the database cannot be read
 */
export function readIdReport(dbPath: string): TableIdReport[] {
  return withDatabase(dbPath, { readOnly: true }, (db) => {
    const next = readNextIds(db);
    const { tables, skipped } = readSchema(db, false);
    const captured = hasInternalTables(db)
      ? new Set(readCapturedTables(db).tables.map(({ name }) => fold(name)))
      : undefined;
    const classify = (table: Table) => {
      if (captured?.has(fold(table.name)) === false) return "local";
      if (!table.assignedKey) return "given";
      return isAutoincrement(table) ? "apart" : "colliding";
    };
    const reports = [...tables.values()].map((table): TableIdReport => {
      const kind = classify(table);
      return { table: table.name, kind, next: kind === "apart" ? next.get(table.name) : undefined };
    });
    const unsupported = skipped.map(({ name }): TableIdReport => ({ table: name, kind: "local" }));
    return [...reports, ...unsupported].sort((a, b) => a.table < b.table ? -1 : 1);
  });
}

/**
 * Adds AUTOINCREMENT to a table. Applications and Marmot can keep running.
 * @throws MarmotError (usage) if the table is not eligible, or (refused) if its definition cannot be parsed
 */
export function enableAutoincrement(dbPath: string, name: string): void {
  withDatabase(dbPath, { editsSchema: true }, (db) => {
    const table = readSchema(db, false).tables.get(fold(name));
    if (table === undefined) throw ineligibleTableError(name, "the table does not exist or has no primary key");
    if (!table.assignedKey) {
      throw ineligibleTableError(name, "its key is not an INTEGER PRIMARY KEY, so the application supplies the IDs");
    }
    if (isAutoincrement(table)) throw ineligibleTableError(name, "the table already uses AUTOINCREMENT");
    const installIdTriggers = () => {
      if (!hasInternalTables(db)) return;
      const { tables, names } = readCapturedTables(db);
      new IdSequences(db).install(tables, names);
    };
    if (!addAutoincrement(db, table.name, table.sql, installIdTriggers)) {
      throw new MarmotError(
        `Cannot add AUTOINCREMENT to ${name}: its CREATE TABLE statement could not be parsed. Rebuild the table with your ` +
          "migration tool.",
        EXIT.refused,
      );
    }
    const state = runIntegrityCheck(db);
    if (state !== "ok") {
      throw new MarmotError(
        `Cannot use ${dbPath}: the integrity check failed (${state}). Restore a backup.`,
        EXIT.database,
      );
    }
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
    throw toCommandError(dbPath, error);
  }
}

function ineligibleTableError(table: string, reason: string): MarmotError {
  return new MarmotError(
    `Cannot add AUTOINCREMENT to ${table}: ${reason}. Run \`marmot ids\` to list the tables.`,
    EXIT.usage,
  );
}
