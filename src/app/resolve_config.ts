/** Loads a command's configuration and resolves the files, secrets and store that it refers to. */
import { existsSync } from "node:fs";
import { stat } from "node:fs/promises";
import { dirname, resolve } from "node:path";
import process, { platform } from "node:process";
import { type EffectiveConfig, nameAsGiven, type Origin, secretOrigins } from "../config/effective.ts";
import { type Flags, loadConfig } from "../config/load.ts";
import { parseHostPort } from "../config/value_parsers.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { isLoopback } from "../http/auth.ts";
import type { HttpOptions } from "../http/server.ts";
import type { NatsAuth } from "../nats/options.ts";
import type { Store } from "../core/store_interface.ts";
import { readText } from "../runtime/files.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { loadBackup } from "./parts.ts";

const READABLE_BY_GROUP = 0o040;
const READABLE_BY_ALL = 0o004;
const SECRET_FILE_OPTIONS = [
  "natsPasswordFile",
  "natsTokenFile",
  "peerSecretFile",
  "storeSecretFile",
  "storePassphraseFile",
  "httpTokenFile",
] as const;

/** The environment variables and working directory against which the configuration is resolved. */
export interface ProcessEnvironment {
  readonly variables: Readonly<Record<string, string | undefined>>;
  readonly directory: string;
}

export interface LoadedConfig extends EffectiveConfig {
  /** Warnings about settings that are valid but insecure. */
  readonly warnings: readonly string[];
}

/**
 * Loads the configuration from the flags, the environment and the configuration file, if one is named.
 * @throws MarmotError (usage) if the file is unreadable or a setting is invalid
 */
export async function readConfig(flags: Flags, { variables, directory }: ProcessEnvironment): Promise<LoadedConfig> {
  const path = typeof flags.config === "string" ? flags.config : variables.MARMOT_CONFIG;
  const name = typeof flags.config === "string" ? "--config" : "MARMOT_CONFIG";
  const file = path ? { path, text: readText(resolve(directory, path), name) } : undefined;
  const effective = loadConfig({ flags, variables, directory, file });
  return { ...effective, warnings: await collectSecurityWarnings(effective, directory) };
}

/** Returns the database path. Throws a usage error if none is configured. */
export function requireDatabase({ config }: EffectiveConfig): string {
  if (config.dbPath !== undefined) return config.dbPath;
  throw new MarmotError(
    "Cannot run the command: no database was specified. Name it as in `marmot app.db` or `marmot status app.db`, or use " +
      "--db-path FILE, the variable MARMOT_DB_PATH, or db_path in the --config file.",
    EXIT.usage,
  );
}

/**
 * Checks that a command that takes a database and another operand received both. A lone operand is parsed as the
 * latter.
 * @param operand The operand that was provided.
 * @param expected A description of the command's operands, with an example.
 * @throws MarmotError (usage) if no database is configured
 */
export function requireBothOperands({ config }: EffectiveConfig, operand: string, expected: string): void {
  if (config.dbPath !== undefined) return;
  throw new MarmotError(
    `Cannot run the command with only ${JSON.stringify(operand)}: it requires ${expected}.`,
    EXIT.usage,
  );
}

/**
 * Returns the credentials for an external NATS server, if any are configured.
 * @throws MarmotError (usage) if a secret file cannot be read
 */
export function resolveNatsAuth(effective: EffectiveConfig): NatsAuth | undefined {
  const { config } = effective;
  const resolveSecret = (key: "natsPasswordFile" | "natsTokenFile", value: string | undefined) =>
    value ?? readSecret(config[key] ?? "", nameAsGiven(effective, key));
  if (config.natsCredentials !== undefined) return { kind: "credentials", file: config.natsCredentials };
  if (config.natsUser !== undefined) {
    return {
      kind: "password",
      user: config.natsUser,
      password: resolveSecret("natsPasswordFile", config.natsPassword),
    };
  }
  if (config.natsToken === undefined && config.natsTokenFile === undefined) return undefined;
  return { kind: "token", token: resolveSecret("natsTokenFile", config.natsToken) };
}

/**
 * Opens the configured backup store.
 * @throws MarmotError (usage) if no store is configured or its settings are invalid
 */
export async function openConfiguredStore(
  effective: EffectiveConfig,
  { variables }: ProcessEnvironment,
  user: "node" | "command" = "command",
): Promise<Store> {
  const { dbPath, store, storeKeyId, storeSecret, storeSecretFile } = effective.config;
  if (store === undefined) {
    throw new MarmotError(
      "Cannot access snapshots: no store is configured. Use --store with a directory or URL.",
      EXIT.usage,
    );
  }
  // A variable from a Kubernetes Secret includes the final line break of the file that the Secret was created from.
  const keyId = storeKeyId?.trim();
  const isInFile = storeSecret === undefined && storeSecretFile !== undefined;
  const secret = isInFile ? readSecret(storeSecretFile, nameAsGiven(effective, "storeSecretFile")) : storeSecret;
  const { storePassphraseFile: file } = effective.config;
  const passphrases = file === undefined ? [] : readSecretVariants(file, nameAsGiven(effective, "storePassphraseFile"));
  const { openStore } = await loadBackup();
  // A restore may be about to create the database's directory.
  const hasNode = dbPath !== undefined && existsSync(dirname(dbPath));
  const disk = hasNode ? { folder: resolveDatabasePaths(dbPath).folder, isNode: user === "node" } : undefined;
  return openStore(store, { keyId, secret, passphrases, variables }, disk);
}

/**
 * Returns the HTTP server's options, or undefined if --http is not set.
 * @throws MarmotError (usage) if the address is not a loopback address and no token is configured
 */
export function resolveHttpOptions(effective: EffectiveConfig): HttpOptions | undefined {
  const { http, httpTokenFile } = effective.config;
  const listen = http === undefined ? undefined : parseHostPort(http);
  if (listen === undefined) return undefined;
  if (httpTokenFile !== undefined) {
    return { listen, token: readSecret(httpTokenFile, nameAsGiven(effective, "httpTokenFile")) };
  }
  if (isLoopback(listen)) return { listen };
  throw new MarmotError(
    `Cannot use --http ${http} without a token: the server exposes row data, and other machines can reach that ` +
      "address. Use --http-token-file, or listen on 127.0.0.1.",
    EXIT.usage,
  );
}

function readSecret(path: string, name: string): string {
  return readSecretVariants(path, name)[0]!;
}

/**
 * Returns a secret without the file's trailing blank lines and, if there are any, also with them. A store from before
 * version 0.3 may be encrypted with them.
 */
function readSecretVariants(path: string, name: string): string[] {
  const text = readText(path, name);
  const variants = new Set([text.replace(/\n[ \t\n]*$/, ""), text.replace(/\r?\n$/, "")]);
  variants.delete("");
  if (variants.size > 0) return [...variants];
  throw new MarmotError(`Cannot use ${path}: it is empty. Put the secret in the file given with ${name}.`, EXIT.usage);
}

async function collectSecurityWarnings(effective: EffectiveConfig, directory: string): Promise<string[]> {
  const origins = secretOrigins(effective);
  const warnings = new Set<string>();
  // --join is exempt, because by default an invitation is valid for only one node and one hour.
  const flags = origins.filter((origin) => origin.kind === "flag" && origin.name !== "--join");
  for (const origin of flags.filter((origin) => origin.kind === "flag")) {
    warnings.add(
      `A password in ${origin.name} is visible to every process on this machine. ` +
        "Put it in a file, an environment variable or the configuration file instead.",
    );
  }
  const store = URL.parse(effective.config.store ?? "");
  if (store?.protocol === "webdav:" && !isLoopback({ host: store.hostname.replace(/[[\]]/g, ""), port: 0 })) {
    warnings.add("Rows and the password are sent to the store unencrypted. Use webdavs:// if the server supports TLS.");
  }
  const files = origins.filter((origin): origin is Origin & { kind: "file" } => origin.kind === "file");
  const secretFiles = SECRET_FILE_OPTIONS.map((key) => effective.config[key]);
  for (const path of [...files.map((origin) => origin.path), ...secretFiles]) {
    if (path === undefined || !await isReadableByOthers(resolve(directory, path))) continue;
    warnings.add(`The file ${path} contains a secret and is readable by other users. Restrict it with chmod 600.`);
  }
  return [...warnings];
}

async function isReadableByOthers(path: string): Promise<boolean> {
  const found = await stat(path).catch(() => undefined);
  return platform !== "win32" && found !== undefined && isExposed(found, process.geteuid?.() ?? found.uid);
}

/** A user that does not own a file needs its group to read it, as with a secret that Kubernetes has mounted. */
export function isExposed({ mode, uid }: { readonly mode: number; readonly uid: number }, user: number): boolean {
  const needsGroup = user !== 0 && user !== uid;
  return (mode & (needsGroup ? READABLE_BY_ALL : READABLE_BY_ALL | READABLE_BY_GROUP)) !== 0;
}
