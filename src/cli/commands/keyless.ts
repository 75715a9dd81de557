/** `marmot keyless`: lists the tables without a primary key, and starts replicating them in an existing cluster. */
import { enableKeylessTables, replicatesKeylessTables } from "../../cluster/membership.ts";
import type { Database } from "../../core/database_interface.ts";
import { alignColumns, formatCommand } from "../../core/format.ts";
import { getExclusionReason } from "../../core/table_filter.ts";
import { readSchema, type Table } from "../../sqlite/catalog/introspect.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { readEffectiveFilter } from "../../sqlite/metadata/backup_metadata.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { withDatabase } from "../../state/data_directory.ts";
import { withBroker } from "./connect.ts";
import { type CommandContext, requireFullMember } from "./context.ts";
import type { Report } from "./output.ts";

interface KeylessTable {
  readonly table: string;
  /** What identifies its rows on this node, or would once it is replicated. */
  readonly identity: Table["identity"];
  readonly key: readonly string[];
  readonly replicated: boolean;
}

/** @throws MarmotError (refused) if `replicate` is set and a node's version does not support it */
export async function keyless(
  context: CommandContext,
  replicate: boolean,
): Promise<Report> {
  if (replicate) requireFullMember(context, "keyless replicate");
  const isEnabled = await withBroker(context, async (broker) => {
    if (replicate && !await replicatesKeylessTables(broker.registry)) await enableKeylessTables(broker.registry);
    return await replicatesKeylessTables(broker.registry);
  });
  const tables = withDatabase(context.dbPath, { readOnly: true }, (db) => listKeylessTables(db, context));
  const command = formatCommand("keyless", context.dbPath);
  const summary = isEnabled ? "This cluster replicates tables without a primary key." : [
    `This cluster does not replicate tables without a primary key. To start, run \`${command} replicate\`.`,
    "Every node then publishes its rows, so first delete the rows that should not spread. This cannot be undone.",
  ].join("\n");
  const lines = alignColumns(tables.map((table) => [table.table, describeIdentity(table)]));
  const text = [summary, "", ...lines.length > 0 ? lines : ["This database has no such tables."]].join("\n");
  return { text, json: { replicated: isEnabled, tables } };
}

function listKeylessTables(db: Database, { effective }: CommandContext): KeylessTable[] {
  const patterns = readEffectiveFilter(db, effective.config);
  const installed = hasInternalTables(db) ? readCapturedTables(db).tables : [];
  const captured = new Map(installed.map((table) => [fold(table.name), table]));
  return [...readSchema(db, false, true).tables]
    .filter(([name, table]) =>
      table.identity !== "primary key" &&
      (captured.has(name) || getExclusionReason(name, patterns, table) === undefined)
    )
    .sort(([a], [b]) => a < b ? -1 : 1)
    .map(([name, table]) => {
      const { identity, key } = captured.get(name) ?? table;
      return { table: table.name, identity, key, replicated: captured.has(name) };
    });
}

function describeIdentity({ identity, key }: KeylessTable): string {
  if (identity === "rowid") return "by rowid (--rowid-tables)";
  return identity === "unique index" ? `by UNIQUE (${key.join(", ")})` : "by whole row, with a count of duplicates";
}
