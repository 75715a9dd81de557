/** Contains the help text that belongs to no single command. */
import { EXIT } from "../core/errors.ts";

export const USAGE = "--db-path FILE [options]\n       marmot COMMAND --db-path FILE [options]";

export const DEFAULT_COMMAND_USAGE = "--db-path FILE [options]";

export const DESCRIPTION = "Replicates an SQLite database between nodes that all read and write their own file.\n" +
  "Runs alongside the application until it receives SIGTERM or Ctrl-C.";

/** The output of `marmot --help`, which must fit on one screen. `--help --all` shows everything. */
export const SHORT_HELP = `Usage: marmot ${USAGE}

${DESCRIPTION.split("\n")[0]}

  marmot doctor my.db                find what can lose data; also \`ids\`, \`keyless\`
  marmot my.db                       replicate until Ctrl-C; --create creates it
  marmot run my.db -- COMMAND        replicate and run an application
  marmot lock my.db -- COMMAND       run a command while no other node writes
  marmot invite my.db                print an invitation for another machine
  marmot new.db --join INVITATION    join a cluster with that invitation
  marmot clone my.db other.db        create the database for another local node
  marmot join-command my.db          print the commands that start another node
  marmot status my.db                show replication status and active problems
  marmot nodes my.db                 list nodes; also \`forget\`, \`schema\`, \`cluster\`
  marmot wait my.db                  wait until local writes reach the cluster
  marmot conflicts my.db             list changes that lost a conflict; also \`merge\`
  marmot snapshot my.db --store DIR  back up; also \`snapshots\`, \`restore\`, \`verify\`
  marmot config                      print the configuration; also \`completion\`
  marmot diagnose my.db              write a diagnostics file for a bug report
  marmot cleanup my.db               remove Marmot's triggers and tables

marmot --help --all                  show all options and the exit codes
marmot COMMAND --help                show help for a command
`;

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
Prefix a boolean flag with --no- to turn it off (--no-wal). Flags also work with a single dash (-db-path my.db).

Examples:
  marmot --db-path my.db                         start the first node, with an embedded broker
  marmot --db-path my.db --create                also create the database if it is missing
  marmot run --db-path my.db -- node server.js   replicate for as long as an application runs
  marmot join-command --db-path my.db            print the commands that add a node
  marmot clone --db-path my.db --to other.db     create the database for that node
  marmot --db-path my.db --nats-url nats://nats.example:4222 --nats-credentials marmot.creds
  marmot invite --db-path my.db                  print an invitation for another machine
  marmot doctor --db-path my.db                  find what can lose data; --fix applies the safe remedies
  marmot status --db-path my.db                  show replication status; --check sets the exit code
  marmot conflicts --db-path my.db --since 2h    list changes that lost a conflict
  marmot snapshot --db-path my.db --store /mnt/backup/my          back up; restore with \`marmot restore\`
  marmot cleanup --db-path my.db                 remove Marmot's triggers and tables

Exit codes:
${exitCodes}
`;

export const COMMAND_HELP = `
The options listed by \`marmot --help --all\` also apply to this command.
`;
