/** Converts library options to a configuration, and rewrites flag names in messages as option names. */
import process from "node:process";
import { OPTIONS } from "../../config/options.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { type FlagValue, loadConfig } from "../../config/load.ts";
import { didYouMean } from "../../config/suggest.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log, LogFields } from "../../core/runtime_interface.ts";
import type { StartOptions } from "./options.ts";

/** Matches the configuration keys that are in ClusterOptions. Keys in neither list apply only to the CLI. */
const OF_CLUSTER =
  /^(join|nats|listen$|cluster|leaf|tls|stream|subject|replicas|retention|updateStreams|store|snapshot\w)/;
const OF_NODE = [
  ...["dbPath", "create", "wal", "backfill", "rowidTables", "include", "exclude", "fixedColumns", "shards", "idBlock"],
  ...["schema", "maxLockMs", "heal", "snapshots", "verifyEveryMs", "connect", "runtime", "log", "signal"],
  ...["http", "httpTokenFile", "startOver", "conflictLimit", "conflictBytes", "snapshotEveryMs"],
];

/**
 * Checks that `dbPath` is set and that all options are known and compatible.
 * @throws MarmotError (usage) that lists every invalid option
 */
export function checkNames(options: StartOptions): void {
  if (typeof options.dbPath !== "string" || options.dbPath === "") {
    throw new MarmotError(
      "Cannot start the node: no database was specified. Set dbPath to the database file.",
      EXIT.usage,
    );
  }
  const ofCluster = OPTIONS.map(({ key }) => key).filter((key) => OF_CLUSTER.test(key));
  const given = Object.entries(options).filter(([, value]) => value !== undefined).map(([name]) => name);
  const known = [...OF_NODE, ...ofCluster];
  const wrong = given.filter((name) => !known.includes(name)).map((name) =>
    `Cannot use ${name}: there is no such option.${didYouMean(name, known)}`
  );
  const idle = options.connect === undefined ? [] : given.filter((name) => !OF_NODE.includes(name));
  wrong.push(...idle.map((name) => `Cannot use ${name} with connect: these options are mutually exclusive.`));
  if (wrong.length > 0) throw new MarmotError(wrong.join("\n"), EXIT.usage);
}

/**
 * Builds the configuration from the options. Environment variables are ignored.
 * @param baseFlags Additional flag values, which the options override.
 */
export function configured(options: StartOptions, more: Readonly<Record<string, FlagValue>> = {}): EffectiveConfig {
  const given = Object.entries(options).filter(([key, value]) =>
    value !== undefined && OPTIONS.some((option) => option.key === key)
  );
  const flags = given.map(([key, value]) => [key, typeof value === "number" ? String(value) : value]);
  return loadConfig({ flags: { ...more, ...Object.fromEntries(flags) }, variables: {}, directory: process.cwd() });
}

/** Matches flags and variables. Whole `marmot` commands match first, so that their flags are left unchanged. */
const NAMES = /`marmot [^`]*`|^marmot .*$|the variable MARMOT_(\w+)|--(no-)?([a-z][a-z-]*)/gm;

/** Replaces the flags and environment variables in a message with the corresponding library options. */
export function inOptions(text: string): string {
  return text.replace(
    NAMES,
    (found, variable: string | undefined, no: string | undefined, flag: string | undefined) => {
      const option = OPTIONS.find((option) => option.flag === (flag ?? variable?.toLowerCase().replaceAll("_", "-")));
      if (option === undefined) return found;
      return option.kind === "flag" ? `${option.key}: ${no === undefined}` : option.key;
    },
  );
}

/** Rewrites a MarmotError's message and stack in place to use option names. */
export function errorInOptions(error: unknown): unknown {
  if (!(error instanceof MarmotError)) return error;
  const { message, stack } = error;
  error.message = inOptions(message);
  error.stack = stack?.replace(message, () => error.message);
  return error;
}

/** Wraps a logger so that its messages and string fields use option names. */
export function logInOptions(log: Log): Log {
  const line = (level: keyof Log) => (message: string, fields?: LogFields) => {
    const said = Object.entries(fields ?? {}).map(([name, value]) => [
      name,
      typeof value === "string" ? inOptions(value) : value,
    ]);
    log[level](inOptions(message), ...(fields === undefined ? [] : [Object.fromEntries(said)]));
  };
  return { debug: line("debug"), info: line("info"), warn: line("warn"), error: line("error") };
}
