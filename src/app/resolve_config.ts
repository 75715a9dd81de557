/** The configuration of a command: reads what the flags and the environment name. */
import { readFile, stat } from "node:fs/promises";
import { resolve } from "node:path";
import { platform } from "node:process";
import { type EffectiveConfig, nameAsGiven, type Origin, secretOrigins } from "../config/effective.ts";
import { type Flags, loadConfig } from "../config/load.ts";
import { parseHostPort } from "../config/value_parsers.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { isLoopback } from "../http/auth.ts";
import type { HttpOptions } from "../http/server.ts";
import type { NatsAuth } from "../nats/credentials.ts";
import type { Store } from "../core/store_interface.ts";

/** of a file that its group or others may read */
const READABLE_BY_OTHERS = 0o044;

export interface Surroundings {
  readonly variables: Readonly<Record<string, string | undefined>>;
  readonly directory: string;
}

export interface ReadConfig extends EffectiveConfig {
  /** what is allowed but careless */
  readonly warnings: readonly string[];
}

/** @throws MarmotError (usage) */
export async function readConfig(flags: Flags, { variables, directory }: Surroundings): Promise<ReadConfig> {
  const path = typeof flags.config === "string" ? flags.config : variables.MARMOT_CONFIG;
  if (path === undefined || path === "") {
    const effective = loadConfig({ flags, variables, directory });
    return { ...effective, warnings: await careless(effective, directory) };
  }
  const text = await readText(
    resolve(directory, path),
    typeof flags.config === "string" ? "--config" : "MARMOT_CONFIG",
  );
  const effective = loadConfig({ flags, variables, directory, file: { path, text } });
  return { ...effective, warnings: await careless(effective, directory) };
}

/** @throws MarmotError (usage) when there is none */
export function requireDatabase({ config }: EffectiveConfig): string {
  if (config.dbPath !== undefined) return config.dbPath;
  throw new MarmotError(
    "Cannot go on: no database is given, as in `marmot my.db` or `marmot status my.db`. Give --db-path FILE, the variable " +
      "MARMOT_DB_PATH, or db_path in the file of --config.",
    EXIT.usage,
  );
}

/**
 * For commands that take two things. Without the one, the other is taken for it.
 * @param given what stands there
 * @param wanted what the command takes, with an example
 * @throws MarmotError (usage) when there is no database besides
 */
export function requireDatabaseBesides({ config }: EffectiveConfig, given: string, wanted: string): void {
  if (config.dbPath !== undefined) return;
  throw new MarmotError(
    `Cannot go on with ${JSON.stringify(given)} alone: the command takes ${wanted}.`,
    EXIT.usage,
  );
}

/** How to authenticate at a NATS server of the user's. @throws MarmotError (usage) when a file can't be read */
export async function natsAuth(effective: EffectiveConfig): Promise<NatsAuth | undefined> {
  const { config } = effective;
  const secretOf = async (key: "natsPasswordFile" | "natsTokenFile", value: string | undefined) =>
    value ?? await readSecret(config[key] ?? "", nameAsGiven(effective, key));
  if (config.natsCredentials !== undefined) return { kind: "credentials", file: config.natsCredentials };
  if (config.natsUser !== undefined) {
    return {
      kind: "password",
      user: config.natsUser,
      password: await secretOf("natsPasswordFile", config.natsPassword),
    };
  }
  if (config.natsToken === undefined && config.natsTokenFile === undefined) return undefined;
  return { kind: "token", token: await secretOf("natsTokenFile", config.natsToken) };
}

/** @throws MarmotError (usage) when none is given, or it can't be right */
export async function storeOf(effective: EffectiveConfig, { variables }: Surroundings): Promise<Store> {
  const { store, storeKeyId: keyId, storeSecret, storeSecretFile } = effective.config;
  if (store === undefined) {
    throw new MarmotError(
      "Cannot find snapshots: no store is given. Give --store with a folder or an address.",
      EXIT.usage,
    );
  }
  const isInFile = storeSecret === undefined && storeSecretFile !== undefined;
  const secret = isInFile ? await readSecret(storeSecretFile, nameAsGiven(effective, "storeSecretFile")) : storeSecret;
  const { storePassphraseFile: file } = effective.config;
  const passphrase = file === undefined
    ? undefined
    : await readSecret(file, nameAsGiven(effective, "storePassphraseFile"));
  const { openStore } = await import("../backup/stores/open_store.ts");
  return openStore(store, { keyId, secret, passphrase, variables });
}

/** What --http asks for. @throws MarmotError (usage) for an address that others reach without a token */
export async function httpOf(effective: EffectiveConfig): Promise<HttpOptions | undefined> {
  const { http, httpTokenFile } = effective.config;
  const listen = http === undefined ? undefined : parseHostPort(http);
  if (listen === undefined) return undefined;
  if (httpTokenFile !== undefined) {
    return { listen, token: await readSecret(httpTokenFile, nameAsGiven(effective, "httpTokenFile")) };
  }
  if (isLoopback(listen)) return { listen };
  throw new MarmotError(
    `Cannot use --http ${http} without a token: other machines reach that address, and rows are shown there. Give ` +
      "--http-token-file, or 127.0.0.1.",
    EXIT.usage,
  );
}

async function readSecret(path: string, name: string): Promise<string> {
  const secret = (await readText(path, name)).replace(/\r?\n$/, "");
  if (secret !== "") return secret;
  throw new MarmotError(`Cannot use ${path}: it is empty. Put the secret in the file given with ${name}.`, EXIT.usage);
}

async function readText(path: string, name: string): Promise<string> {
  let bytes: Uint8Array;
  try {
    bytes = await readFile(path);
  } catch (cause) {
    const code = cause instanceof Error && "code" in cause ? String(cause.code) : String(cause);
    const states: Record<string, string> = {
      ENOENT: "there is no such file",
      EISDIR: "it is a folder",
      EACCES: "this user may not read it",
    };
    const state = states[code] ?? code;
    throw new MarmotError(`Cannot read ${path}: ${state}. Check the path given with ${name}.`, EXIT.usage, { cause });
  }
  const [first, second] = bytes;
  // as Windows saves it
  const encoding = first === 0xff && second === 0xfe ? "utf-16le" : "utf-8";
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(bytes).replaceAll("\r\n", "\n");
  } catch (cause) {
    throw new MarmotError(`Cannot read ${path}: it is not UTF-8. Check the path given with ${name}.`, EXIT.usage, {
      cause,
    });
  }
}

async function careless(effective: EffectiveConfig, directory: string): Promise<string[]> {
  const origins = secretOrigins(effective);
  const warnings = new Set<string>();
  // an invitation is good for one node and one hour
  const flags = origins.filter((origin) => origin.kind === "flag" && origin.name !== "--join");
  for (const origin of flags.filter((origin) => origin.kind === "flag")) {
    warnings.add(
      `A password in ${origin.name} can be read by every process of this machine. ` +
        "Give it in a file, in a variable, or in the configuration file.",
    );
  }
  const store = URL.parse(effective.config.store ?? "");
  if (store?.protocol === "webdav:" && !isLoopback({ host: store.hostname.replace(/[[\]]/g, ""), port: 0 })) {
    warnings.add("Rows and the password go to the store unencrypted. Use webdavs:// if its server has a certificate.");
  }
  const files = origins.filter((origin): origin is Origin & { kind: "file" } => origin.kind === "file");
  const { natsPasswordFile, natsTokenFile, storeSecretFile, storePassphraseFile, httpTokenFile } = effective.config;
  const named = [natsPasswordFile, natsTokenFile, storeSecretFile, storePassphraseFile, httpTokenFile];
  for (const path of [...files.map((origin) => origin.path), ...named]) {
    if (path === undefined || !await othersCanRead(resolve(directory, path))) continue;
    warnings.add(`The file ${path} holds a secret, and other users can read it. Make it yours alone: chmod 600 it.`);
  }
  return [...warnings];
}

async function othersCanRead(path: string): Promise<boolean> {
  const mode = await stat(path).then((found) => found.mode, () => 0);
  return platform !== "win32" && (mode & READABLE_BY_OTHERS) !== 0;
}
