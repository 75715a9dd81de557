/**
 * Reads and compares the schema objects that are replicated. These are the application's objects, without the internal
 * objects of SQLite, Marmot and other tools.
 */
import type { Database } from "../../core/database_interface.ts";
import { isOfOneNode } from "../../core/table_filter.ts";
import { fold } from "../driver/quote.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { isVirtualTable, meaningOf, wordsOf } from "./normalize.ts";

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
export function nameOf({ type, name }: Pick<SchemaObject, "type" | "name">): string {
  return `${type} ${fold(name)}`;
}

/** Reads the replicated schema objects in creation order. */
export function readObjects(db: Database): SchemaObject[] {
  const rows = db.prepare("SELECT type, name, tbl_name, sql FROM main.sqlite_schema WHERE sql IS NOT NULL").all();
  const objects = rows.map((row) => {
    const [type, name, table, sql] = row.map(String) as [ObjectType, string, string, string];
    return { type, name, table, sql };
  });
  const left = leftOut(db, objects);
  return objects.filter(({ name, table }) => ![name, table].some((one) => left(fold(one)) || isOfOneNode(one)));
}

/**
 * Returns a predicate for the case-folded names that are not replicated. Shadow tables are excluded because their
 * virtual table creates them. Virtual tables whose module is unavailable are excluded because Marmot cannot create
 * them.
 */
function leftOut(db: Database, objects: readonly SchemaObject[]): (folded: string) => boolean {
  const virtual = objects.filter(({ type, sql }) => type === "table" && isVirtualTable(sql));
  const own = (name: string) => name.startsWith(PREFIX) || name.startsWith("sqlite_");
  if (virtual.length === 0) return own;
  const list = db.prepare("SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow'").all();
  const shadows = new Set(list.map(([name]) => fold(String(name))));
  const modules = new Set(db.prepare("SELECT name FROM pragma_module_list").all().map(([name]) => fold(String(name))));
  const strange = virtual.filter(({ sql }) => {
    const words = wordsOf(sql);
    return !modules.has(words[words.indexOf("using") + 1] ?? "");
  }).map(({ name }) => fold(name));
  return (name) =>
    own(name) || shadows.has(name) || strange.some((table) => name === table || name.startsWith(`${table}_`));
}

/** Maps each object's key to its normalized definition. Equivalent schemas produce equal maps. */
export function meaningsOf(objects: readonly SchemaObject[]): Map<string, string> {
  return new Map(objects.map((object) => [nameOf(object), meaningOf(object.type, object.sql)]));
}

/** Returns the keys whose definitions differ or exist on only one side. */
export function differences(some: ReadonlyMap<string, string>, others: ReadonlyMap<string, string>): string[] {
  const names = new Set([...some.keys(), ...others.keys()]);
  return [...names].filter((name) => some.get(name) !== others.get(name));
}
