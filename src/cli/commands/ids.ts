/** Formats the output of `marmot ids`, which shows how each table's IDs are assigned. */
import type { TableIds } from "../../node/admin/id_report.ts";

const MEANINGS: Readonly<Record<TableIds["kind"], string>> = {
  given: "IDs are assigned by the application",
  apart: "each node assigns distinct IDs",
  colliding: "IDs can collide across nodes, which merges their rows",
  local: "not replicated",
};

export function formatIds(tables: readonly TableIds[], dbPath: string): string {
  const width = Math.max(0, ...tables.map(({ table }) => table.length));
  const lines = tables.map(({ table, kind, next }) => {
    const more = next === undefined ? "" : `; the next ID on this node is ${next}`;
    return `${table.padEnd(width)}  ${MEANINGS[kind]}${more}`;
  });
  const colliding = tables.find(({ kind }) => kind === "colliding");
  if (tables.length === 0) return "There are no tables.";
  if (colliding === undefined) return lines.join("\n");
  const command = `marmot ids --db-path ${dbPath} --autoincrement ${colliding.table}`;
  return [...lines, "", "To prevent collisions, run this command on every node, for each affected table:", command]
    .join(
      "\n",
    );
}
