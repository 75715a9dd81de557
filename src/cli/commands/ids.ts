/** `marmot ids`: shows how each table's IDs are assigned, or changes how AUTOINCREMENT is added. */
import { alignColumns, formatCommand } from "../../core/format.ts";
import {
  disableAutomaticAutoincrement,
  enableAutoincrement,
  readIdReport,
  revertAutoincrement,
  type TableIdReport,
} from "../../node/admin/id_report.ts";
import type { Report } from "./output.ts";
import type { CommandContext } from "./context.ts";

const KIND_DESCRIPTIONS: Readonly<Record<TableIdReport["kind"], string>> = {
  given: "IDs are assigned by the application",
  apart: "each node assigns distinct IDs",
  colliding: "IDs can collide across nodes, which merges their rows",
  local: "not replicated",
};

interface IdsRequest {
  /** The table to which AUTOINCREMENT should be added. */
  readonly autoincrement: string | undefined;
  /** Stop adding AUTOINCREMENT automatically. */
  readonly manual: boolean;
  /** The table from which AUTOINCREMENT should be removed. */
  readonly revert: string | undefined;
}

export function ids({ dbPath }: CommandContext, { autoincrement: table, manual, revert }: IdsRequest): Report {
  if (revert !== undefined) {
    revertAutoincrement(dbPath, revert);
    const text = `Removed AUTOINCREMENT from ${revert}. Other nodes follow when they and this node are online. ` +
      "If several nodes insert into the table, their IDs can collide.";
    return { text, json: { reverted: revert } };
  }
  if (manual) {
    disableAutomaticAutoincrement(dbPath);
    const text = "Marmot will no longer add AUTOINCREMENT to new or rebuilt tables. Tables that have it keep it.";
    return { text, json: { manual: true } };
  }
  if (table === undefined) {
    const tables = readIdReport(dbPath);
    return { text: formatIds(tables, dbPath), json: { tables } };
  }
  enableAutoincrement(dbPath, table);
  const text =
    `Table ${table} now uses AUTOINCREMENT, and keeps it if a migration rebuilds the table. Run this command on ` +
    `every node so that their IDs cannot collide, or run \`${
      formatCommand("doctor", dbPath)
    } --fix\` once for all tables and nodes.`;
  return { text, json: { autoincrement: table } };
}

function formatIds(tables: readonly TableIdReport[], dbPath: string): string {
  const lines = alignColumns(tables.map(({ table, kind, next, nextLeased }) => {
    if (nextLeased !== undefined) {
      return [table, `IDs are consecutive under the write lease; the next is ${nextLeased}`];
    }
    const suffix = next === undefined ? "" : `; the next ID on this node is ${next}`;
    return [table, KIND_DESCRIPTIONS[kind] + suffix];
  }));
  const colliding = tables.find(({ kind }) => kind === "colliding");
  if (tables.length === 0) return "There are no tables.";
  if (colliding === undefined) return lines.join("\n");
  const advice = "To prevent collisions in these and future tables, on all nodes, run:";
  return [...lines, "", advice, `${formatCommand("doctor", dbPath)} --fix`].join("\n");
}
