/** `marmot ids`: a table for people. */
import type { TableIds } from "../../node/admin/id_report.ts";

const MEANINGS: Readonly<Record<TableIds["kind"], string>> = {
  given: "the application gives them",
  apart: "each node gives its own",
  colliding: "two nodes may give the same, and then their rows are one",
  local: "the table is not replicated",
};

export function formatIds(tables: readonly TableIds[], dbPath: string): string {
  const width = Math.max(0, ...tables.map(({ table }) => table.length));
  const lines = tables.map(({ table, kind, next }) => {
    const more = next === undefined ? "" : `; the next here is ${next}`;
    return `${table.padEnd(width)}  ${MEANINGS[kind]}${more}`;
  });
  const colliding = tables.find(({ kind }) => kind === "colliding");
  if (tables.length === 0) return "There are no tables.";
  if (colliding === undefined) return lines.join("\n");
  const command = `marmot ids --db-path ${dbPath} --autoincrement ${colliding.table}`;
  return [...lines, "", "To let each node give its own, run this on every node, for each such table:", command].join(
    "\n",
  );
}
