/** Contains the help text that belongs to no single command. */
import { OPTIONS } from "../config/options.ts";
import { EXIT } from "../core/errors.ts";
import { COMMAND_GROUPS, type CommandDefinition } from "./command_definition.ts";
import { type SettingGroup, SETTINGS } from "./command_settings.ts";

export const USAGE = "--db-path FILE [options]\n       marmot COMMAND --db-path FILE [options]";

export const DEFAULT_COMMAND_USAGE = "--db-path FILE [options]";

export const DESCRIPTION = "Replicates an SQLite database between nodes that all read and write their own file.\n" +
  "Runs alongside the application until it receives SIGTERM or Ctrl-C.";

const START_HELP = `Replicate a database, whose copies all accept writes:
  marmot app.db                     replicate until Ctrl-C; --create creates it
  marmot app.db --join INVITATION   join the cluster that issued the invitation

Or run a web site without conflicts; on further machines, add --join INVITATION:
  marmot serve app.db --files uploads --proxy 0.0.0.0:8080 \\
    --proxy-target http://127.0.0.1:3000 -- node server.js`;

const HELP_COLUMNS = 80;

/** Returns the output of `marmot --help`. `--help --all` also shows the advanced commands and the options. */
export function formatOverview(commands: Readonly<Record<string, CommandDefinition>>): string {
  const listed = Object.entries(commands).filter(([, { advanced }]) => !advanced);
  const width = Math.max(...listed.map(([name]) => name.length));
  const groups = Object.entries(COMMAND_GROUPS).map(([id, heading]) => {
    const members = listed.filter(([, { group }]) => group === id);
    return [`${heading}:`, ...members.map(([name, { description }]) => `  ${name.padEnd(width)}  ${description}`)];
  });
  return `Usage: marmot ${USAGE}

Runs an SQLite application on several machines that all read and write.
The database can be named without --db-path, as in these examples.

${START_HELP}

${groups.map((lines) => lines.join("\n")).join("\n\n")}

marmot COMMAND --help    show a command's options and examples
marmot --help --all      show all commands, options and exit codes
`;
}

/** Lists the flags of the configuration options in these groups. */
export function listSettingFlags(groups: readonly SettingGroup[]): string[] {
  return OPTIONS.filter(({ key, noFlag }) => !noFlag && groups.some(({ keys }) => keys.includes(key)))
    .map(({ flag }) => `--${flag}`);
}

/** Returns the part of a command's help that says which configuration options it uses. */
export function formatSettingsHelp(groups: readonly SettingGroup[]): string {
  if (groups.length === 0) return "";
  if (groups.includes(SETTINGS.all)) return "\nAll options of `marmot --help --all` also apply to this command.\n";
  const lines = listSettingFlags(groups).join(" ").match(new RegExp(`\\S.{0,${HELP_COLUMNS - 3}}(?= |$)`, "g"))!;
  return `\nThese options of \`marmot --help --all\` also apply:\n  ${lines.join("\n  ")}\n`;
}

export const EXIT_DESCRIPTIONS: Readonly<Record<keyof typeof EXIT, string>> = {
  ok: "success, or stopped on request",
  failure: "a failed check, an unexpected failure or a forced shutdown",
  usage: "invalid flags, environment variables or configuration file",
  database: "the database is missing, not SQLite, corrupt, read-only or locked",
  broker: "the broker rejected the node (credentials, certificate, version, no JetStream) or cannot start",
  conflict: "another Marmot process is using this file or this node's identity",
  refused: "stopped to protect data: pending changes would be lost, or rows or shard counts differ",
  incomplete: "the restore finished, but the listed tables are incomplete or stale",
};

const exitCodes = Object.entries(EXIT)
  .map(([name, code]) => `  ${code}  ${EXIT_DESCRIPTIONS[name as keyof typeof EXIT]}`)
  .join("\n");

export const PROGRAM_HELP = `
Options can also be set as environment variables (MARMOT_DB_PATH) or in the TOML file named by --config (db_path).
Flags override variables, which override the file. Passwords have no flags; use a file, a variable or the TOML file.
Prefix a boolean flag with --no- to turn it off (--no-wal). Flags also work with a single dash (-db-path app.db).

Examples:
  marmot serve app.db --files uploads --proxy 0.0.0.0:8080 --proxy-target http://127.0.0.1:3000 -- node server.js
  marmot --db-path app.db                        start the first node, with an embedded broker
  marmot --db-path app.db --create               restore or create the database if it is missing
  marmot run --db-path app.db -- node server.js  replicate for as long as an application runs
  marmot join-command --db-path app.db           print the commands that add a node
  marmot clone --db-path app.db --to other.db    create the database for that node
  marmot --db-path app.db --nats-url nats://nats.example:4222 --nats-credentials marmot.creds
  marmot invite --db-path app.db                 print an invitation for another machine
  marmot doctor --db-path app.db                 find what can lose data; --fix applies the safe remedies
  marmot status --db-path app.db                 show replication status; --check sets the exit code
  marmot conflicts --db-path app.db --since 2h   list changes that lost a conflict
  marmot snapshot --db-path app.db --store /mnt/backup/my         back up; restore with \`marmot restore\`
  marmot cleanup --db-path app.db                remove Marmot's triggers and tables

Exit codes:
${exitCodes}
`;
