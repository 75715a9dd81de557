/** Builds the commands that add another node, and saves the settings that they need in the data directory. */
import { quoteShellWord } from "../core/format.ts";
import { join, parse } from "node:path";
import * as v from "valibot";
import { type ConfigOption, OPTIONS } from "../config/options.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import { toDisplayValue } from "../config/print.ts";
import { EXIT, MarmotError, unlessFailing } from "../core/errors.ts";
import { readIfExists } from "../runtime/files.ts";
import { findDatabase } from "../state/data_directory.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { JOIN_FILE } from "../state/database_paths.ts";

const joinSchema = v.object({
  /** The command-line flags for the new node. */
  flags: v.array(v.string()),
  /** The names of the environment variables in which the new node needs secrets. Their values are never stored. */
  variables: v.array(v.string()),
  /** The configured gateway address (--broker-addr). */
  door: v.optional(v.string()),
  /** The address at which other nodes reach the gateway (--advertise-addr). */
  advertise: v.optional(v.string()),
  /** Whether the broker is this node's embedded broker. Absent in files written by older versions. */
  isOwn: v.optional(v.boolean()),
});

/** The settings that another node needs in order to join. They contain no secrets. */
export type JoinInfo = v.InferOutput<typeof joinSchema>;

/**
 * Derives the join information from the configuration.
 * @param embedded The connection settings of the embedded broker, if it is running. `caFile` is set if it uses TLS.
 */
export function buildJoinInfo(
  { config, origins }: EffectiveConfig,
  embedded?: { readonly url: string; readonly credentialsFile: string; readonly caFile?: string | undefined },
): JoinInfo {
  // The embedded broker's TLS settings replace the node's own client settings, which are for its leaf node hub.
  const tls = { natsCa: embedded?.caFile, natsCert: undefined, natsKey: undefined };
  const values = embedded === undefined
    ? config
    : { ...config, natsUrl: [embedded.url], natsCredentials: embedded.credentialsFile, ...tls };
  const secrets = OPTIONS.filter(({ key, secret }) => secret && origins.has(key));
  return {
    flags: OPTIONS.filter(({ shared }) => shared).flatMap((option) => formatOptionFlags(option, values[option.key])),
    variables: secrets.map((option) => option.variable),
    door: config.brokerAddr,
    advertise: config.advertiseAddr,
    isOwn: embedded !== undefined,
  };
}

/** Converts an option's value to command-line flags. A default value produces no flags. */
function formatOptionFlags(option: ConfigOption, value: unknown): string[] {
  const name = `--${option.flag}`;
  const written = toDisplayValue(option, value);
  if (written === undefined || JSON.stringify(written) === JSON.stringify(option.default)) return [];
  if (option.kind === "flag") return [name];
  return (Array.isArray(written) ? written : [written]).flatMap((element) => [name, String(element)]);
}

export function saveJoinInfo(folder: string, info: JoinInfo): void {
  writeFileAtomic(join(folder, JOIN_FILE), `${JSON.stringify(info)}\n`);
}

/** Returns the value of --broker-addr with which the node last connected to its broker. */
export function readPreviousBrokerAddr(folder: string): string | undefined {
  // A missing or corrupt file must not prevent the start, which recreates it.
  return unlessFailing(() => v.parse(joinSchema, JSON.parse(readIfExists(join(folder, JOIN_FILE)) ?? "")).door);
}

/**
 * Reads the saved join information, or returns undefined if Marmot has never run on the database.
 * @throws MarmotError if the database does not exist or the saved file is corrupt
 */
export function readJoinInfo(dbPath: string): JoinInfo | undefined {
  const { folder } = findDatabase(dbPath, false);
  const text = readIfExists(join(folder, JOIN_FILE));
  if (text === undefined) return undefined;
  try {
    return v.parse(joinSchema, JSON.parse(text));
  } catch (cause) {
    throw new MarmotError(
      `Cannot read ${join(folder, JOIN_FILE)}: the file is corrupt. Start Marmot on the database to recreate it.`,
      EXIT.failure,
      { cause },
    );
  }
}

/**
 * `marmot join-command`: returns the commands that clone the database and start a new node, with notes for the
 * operator.
 * @throws MarmotError (usage) if no server is configured and Marmot has never run on the database
 */
export function joinCommand(
  effective: EffectiveConfig,
  dbPath: string,
): { commands: string; notes: string[] } {
  const info = effective.config.natsUrl.length > 0 ? buildJoinInfo(effective) : readJoinInfo(dbPath);
  if (info !== undefined) return { commands: formatJoinCommands(dbPath, info), notes: buildJoinNotes(info) };
  throw new MarmotError(
    `Cannot print the join commands: Marmot has never run on ${dbPath}. ` +
      `Start it first: marmot ${["--db-path", dbPath].map(quoteShellWord).join(" ")}`,
    EXIT.usage,
  );
}

/** Formats the clone and start commands for pasting into a shell, with a suggested name for the new database. */
export function formatJoinCommands(dbPath: string, { flags }: JoinInfo): string {
  const { dir, name, ext } = parse(dbPath);
  const other = join(dir, `${name}-2${ext}`);
  const lines = [["marmot", "clone", "--db-path", dbPath, "--to", other], ["marmot", "--db-path", other, ...flags]];
  return lines.map((words) => words.map(quoteShellWord).join(" ")).join("\n");
}

function buildJoinNotes({ flags, variables }: JoinInfo): string[] {
  const notes = variables.map((variable) => `Set ${variable} on the new node to the same secret as on this node.`);
  if (flags.some((flag) => /^(nats|tls):\/\/(127\.|localhost|\[::1\])/.test(flag))) {
    notes.push(
      "These commands work only on this machine. For another machine, use `marmot invite` or, with an external NATS " +
        "server, an address that is reachable from that machine.",
    );
    return notes;
  }
  const files = OPTIONS.filter(({ path }) => path).map(({ flag }) => flags.indexOf(`--${flag}`));
  for (const index of files.filter((index) => index >= 0)) {
    notes.push(`For another machine, copy ${flags[index + 1]} to it and use the path of the copy.`);
  }
  return notes;
}
