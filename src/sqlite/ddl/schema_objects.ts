/**
 * Reads and compares the schema objects that are replicated. These are the application's objects, without the internal
 * objects of SQLite, Marmot and other tools.
 */
import type { Database } from "../../core/database_interface.ts";
import { isNodeLocalTable } from "../../core/table_filter.ts";
import { tokenize } from "../catalog/sql_scanner.ts";
import { fold } from "../driver/quote.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { usesLegacyNames } from "../catalog/name_rules.ts";
import { isVirtualTable, normalizeSql } from "./normalize.ts";

export const OBJECT_TYPES = ["table", "index", "view", "trigger"] as const;
export type ObjectType = typeof OBJECT_TYPES[number];

/** A row of sqlite_schema. */
export interface SchemaObject {
  readonly type: ObjectType;
  readonly name: string;
  /** The table that the object belongs to. */
  readonly table: string;
  readonly sql: string;
}

/** Returns a case-insensitive key that identifies an object, such as "table users". */
export function objectKey({ type, name }: Pick<SchemaObject, "type" | "name">): string {
  return `${type} ${fold(name)}`;
}

/** Reads the replicated schema objects in creation order. */
export function readSchemaObjects(db: Database, legacyNames: boolean = usesLegacyNames(db)): SchemaObject[] {
  // Marmot's objects are most of the text, so SQLite skips them.
  const rows = db.prepare(
    `SELECT type, name, tbl_name, sql FROM main.sqlite_schema WHERE name NOT GLOB '${PREFIX}*' AND sql IS NOT NULL`,
  ).all();
  const objects = rows.map((row) => {
    const [type, name, table, sql] = row.map(String) as [ObjectType, string, string, string];
    return { type, name, table, sql };
  });
  const isExcluded = createExclusionFilter(db, objects);
  return objects.filter(({ name, table }) =>
    ![name, table].some((one) => isExcluded(fold(one)) || isNodeLocalTable(one, legacyNames))
  );
}

/**
 * Returns a predicate for the case-folded names that are not replicated. Shadow tables are excluded because their
 * virtual table creates them. Virtual tables whose module is unavailable are excluded because Marmot cannot create
 * them.
 */
function createExclusionFilter(db: Database, objects: readonly SchemaObject[]): (folded: string) => boolean {
  const virtual = objects.filter(({ type, sql }) => type === "table" && isVirtualTable(sql));
  const isInternal = (name: string) => name.startsWith(PREFIX) || name.startsWith("sqlite_");
  if (virtual.length === 0) return isInternal;
  const list = db.prepare("SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow'").all();
  const shadows = new Set(list.map(([name]) => fold(String(name))));
  const modules = new Set(db.prepare("SELECT name FROM pragma_module_list").all().map(([name]) => fold(String(name))));
  const unsupported = virtual.filter(({ sql }) => {
    const words = tokenize(sql);
    return !modules.has(words[words.indexOf("using") + 1] ?? "");
  }).map(({ name }) => fold(name));
  return (name) =>
    isInternal(name) || shadows.has(name) ||
    unsupported.some((table) => name === table || name.startsWith(`${table}_`));
}

/** Maps each object's key to its normalized definition. Equivalent schemas produce equal maps. */
export function normalizeObjects(objects: readonly SchemaObject[]): Map<string, string> {
  return new Map(objects.map((object) => [objectKey(object), normalizeSql(object.type, object.sql)]));
}

/** Returns the keys whose definitions differ or exist on only one side. */
export function diffObjects(left: ReadonlyMap<string, string>, right: ReadonlyMap<string, string>): string[] {
  const names = new Set([...left.keys(), ...right.keys()]);
  return [...names].filter((name) => left.get(name) !== right.get(name));
}
