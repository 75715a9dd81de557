/** Formats the output of `marmot ids`, which shows how each table's IDs are assigned. */
import type { TableIdReport } from "../../node/admin/id_report.ts";

const KIND_DESCRIPTIONS: Readonly<Record<TableIdReport["kind"], string>> = {
  given: "IDs are assigned by the application",
  apart: "each node assigns distinct IDs",
  colliding: "IDs can collide across nodes, which merges their rows",
  local: "not replicated",
};

export function formatIds(tables: readonly TableIdReport[], dbPath: string): string {
  const width = Math.max(0, ...tables.map(({ table }) => table.length));
  const lines = tables.map(({ table, kind, next }) => {
    const suffix = next === undefined ? "" : `; the next ID on this node is ${next}`;
    return `${table.padEnd(width)}  ${KIND_DESCRIPTIONS[kind]}${suffix}`;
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
