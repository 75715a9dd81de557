/** Adds the options that a member has inherited with its invitation, unless its own configuration sets them. */
import { existsSync } from "node:fs";
import { dirname } from "node:path";
import { isDeepStrictEqual } from "node:util";
import type { EffectiveConfig } from "../config/effective.ts";
import type { Flags } from "../config/load.ts";
import { type OptionKey, OPTIONS } from "../config/options.ts";
import { parseStoredFlags } from "../config/stored_flags.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { readInheritance } from "../state/membership_file.ts";

/**
 * @param reconfigure loads the configuration again with further flags
 * @param connection the flags with which a member reaches its brokers
 */
export async function inheritOptions(
  given: EffectiveConfig,
  reconfigure: (flags: Flags) => EffectiveConfig | Promise<EffectiveConfig>,
  connection: readonly string[] = [],
): Promise<EffectiveConfig> {
  const { config, config: { dbPath }, origins } = given;
  if (dbPath === undefined || !existsSync(dirname(dbPath))) return given;
  const { folder } = resolveDatabasePaths(dbPath);
  const { flags, patterns, overridden = config } = readInheritance(folder, origins.has("natsUrl"));
  const offered: Flags = { ...parseStoredFlags([...connection, ...flags]), ...patterns };
  const isInherited = (key: OptionKey) =>
    !origins.has(key) || (origins.get(key)!.kind !== "flag" && isDeepStrictEqual(overridden[key], config[key]));
  const inherited = OPTIONS.filter(({ key }) => key in offered && isInherited(key));
  if (inherited.length === 0) return given;
  const values = Object.fromEntries(inherited.map(({ key }) => [key, offered[key]]));
  const effective = await reconfigure({ ...parseStoredFlags(connection), ...values });
  const sources = inherited.map(({ key, flag }) => [key, { kind: "inherited", name: `--${flag}` }] as const);
  return { ...effective, origins: new Map([...effective.origins, ...sources]) };
}

/** Returns the node's own values that inherited ones have replaced. */
export function selectOverridden(
  given: EffectiveConfig,
  { config }: EffectiveConfig,
): Partial<Record<OptionKey, unknown>> {
  const keys = given.origins.keys().filter((key) => !isDeepStrictEqual(given.config[key], config[key]));
  return Object.fromEntries(keys.map((key) => [key, given.config[key]]));
}
