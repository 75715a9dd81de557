/** Infers renames from the definitions of tables that have no capture triggers, which would otherwise reveal them. */
import type { Database } from "../../core/database_interface.ts";
import { fold, id } from "../driver/quote.ts";
import { normalizeSql, parseTable } from "./normalize.ts";
import type { SchemaObject } from "./schema_objects.ts";
import type { StableIds, TableIds } from "./stable_ids.ts";

/** Returns `known` with the IDs of renamed tables and columns under their new names too. */
export function followUncapturedRenames(
  db: Database,
  known: StableIds,
  { before, after }: Record<"before" | "after", readonly SchemaObject[]>,
  isCaptured: (table: string) => boolean,
): StableIds {
  const listTables = (objects: readonly SchemaObject[]) =>
    new Map(objects.filter(({ type }) => type === "table").map(({ name, sql }) => [fold(name), sql]));
  const [former, current] = [listTables(before), listTables(after)];
  const vanished = new Map(former.entries().filter(([name]) => name in known && !current.has(name)));
  const names = { ...known };
  for (const [name, sql] of current) {
    if (former.get(name) === sql || isCaptured(name)) continue;
    if (name in known) {
      names[name] = followColumns(db, name, known[name]!, former.get(name) ?? sql, sql);
      continue;
    }
    const alike = [...vanished].filter(([, old]) => normalizeSql("table", old) === normalizeSql("table", sql));
    if (alike.length !== 1) continue;
    names[name] = known[alike[0]![0]]!;
    vanished.delete(alike[0]![0]);
  }
  return names;
}

/** A new column continues the one whose position and definition it has. */
function followColumns(db: Database, table: string, ids: TableIds, formerSql: string, sql: string): TableIds {
  const [former, current] = [[...parseTable(formerSql).columns], parseTable(sql).columns];
  const columns = { ...ids.columns };
  for (const [position, [name, { tokens }]] of [...current].slice(0, former.length).entries()) {
    const [oldName, old] = former[position]!;
    if (name in columns || !(oldName in columns) || current.has(oldName)) continue;
    const isAlike = old.tokens.length === tokens.length &&
      old.tokens.every((token, i) => token === tokens[i] || (token === oldName && tokens[i] === name));
    const isAdded = [...current.keys()].slice(position).every((name) =>
      !(name in ids.columns) && isUnfilled(db, table, name)
    );
    if (isAlike && !isAdded) columns[name] = columns[oldName]!;
  }
  return { ...ids, columns };
}

/** Returns true if the table has rows, and all of them have the column's default, as after ADD COLUMN. */
function isUnfilled(db: Database, table: string, column: string): boolean {
  const info = db.prepare("SELECT dflt_value FROM pragma_table_xinfo(?, 'main') WHERE name = ? COLLATE NOCASE");
  const isDefault = `quote(${id(column)}) = ? COLLATE NOCASE`;
  return db.prepare(`SELECT min(${isDefault}) FROM main.${id(table)}`).get(
    info.get(table, column)?.[0] ?? "NULL",
  )![0] === 1n;
}
