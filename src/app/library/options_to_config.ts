/** The configuration that options come to, and errors in the words of options. */
import process from "node:process";
import { OPTIONS } from "../../config/options.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { type FlagValue, loadConfig } from "../../config/load.ts";
import { didYouMean } from "../../config/suggest.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log, LogFields } from "../../core/runtime_interface.ts";
import type { StartOptions } from "./options.ts";

/** Of the configuration: the rest of it is for a process of its own. */
const OF_CLUSTER =
  /^(join|nats|listen$|cluster|leaf|tls|stream|subject|replicas|retention|updateStreams|store|snapshot\w)/;
const OF_NODE = [
  ...["dbPath", "create", "wal", "backfill", "rowidTables", "include", "exclude", "fixedColumns", "shards", "idBlock"],
  ...["schema", "maxLockMs", "heal", "snapshots", "verifyEveryMs", "connect", "runtime", "log", "signal"],
  ...["http", "httpTokenFile", "startOver", "conflictLimit", "conflictBytes", "snapshotEveryMs"],
];

/** @throws MarmotError (usage) that names all that can't be right */
export function checkNames(options: StartOptions): void {
  if (typeof options.dbPath !== "string" || options.dbPath === "") {
    throw new MarmotError("Cannot start: no database is given. Give its file as dbPath.", EXIT.usage);
  }
  const ofCluster = OPTIONS.map(({ key }) => key).filter((key) => OF_CLUSTER.test(key));
  const given = Object.entries(options).filter(([, value]) => value !== undefined).map(([name]) => name);
  const known = [...OF_NODE, ...ofCluster];
  const wrong = given.filter((name) => !known.includes(name)).map((name) =>
    `Cannot use ${name}: there is no such option.${didYouMean(name, known)}`
  );
  const idle = options.connect === undefined ? [] : given.filter((name) => !OF_NODE.includes(name));
  wrong.push(...idle.map((name) => `Cannot use ${name} together with connect: the one says what the other does.`));
  if (wrong.length > 0) throw new MarmotError(wrong.join("\n"), EXIT.usage);
}

/** @param more as on a command line; options win over them */
export function configured(options: StartOptions, more: Readonly<Record<string, FlagValue>> = {}): EffectiveConfig {
  const given = Object.entries(options).filter(([key, value]) =>
    value !== undefined && OPTIONS.some((option) => option.key === key)
  );
  const flags = given.map(([key, value]) => [key, typeof value === "number" ? String(value) : value]);
  return loadConfig({ flags: { ...more, ...Object.fromEntries(flags) }, variables: {}, directory: process.cwd() });
}

/** Commands stay as they are typed. */
const NAMES = /`marmot [^`]*`|^marmot .*$|the variable MARMOT_(\w+)|--(no-)?([a-z][a-z-]*)/gm;

/** A text of Marmot that names flags and variables, for whoever gives options. */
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

export function errorInOptions(error: unknown): unknown {
  if (!(error instanceof MarmotError)) return error;
  const { message, stack } = error;
  error.message = inOptions(message);
  error.stack = stack?.replace(message, () => error.message);
  return error;
}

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
