/** Reads the settings that an upgrade must keep. A new default must not change them either. */
import { readAppliedSchema, readSchemaSetting } from "../../../src/schema/cluster_schema.ts";
import { readMetadata } from "../../../src/sqlite/catalog/internal_tables.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import type { VersionedNode } from "./node.ts";

/** @param table one with an INTEGER PRIMARY KEY, to which a new cluster would add AUTOINCREMENT */
export function readKeptSettings(nodes: readonly VersionedNode[], table: string): Promise<unknown[]> {
  return Array.fromAsync(nodes, (node) => readNodeSettings(node, table));
}

async function readNodeSettings(node: VersionedNode, table: string): Promise<unknown> {
  const { merge } = await node.json<{ merge: string }>(["merge"]);
  const { schema } = await node.json<{ schema: string }>(["schema"]);
  const { replicated: keyless } = await node.json<{ replicated: boolean }>(["keyless"]);
  const definition = node.query(`SELECT sql FROM sqlite_schema WHERE name = '${table}'`);
  const { store } = node.readJson<{ store: string }>("settings.json")!;
  using db = openDatabase(node.path, { readOnly: true, busyTimeoutMs: 30_000 });
  const { block, consecutiveBelow, holder } = JSON.parse(readMetadata(db, "lane")!);
  return {
    merge,
    schema,
    keyless,
    definition,
    store,
    // The command reports only the mode, and not how migrations travel.
    schemaSetting: readSchemaSetting(db),
    schemaIds: readAppliedSchema(db).names[table],
    identity: [readMetadata(db, "cluster"), readMetadata(db, "id")],
    rowIds: { block, consecutiveBelow, holder, policy: readMetadata(db, "autoincrement") },
  };
}
