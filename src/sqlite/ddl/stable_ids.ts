/** Tracks tables and columns across renames by giving each a stable ID that is the same on all nodes. */
import type { Database } from "../../core/database_interface.ts";
import type { ColumnRename } from "../changelog/log_migration.ts";
import { COLUMNS, readFact, writeFact } from "../catalog/internal_tables.ts";
import { fold } from "../driver/quote.ts";
import type { SchemaObject } from "./schema_objects.ts";
import type { Origin } from "./migration_planner.ts";
import { readTable } from "./normalize.ts";

const FACT = "schema_names";

/** The stable IDs of a table and its columns. Stored as JSON; the property names are part of that format. */
export interface TableNames {
  readonly id: string;
  /** Maps each case-folded column name to its ID. */
  readonly columns: Readonly<Record<string, string>>;
}

/** Stable IDs by case-folded table name. */
export type Names = Readonly<Record<string, TableNames>>;

export function readNames(db: Database): Names {
  return JSON.parse(readFact(db, FACT) ?? "{}");
}

export function writeNames(db: Database, names: Names): void {
  const text = JSON.stringify(names);
  if (readFact(db, FACT) !== text) writeFact(db, FACT, text);
}

/**
 * Moves the stored IDs of renamed tables and columns to their new names. Call it in the transaction that detected the
 * renames.
 * @param tables Maps old table names to new ones. Both are case-folded.
 * @param columns The renamed columns, listed under the current name of their table.
 */
export function keepNames(
  db: Database,
  tables: ReadonlyMap<string, string>,
  columns: readonly { readonly table: string; readonly renamed: readonly ColumnRename[] }[],
): void {
  if (readFact(db, FACT) === undefined || (tables.size === 0 && columns.length === 0)) return;
  const before = readNames(db);
  const names: Record<string, TableNames> = { ...before };
  for (const then of tables.keys()) delete names[then];
  for (const [then, now] of tables) if (before[then] !== undefined) names[now] = before[then];
  for (const { table, renamed } of columns) {
    const known = names[fold(table)];
    if (known === undefined) continue;
    const ids = { ...known.columns };
    for (const [then] of renamed) delete ids[fold(then)];
    for (const [then, now] of renamed) {
      const id = known.columns[fold(then)];
      if (id !== undefined) ids[fold(now)] = id;
    }
    names[fold(table)] = { ...known, columns: ids };
  }
  writeNames(db, names);
}

/** Returns IDs for exactly the tables and columns in `objects`, generating an ID for each one that `known` lacks. */
export function namesOf(objects: readonly SchemaObject[], known: Names, newId: () => string): Names {
  return Object.fromEntries(
    objects.filter(({ type }) => type === "table").map(({ name, sql }) => {
      const before = known[fold(name)];
      const columns = [...readTable(sql).columns.keys()].map((column) => [column, before?.columns[column] ?? newId()]);
      return [fold(name), { id: before?.id ?? newId(), columns: Object.fromEntries(columns) }];
    }),
  );
}

/**
 * Unifies tables and columns that two nodes created independently under the same name since `base`. The remote ID is
 * used, because it was published first.
 */
export function joinNames(mine: Names, theirs: Names, base: Names): Names {
  const known = new Map(Object.values(base).map((table) => [table.id, new Set(Object.values(table.columns))]));
  const here = new Set(Object.values(mine).map(({ id }) => id));
  return Object.fromEntries(
    Object.entries(mine).map(([name, table]) => {
      const isNew = !known.has(table.id);
      const other = isNew && !here.has(theirs[name]?.id ?? "")
        ? theirs[name]
        : Object.values(theirs).find(({ id }) => id === table.id);
      if (other === undefined) return [name, table];
      const before = known.get(table.id);
      const taken = new Set(Object.values(table.columns));
      const columns = Object.entries(table.columns).map(([column, id]) => {
        const there = other.columns[column];
        return [column, before?.has(id) || there === undefined || taken.has(there) ? id : there];
      });
      return [name, { id: other.id, columns: Object.fromEntries(columns) }];
    }),
  );
}

/**
 * Matches the tables and columns of two schemas by ID, and returns the origin of each retained table.
 * @param fills Backfill values as SQL, by column ID.
 */
export function originsOf(then: Names, now: Names, fills: Readonly<Record<string, string>>): Map<string, Origin> {
  const before = new Map(Object.entries(then).map(([name, table]) => [table.id, { name, table }]));
  return new Map(
    Object.entries(now).flatMap(([name, { id, columns }]) => {
      const found = before.get(id);
      if (found === undefined) return [];
      const names = new Map(Object.entries(found.table.columns).map(([column, columnId]) => [columnId, column]));
      const pairs = Object.entries(columns).flatMap(([column, columnId]) => {
        const was = names.get(columnId);
        return was === undefined ? [] : [[column, was] as const];
      });
      const filled = Object.entries(columns).flatMap(([column, columnId]) =>
        fills[columnId] === undefined ? [] : [[column, fills[columnId]] as const]
      );
      return [[name, { table: found.name, columns: new Map(pairs), fills: new Map(filled) }]];
    }),
  );
}

/** Matches a constant DEFAULT, which gives every row the same value. */
const CONSTANT = /^(-?[\d.]+|'(?:[^']|'')*')$/;

/** Returns the values with which migrations backfilled the new columns, as SQL by column ID. */
export function fillsOf(db: Database, names: Names, isNew: (id: string) => boolean): Record<string, string> {
  const query = db.prepare(`SELECT quote(fill) FROM ${COLUMNS} WHERE table_name = ? AND name = ? AND fill IS NOT NULL`);
  const other = db.prepare("SELECT dflt_value FROM pragma_table_info(?, 'main') WHERE name = ? COLLATE NOCASE");
  return Object.fromEntries(
    Object.entries(names).flatMap(([table, { columns }]) =>
      Object.entries(columns).filter(([, id]) => isNew(id)).flatMap(([column, id]) => {
        const fill = String((query.get(table, column) ?? other.get(table, column))?.[0] ?? "");
        return query.get(table, column) !== undefined || CONSTANT.test(fill) ? [[id, fill]] : [];
      })
    ),
  );
}

/** Converts backfill values by column ID to a list of [table, column, value]. */
export function fillsByName(names: Names, fills: Readonly<Record<string, string>>): [string, string, string][] {
  return Object.entries(names).flatMap(([table, { columns }]) =>
    Object.entries(columns).flatMap(([column, id]): [string, string, string][] => {
      return fills[id] === undefined ? [] : [[table, column, fills[id]]];
    })
  );
}
