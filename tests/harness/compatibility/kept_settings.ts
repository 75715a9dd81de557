/** Reads the settings that an upgrade must keep. A new default must not change them either. */
import type { VersionedNode } from "./node.ts";

/** @param table one with an INTEGER PRIMARY KEY, to which a new cluster would add AUTOINCREMENT */
export async function readKeptSettings(node: VersionedNode, table: string): Promise<unknown> {
  const { merge } = await node.json<{ merge: string }>(["merge"]);
  const { schema } = await node.json<{ schema: string }>(["schema"]);
  const { replicated: keyless } = await node.json<{ replicated: boolean }>(["keyless"]);
  const definition = node.query(`SELECT sql FROM sqlite_schema WHERE name = '${table}'`);
  return { merge, schema, keyless, definition, store: node.readJson<{ store: string }>("settings.json")!.store };
}
