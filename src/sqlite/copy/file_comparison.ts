/** Compares a database without internal tables with another copy. AUTOINCREMENT and its counters do not count. */
import type { Database } from "../../core/database_interface.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { getExclusionReason, type TablePatterns } from "../../core/table_filter.ts";
import { PREFIX, readSchema } from "../catalog/introspect.ts";
import { listStoredTables } from "../ddl/migration_tables.ts";
import { fold, id } from "../driver/quote.ts";
import { hasRows } from "../metadata/capture_gaps.ts";
import { readNextIds } from "../metadata/id_partitions.ts";
import { readMirroredTables, readVirtualTables } from "../mirror/virtual_tables.ts";
import type { TableDigests } from "./content_digest.ts";

const NO_PATTERNS: TablePatterns = { include: [], exclude: [] };
/** These shadow tables have rows even if their virtual table is empty. */
const BOOKKEEPING_SUFFIX = /_(config|data|info|node|stat)$/;

export function combineDigests(tables: TableDigests): string {
  return sha256Hex(JSON.stringify(Object.entries(tables).sort()));
}

/** Returns true if the database has only empty tables and a migration history, as a framework's setup leaves it. */
export function isBlank(db: Database): boolean {
  const tables = [...readSchema(db, false, true).tables.values()]
    .filter((table) => getExclusionReason(table.name, NO_PATTERNS, table) === undefined);
  return ![...tables, ...readVirtualTables(db).supported].some(({ name }) => hasRows(db, name));
}

/** Returns true if a blank database has what only a clone carries: used IDs, or rows in tables that cannot replicate. */
export function hasUnreplicatedData(db: Database): boolean {
  const { tables } = readSchema(db, false, true);
  const counted = new Set([...readNextIds(db)].filter(([, next]) => next > 1n).map(([name]) => fold(name)));
  return listStoredTables(db)
    .filter((name) => getExclusionReason(name, NO_PATTERNS, tables.get(name)) === undefined)
    .some((name) => counted.has(name) || (!BOOKKEEPING_SUFFIX.test(name) && hasRows(db, name)));
}

/**
 * Lists what digests do not reveal: the objects and columns that only the snapshot has, which adopting `db` could drop
 * on all nodes, and the virtual tables whose row counts differ.
 */
export function listMissingObjects(db: Database, snapshot: Database, patterns: TablePatterns): string[] {
  const sql = `SELECT tbl_name, object.name || ifnull('.' || field.name, '') FROM main.sqlite_schema AS object
    LEFT JOIN pragma_table_info(iif(object.type = 'table' AND rootpage > 0, object.name, '')) AS field
    WHERE object.name NOT GLOB 'sqlite_*' AND object.name NOT GLOB '${PREFIX}*'`;
  const list = (source: Database) =>
    source.prepare(sql).all().filter(([table]) => getExclusionReason(String(table), patterns) === undefined)
      .map(([, name]) => fold(String(name)));
  const own = new Set(list(db));
  const count = (source: Database, table: string) => source.prepare(`SELECT count(*) FROM main.${id(table)}`).get()![0];
  const virtual = readMirroredTables(snapshot).map(({ name }) => fold(name))
    .filter((name) => own.has(name) && count(db, name) !== count(snapshot, name));
  return [...list(snapshot).filter((name) => !own.has(name)), ...virtual];
}
