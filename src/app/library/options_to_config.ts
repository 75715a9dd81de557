/** Converts library options to a configuration, and rewrites flag names in messages as option names. */
import process from "node:process";
import { CLUSTER_GROUPS, NODE_OPTIONS, OPTIONS } from "../../config/options.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import { type FlagValue, loadConfig } from "../../config/load.ts";
import { didYouMean } from "../../config/suggest.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Log, LogFields } from "../../core/runtime_interface.ts";
import type { NodeOptions } from "../../node/options.ts";
import type { StartOptions } from "./options.ts";

/** `startNode` handles these itself. */
const OWN_OPTION_NAMES = ["connect", "runtime", "log", "signal", "snapshots", "http", "httpTokenFile"];
const NODE_OPTION_NAMES = [...NODE_OPTIONS.keys(), ...OWN_OPTION_NAMES];
const CLUSTER_OPTIONS = OPTIONS.filter(({ key, group }) => key === "join" || CLUSTER_GROUPS.includes(group));

/**
 * Checks that `dbPath` is set and that all options are known and compatible.
 * @throws MarmotError (usage) that lists every invalid option
 */
export function validateOptionNames(options: StartOptions): void {
  if (typeof options.dbPath !== "string" || options.dbPath === "") {
    throw new MarmotError(
      "Cannot start the node: no database was specified. Set dbPath to the database file.",
      EXIT.usage,
    );
  }
  const given = Object.entries(options).filter(([, value]) => value !== undefined).map(([name]) => name);
  const known = [...NODE_OPTION_NAMES, ...CLUSTER_OPTIONS.map(({ key }) => key)];
  const problems = given.filter((name) => !known.includes(name)).map((name) =>
    `Cannot use ${name}: there is no such option.${didYouMean(name, known)}`
  );
  const conflicting = options.connect === undefined ? [] : given.filter((name) => !NODE_OPTION_NAMES.includes(name));
  problems.push(...conflicting.map((name) => `Cannot use ${name} with connect: these options are mutually exclusive.`));
  if (problems.length > 0) throw new MarmotError(problems.join("\n"), EXIT.usage);
}

/**
 * Builds the configuration from the options. Environment variables are ignored.
 * @param baseFlags Additional flag values, which the options override.
 */
export function buildConfig(
  options: StartOptions,
  baseFlags: Readonly<Record<string, FlagValue>> = {},
): EffectiveConfig {
  const given = Object.entries(options).filter(([key, value]) =>
    value !== undefined && OPTIONS.some((option) => option.key === key)
  );
  const flags = given.map(([key, value]) => [key, typeof value === "number" ? String(value) : value]);
  return loadConfig({ flags: { ...baseFlags, ...Object.fromEntries(flags) }, variables: {}, directory: process.cwd() });
}

/** Returns the durations that are given in milliseconds. They bypass the configuration and its limits. */
export function selectDurations(options: StartOptions): Partial<NodeOptions> {
  return Object.fromEntries(
    Object.entries(options).filter(([name, value]) =>
      value !== undefined && NODE_OPTIONS.get(name)?.kind === "duration"
    ),
  );
}

/** The flags of commands that the methods of `Node` take under the same name. */
const METHOD_OPTION_NAMES = ["uses", "expires", "address", "role", "sum"];

/** Matches flags and variables. Whole `marmot` commands match first, so that their flags are left unchanged. */
const FLAG_PATTERN = /`marmot [^`]*`|^marmot .*$|the variable MARMOT_(\w+)|--(no-)?([a-z][a-z-]*)/gm;

/** Replaces the flags and environment variables in a message with the corresponding library options. */
export function translateFlags(text: string): string {
  return text.replace(
    FLAG_PATTERN,
    (found, variable: string | undefined, no: string | undefined, flag: string | undefined) => {
      const option = OPTIONS.find((option) => option.flag === (flag ?? variable?.toLowerCase().replaceAll("_", "-")));
      if (option === undefined) return METHOD_OPTION_NAMES.find((name) => name === flag) ?? found;
      return option.kind === "flag" ? `${option.key}: ${no === undefined}` : option.key;
    },
  );
}

/** Rewrites a MarmotError's message and stack in place to use option names. */
export function translateError(error: unknown): unknown {
  if (!(error instanceof MarmotError)) return error;
  const { message, stack } = error;
  error.message = translateFlags(message);
  error.stack = stack?.replace(message, () => error.message);
  return error;
}

/** Wraps a logger so that its messages and string fields use option names. */
export function translateLog(log: Log): Log {
  const wrapLevel = (level: Exclude<keyof Log, "progress">) => (message: string, fields?: LogFields) => {
    const translated = Object.entries(fields ?? {}).map(([name, value]) => [
      name,
      typeof value === "string" ? translateFlags(value) : value,
    ]);
    log[level](translateFlags(message), ...(fields === undefined ? [] : [Object.fromEntries(translated)]));
  };
  return { debug: wrapLevel("debug"), info: wrapLevel("info"), warn: wrapLevel("warn"), error: wrapLevel("error") };
}
