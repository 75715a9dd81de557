/** Completes a command's configuration with the options of the running node and the values that its cluster stores. */
import { existsSync } from "node:fs";
import type { EffectiveConfig } from "../config/effective.ts";
import { type Config, OPTIONS } from "../config/options.ts";
import type { Database } from "../core/database_interface.ts";
import { DEFAULT_ID_BLOCK } from "../core/defaults.ts";
import { errorMessage } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { readSchemaSetting } from "../schema/cluster_schema.ts";
import { hasInternalTables, readMetadata } from "../sqlite/catalog/internal_tables.ts";
import { readAutoincrementPolicy } from "../sqlite/metadata/autoincrement_policy.ts";
import { readSettings } from "../sqlite/metadata/restored_settings.ts";
import { findDatabase, isRunning, withDatabase } from "../state/data_directory.ts";
import { readNodeOptions } from "./saved_settings.ts";

/** A configuration can be checked without access to the database, so a failure to read it is only a warning. */
export function addOptionsInEffect(given: EffectiveConfig, log: Log): EffectiveConfig {
  try {
    return mergeOptions(given);
  } catch (error) {
    log.warn("cannot show the values of the running node and its cluster", { reason: errorMessage(error) });
    return given;
  }
}

function mergeOptions(given: EffectiveConfig): EffectiveConfig {
  const { dbPath } = given.config;
  if (dbPath === undefined || !existsSync(dbPath)) return given;
  const running = isRunning(findDatabase(dbPath, false)) ? readNodeOptions(dbPath) : {};
  const stored = withDatabase(dbPath, { readOnly: true }, readClusterOptions);
  const [config, origins] = [{ ...given.config }, new Map(given.origins)];
  for (const { key } of OPTIONS) {
    const kind = origins.get(key)?.kind ?? "inherited";
    const own = kind === "inherited" ? running[key] : undefined;
    const found = key in stored && kind !== "flag" ? { value: stored[key], source: "stored by the cluster" } : own;
    if (found === undefined) continue;
    Object.assign(config, { [key]: found.value });
    origins.set(key, { kind: "in effect", name: found.source });
  }
  return { config, origins };
}

function readClusterOptions(db: Database): Partial<Config> {
  if (!hasInternalTables(db) || readMetadata(db, "cluster") === undefined) return {};
  const [{ merge, idBlock = DEFAULT_ID_BLOCK, virtualTables = false }, schema] = [
    readSettings(db),
    readSchemaSetting(db),
  ];
  return {
    ...schema !== "auto" && { schema: schema === "local" ? schema : "replicated" },
    merge: merge.mode,
    ids: readAutoincrementPolicy(db).all ? "automatic" : "manual",
    shards: Number(readMetadata(db, "shards")),
    idBlock,
    virtualTables,
  };
}
