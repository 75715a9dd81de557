/** Tracks tables and columns across renames by giving each a stable ID that is the same on all nodes. */
import type { Database } from "../../core/database_interface.ts";
import { rememberLast } from "../../core/maps.ts";
import type { Rename } from "../catalog/renames.ts";
import { COLUMNS_TABLE, readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { fold } from "../driver/quote.ts";
import type { SchemaObject } from "./schema_objects.ts";
import type { TableOrigin } from "./migration_planner.ts";
import { parseTable } from "./normalize.ts";

const METADATA_KEY = "schema_names";

/** The stable IDs of a table and its columns. Stored as JSON; the property names are part of that format. */
export interface TableIds {
  readonly id: string;
  /** Maps each case-folded column name to its ID. */
  readonly columns: Readonly<Record<string, string>>;
}

/** Stable IDs by case-folded table name. */
export type StableIds = Readonly<Record<string, TableIds>>;

const parseStableIds = rememberLast<StableIds>(JSON.parse);

export function readStableIds(db: Database): StableIds {
  return parseStableIds(readMetadata(db, METADATA_KEY) ?? "{}");
}

export function writeStableIds(db: Database, names: StableIds): void {
  const text = JSON.stringify(names);
  if (readMetadata(db, METADATA_KEY) !== text) writeMetadata(db, METADATA_KEY, text);
}

/**
 * Moves the stored IDs of renamed tables and columns to their new names. Call it in the transaction that detected the
 * renames.
 * @param tables Maps old table names to new ones. Both are case-folded.
 * @param columns The renamed columns, listed under the current name of their table.
 */
export function recordRenames(
  db: Database,
  tables: ReadonlyMap<string, string>,
  columns: readonly { readonly table: string; readonly renamed: readonly Rename[] }[],
): void {
  if (readMetadata(db, METADATA_KEY) === undefined || (tables.size === 0 && columns.length === 0)) return;
  const before = readStableIds(db);
  const names: Record<string, TableIds> = { ...before };
  for (const oldName of tables.keys()) delete names[oldName];
  for (const [oldName, newName] of tables) if (before[oldName] !== undefined) names[newName] = before[oldName];
  for (const { table, renamed } of columns) {
    const known = names[fold(table)];
    if (known === undefined) continue;
    const ids = { ...known.columns };
    for (const [oldName] of renamed) delete ids[fold(oldName)];
    for (const [oldName, newName] of renamed) {
      const id = known.columns[fold(oldName)];
      if (id !== undefined) ids[fold(newName)] = id;
    }
    names[fold(table)] = { ...known, columns: ids };
  }
  writeStableIds(db, names);
}

/** Returns IDs for exactly the tables and columns in `objects`, generating an ID for each one that `known` lacks. */
export function assignStableIds(objects: readonly SchemaObject[], known: StableIds, newId: () => string): StableIds {
  return Object.fromEntries(
    objects.filter(({ type }) => type === "table").map(({ name, sql }) => {
      const before = known[fold(name)];
      const columns = [...parseTable(sql).columns.keys()].map((column) => [column, before?.columns[column] ?? newId()]);
      return [fold(name), { id: before?.id ?? newId(), columns: Object.fromEntries(columns) }];
    }),
  );
}

/**
 * Unifies tables and columns that two nodes created independently under the same name since `base`. The remote ID is
 * used, because it was published first.
 */
export function unifyStableIds(local: StableIds, remote: StableIds, base: StableIds): StableIds {
  const known = new Map(Object.values(base).map((table) => [table.id, new Set(Object.values(table.columns))]));
  const localIds = new Set(Object.values(local).map(({ id }) => id));
  const remoteById = Map.groupBy(Object.values(remote), ({ id }) => id);
  return Object.fromEntries(
    Object.entries(local).map(([name, table]) => {
      const isNew = !known.has(table.id);
      const other = isNew && !localIds.has(remote[name]?.id ?? "") ? remote[name] : remoteById.get(table.id)?.[0];
      if (other === undefined) return [name, table];
      const before = known.get(table.id);
      const taken = new Set(Object.values(table.columns));
      const columns = Object.entries(table.columns).map(([column, id]) => {
        const remoteId = other.columns[column];
        return [column, before?.has(id) || remoteId === undefined || taken.has(remoteId) ? id : remoteId];
      });
      return [name, { id: other.id, columns: Object.fromEntries(columns) }];
    }),
  );
}

/**
 * Matches the tables and columns of two schemas by ID, and returns the origin of each retained table.
 * @param fills Backfill values as SQL, by column ID.
 */
export function findTableOrigins(
  previous: StableIds,
  current: StableIds,
  fills: Readonly<Record<string, string>>,
): Map<string, TableOrigin> {
  const before = new Map(Object.entries(previous).map(([name, table]) => [table.id, { name, table }]));
  return new Map(
    Object.entries(current).flatMap(([name, { id, columns }]) => {
      const found = before.get(id);
      if (found === undefined) return [];
      const names = new Map(Object.entries(found.table.columns).map(([column, columnId]) => [columnId, column]));
      const pairs = Object.entries(columns).flatMap(([column, columnId]) => {
        const oldName = names.get(columnId);
        return oldName === undefined ? [] : [[column, oldName] as const];
      });
      const filled = Object.entries(columns).flatMap(([column, columnId]) =>
        fills[columnId] === undefined ? [] : [[column, fills[columnId]] as const]
      );
      return [[name, { table: found.name, columns: new Map(pairs), fills: new Map(filled) }]];
    }),
  );
}

/** Maps the former to the current name of each table whose former name, or that of a column, now means another one. */
export function findReusedNames(previous: StableIds, current: StableIds): Map<string, string> {
  const reused = [...findTableOrigins(previous, current, {})].filter(([name, { table, columns }]) =>
    (name !== table && table in current) ||
    Object.keys(previous[table]!.columns).some((one) => one in current[name]!.columns && columns.get(one) !== one)
  );
  return new Map(reused.map(([name, { table }]) => [table, name]));
}

/** Matches a constant DEFAULT, which gives every row the same value. */
const CONSTANT_DEFAULT_PATTERN = /^(-?[\d.]+|'(?:[^']|'')*')$/;

/** Returns the values with which migrations backfilled the new columns, as SQL by column ID. */
export function readBackfills(db: Database, names: StableIds, isNew: (id: string) => boolean): Record<string, string> {
  const selectBackfill = db.prepare(
    `SELECT quote(fill) FROM ${COLUMNS_TABLE} WHERE table_name = ? AND name = ? AND fill IS NOT NULL`,
  );
  const selectDefault = db.prepare("SELECT dflt_value FROM pragma_table_info(?, 'main') WHERE name = ? COLLATE NOCASE");
  return Object.fromEntries(
    Object.entries(names).flatMap(([table, { columns }]) =>
      Object.entries(columns).filter(([, id]) => isNew(id)).flatMap(([column, id]) => {
        const fill = String((selectBackfill.get(table, column) ?? selectDefault.get(table, column))?.[0] ?? "");
        return selectBackfill.get(table, column) !== undefined || CONSTANT_DEFAULT_PATTERN.test(fill)
          ? [[id, fill]]
          : [];
      })
    ),
  );
}

/** Converts backfill values by column ID to a list of [table, column, value]. */
export function listBackfills(names: StableIds, fills: Readonly<Record<string, string>>): [string, string, string][] {
  return Object.entries(names).flatMap(([table, { columns }]) =>
    Object.entries(columns).flatMap(([column, id]): [string, string, string][] => {
      return fills[id] === undefined ? [] : [[table, column, fills[id]]];
    })
  );
}
