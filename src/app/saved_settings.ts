/**
 * Saves a node's settings in its data directory, so that commands on its database need not repeat them. The file
 * contains the paths of secrets, but never their values.
 */
import { existsSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import process from "node:process";
import * as v from "valibot";
import type { EffectiveConfig, Origin } from "../config/effective.ts";
import { readToml } from "../config/load.ts";
import { type OptionKey, OPTIONS } from "../config/options.ts";
import { listOwnOptions } from "../config/print.ts";
import { errorMessage, EXIT, MarmotError, unlessFailing } from "../core/errors.ts";
import { hasPassword } from "../core/redaction.ts";
import type { Log } from "../core/runtime_interface.ts";
import type { Store } from "../core/store_interface.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists, readText } from "../runtime/files.ts";
import { readSite } from "../state/site_file.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { openConfiguredStore, type ProcessEnvironment } from "./resolve_config.ts";

const SETTINGS_FILE = "settings.json";
/** These variables determine which server has an S3 bucket, so they are part of the store's address. */
const ADDRESS_VARIABLES = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_REGION", "AWS_DEFAULT_REGION"];
/** A profile can also name the server. These variables select one, and contain no secrets. */
const PROFILE_VARIABLES = ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];
/** With their defaults, a kept store would lose snapshots that the previous start retained. */
const RETENTION_OPTIONS = ["snapshotEvery", "snapshotKeep", "snapshotMaxAge"] as const;
const KEPT: Origin = { kind: "in effect", name: "--store of an earlier start" };

const optionalText = v.optional(v.string());
const settingsSchema = v.object({
  joinCommand: optionalText,
  options: v.optional(v.record(v.string(), v.object({ value: v.optional(v.unknown()), source: v.string() }))),
  store: optionalText,
  storeKeyId: optionalText,
  storeSecretFile: optionalText,
  storePassphraseFile: optionalText,
  /** The node's values of `ADDRESS_VARIABLES` and `PROFILE_VARIABLES`. */
  variables: v.optional(v.record(v.string(), v.string()), {}),
  /** For each secret option that the node read from its configuration file, the path of that file. */
  secretFiles: v.optional(v.record(v.string(), v.string()), {}),
});

type SavedSettings = v.InferInput<typeof settingsSchema>;

/** What a node opens its store with, and saves. */
export interface NodeConfig {
  readonly effective: EffectiveConfig;
  readonly environment: ProcessEnvironment;
  /** True if the store is that of an earlier start. */
  readonly isKept: boolean;
}

function getOwnEnvironment(): ProcessEnvironment {
  return { variables: process.env, directory: process.cwd() };
}

/** Call this only while holding the node lock, so that a rejected second process cannot replace the settings. */
export function saveSettings(
  dbPath: string,
  effective: EffectiveConfig & Pick<SavedSettings, "joinCommand">,
  log: Log,
  environment: ProcessEnvironment = getOwnEnvironment(),
): void {
  const secretFiles = OPTIONS.flatMap(({ key, secret }) => {
    const origin = effective.origins.get(key);
    return secret && origin?.kind === "file" ? [[key, resolve(environment.directory, origin.path)]] : [];
  });
  const settings: SavedSettings = {
    ...selectStoreSettings(effective, environment),
    joinCommand: effective.joinCommand,
    options: listOwnOptions(effective),
    secretFiles: Object.fromEntries(secretFiles),
  };
  try {
    const path = join(resolveDatabasePaths(dbPath).folder, SETTINGS_FILE);
    // If the write fails, commands must not use the store of an earlier start.
    rmSync(path, { force: true });
    writeFileAtomic(path, `${JSON.stringify(settings)}\n`);
  } catch (error) {
    // A full disk must not prevent the node from starting.
    log.warn("cannot save the node's settings; specify --store in backup commands", { reason: errorMessage(error) });
  }
}

/**
 * Adds the store of the node's previous start, with its credentials and retention, unless --store is given. Otherwise
 * a start that merely omits the option would end the backup.
 * @param mayKeep false for a node whose role allows no store, or that gets one from the library's caller
 */
export function keepStore(
  effective: EffectiveConfig,
  { mayKeep = true, environment = getOwnEnvironment() }: { mayKeep?: boolean; environment?: ProcessEnvironment } = {},
): NodeConfig {
  const isOmitted = mayKeep && effective.config.store === undefined && !effective.origins.has("store");
  // A start recreates damaged settings.
  const saved = isOmitted ? unlessFailing(() => readSettings(effective.config.dbPath)) : undefined;
  if (saved?.store === undefined) return { effective, environment, isKept: false };
  const completed = addSavedStore(effective, environment, saved);
  const [config, origins] = [{ ...completed.effective.config }, new Map(effective.origins)];
  for (const key of RETENTION_OPTIONS) {
    const kept = origins.has(key) ? undefined : saved.options?.[key];
    if (kept === undefined) continue;
    Object.assign(config, { [key]: kept.value });
    origins.set(key, KEPT);
  }
  origins.set("store", KEPT);
  const secretFile = saved.secretFiles?.storeSecret;
  if (secretFile !== undefined && !origins.has("storeSecret") && !origins.has("storeSecretFile")) {
    origins.set("storeSecret", { kind: "file", path: secretFile, line: 1, column: 1 });
  }
  return { effective: { ...effective, config, origins }, environment: completed.environment, isKept: true };
}

function selectStoreSettings({ config }: EffectiveConfig, { variables, directory }: ProcessEnvironment): SavedSettings {
  const { store, storeKeyId, storeSecretFile, storePassphraseFile } = config;
  if (store === undefined) return {};
  const address = store.startsWith("s3://") ? selectS3Variables(storeKeyId, { variables, directory }) : {};
  const endpoints = [...URL.parse(store)?.searchParams.values() ?? [], ...Object.values(address)];
  if (endpoints.some(hasPassword)) return {};
  const absolute = resolveSftpFiles(store, directory);
  return { store: absolute, storeKeyId, storeSecretFile, storePassphraseFile, variables: address };
}

function selectS3Variables(
  keyId: string | undefined,
  { variables, directory }: ProcessEnvironment,
): Record<string, string> {
  // A node that has an access key does not read profiles.
  const names = [...ADDRESS_VARIABLES, ...(keyId ?? variables.AWS_ACCESS_KEY_ID) ? [] : PROFILE_VARIABLES];
  return Object.fromEntries(names.flatMap((name) => {
    const value = variables[name];
    if (!value) return [];
    return [[name, name.endsWith("_FILE") && !value.startsWith("~/") ? resolve(directory, value) : value]];
  }));
}

/** Makes the files in an SFTP address independent of the working directory. */
function resolveSftpFiles(store: string, directory: string): string {
  const url = URL.parse(store);
  if (url?.protocol !== "sftp:") return store;
  const relative = [...url.searchParams].filter(([, path]) => !/^[/~]/.test(path));
  for (const [name, path] of relative) url.searchParams.set(name, resolve(directory, path));
  return relative.length === 0 ? store : url.href;
}

/** Returns the command with which another machine joins the node's site, unless the node replicates a plain database. */
export function readJoinCommand(dbPath: string): string | undefined {
  return readSettings(dbPath).joinCommand;
}

export function readNodeOptions(dbPath: string): NonNullable<SavedSettings["options"]> {
  return readSettings(dbPath).options ?? {};
}

/** Returns true if a store is configured, or if the database's node has one. */
export function hasCommandStore({ config }: EffectiveConfig): boolean {
  return (config.store ?? readSettings(config.dbPath).store) !== undefined;
}

/**
 * Opens the store for a command. Options that are not configured are taken from the database's node, unless another
 * store is configured, which must not receive the node's credentials.
 * @throws MarmotError (usage) if there is no store or its settings are invalid
 */
export async function openCommandStore(
  effective: EffectiveConfig,
  environment: ProcessEnvironment,
  log: Log,
): Promise<Store> {
  const { config: given } = effective;
  let saved: SavedSettings = {};
  try {
    saved = readSettings(given.dbPath);
  } catch (error) {
    // A damaged data directory must not prevent a restore from a store that the caller specified.
    if (given.store === undefined) throw error;
    log.warn("ignoring the node's settings", { reason: errorMessage(error) });
  }
  if (saved.store === undefined || (given.store ?? saved.store) !== saved.store) {
    return await openConfiguredStore(effective, environment);
  }
  const completed = addSavedStore(effective, environment, saved);
  return await openConfiguredStore(completed.effective, completed.environment);
}

function addSavedStore(effective: EffectiveConfig, environment: ProcessEnvironment, saved: SavedSettings) {
  const { config: given } = effective;
  const hasSecret = (given.storeSecret ?? given.storeSecretFile) !== undefined;
  const config = {
    ...given,
    store: saved.store,
    storeKeyId: given.storeKeyId ?? saved.storeKeyId,
    storeSecret: hasSecret ? given.storeSecret : readNodeSecret(given.dbPath, "storeSecret"),
    storeSecretFile: hasSecret ? given.storeSecretFile : saved.storeSecretFile,
    storePassphraseFile: given.storePassphraseFile ?? saved.storePassphraseFile,
  };
  // If the node selects no profile, the caller may need its own for credentials.
  const hasProfile = PROFILE_VARIABLES.some((name) => saved.variables?.[name] !== undefined);
  const names = [...ADDRESS_VARIABLES, ...hasProfile ? PROFILE_VARIABLES : []];
  // An address that the caller specified means what the caller's variables say.
  const address = given.store === undefined ? names.map((name) => [name, saved.variables?.[name]]) : [];
  const variables = { ...environment.variables, ...Object.fromEntries(address) };
  return { effective: { ...effective, config }, environment: { ...environment, variables } };
}

/**
 * Reads a secret from the node's configuration file. Returns undefined if the node did not get it from there.
 * @throws MarmotError (usage) if the file is no longer readable
 */
export function readNodeSecret(dbPath: string | undefined, key: OptionKey): string | undefined {
  const path = readSettings(dbPath).secretFiles?.[key];
  if (path === undefined) return undefined;
  const { tomlKey } = OPTIONS.find((option) => option.key === key)!;
  const value = readToml(path, readText(path, "the node's --config"))[tomlKey];
  return typeof value === "string" ? value : undefined;
}

/** The database itself may be missing, as it is before a restore. */
function readSettings(dbPath: string | undefined): SavedSettings {
  if (dbPath === undefined || !existsSync(dirname(dbPath))) return {};
  const path = join(resolveDatabasePaths(readSite(dbPath).main).folder, SETTINGS_FILE);
  try {
    return v.parse(settingsSchema, JSON.parse(readIfExists(path) ?? "{}"));
  } catch (cause) {
    throw new MarmotError(
      `Cannot read the node's settings in ${path}: ${errorMessage(cause)}. Run the command as the node's user, or ` +
        "restart Marmot to recreate the file.",
      EXIT.failure,
      { cause },
    );
  }
}
