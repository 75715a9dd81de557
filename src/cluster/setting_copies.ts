/**
 * Copies the settings that only the registry needs into the database, so that they outlive the registry: in backups, and
 * on a node that survives the broker.
 */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { DEFAULT_ID_BLOCK } from "../core/defaults.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { runTask } from "../core/task_runner.ts";
import { readSchemaSetting, SCHEMA_SETTING_KEY, writeSchemaSetting } from "../schema/cluster_schema.ts";
import { writeMetadata } from "../sqlite/catalog/internal_tables.ts";
import { ID_BLOCK_METADATA_KEY, readSettings } from "../sqlite/metadata/restored_settings.ts";
import type { PartitionHolder } from "./id_allocator.ts";

interface CopyContext {
  readonly db: Database;
  readonly node: PartitionHolder;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  readonly retryDatabase: <T>(action: () => T) => Promise<T>;
}

/** Copies the settings now and whenever they change, until the signal is aborted. */
export function followSettings(registry: Registry, context: CopyContext): Promise<void> {
  const { db, node, signal, retryDatabase } = context;
  const store = (key: string, value: string) => node.inCommitWindow(() => writeMetadata(db, key, value));
  const copy = async () => {
    // A registry that was recreated gets the mode back from the first node that connects.
    const stored = await retryDatabase(() => readSchemaSetting(db));
    const setting =
      await (stored === "local" ? SCHEMA_SETTING_KEY.get(registry) : SCHEMA_SETTING_KEY.setIfAbsent(registry, stored));
    await retryDatabase(() => {
      signal.throwIfAborted();
      const { schema, idBlock = DEFAULT_ID_BLOCK } = readSettings(db);
      const own = readSchemaSetting(db);
      const isAhead = setting === "auto" && own === "images";
      if (!isAhead && (setting !== own || (setting === "local" && schema === "replicated"))) {
        node.inCommitWindow(() => writeSchemaSetting(db, setting));
      }
      const block = node.ids.partition?.block ?? idBlock;
      if (block !== idBlock) store(ID_BLOCK_METADATA_KEY, String(block));
    });
  };
  return runTask(
    { name: "copy the cluster's settings", wakeOn: [SCHEMA_SETTING_KEY.writes(registry)], run: copy },
    context,
  );
}
