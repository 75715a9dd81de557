/** What `marmot --help` says besides the options. */
import { EXIT } from "../../core/errors.ts";

export const USAGE = "--db-path FILE [options]\n       marmot COMMAND --db-path FILE [options]";

export const DESCRIPTION = "Replicates an SQLite database between nodes that all read and write their own file.\n" +
  "Runs beside the application until it is told to stop (SIGTERM or Ctrl-C).";

/** Fits a screen; --all shows the rest. */
export const SHORT_HELP = `Usage: marmot ${USAGE}

${DESCRIPTION.split("\n")[0]}

  marmot my.db                       replicate it until Ctrl-C; --create makes it
  marmot run my.db -- COMMAND        the same, with an application beside it
  marmot invite my.db                print the line by which another machine joins
  marmot new.db --join LINE          join there
  marmot clone my.db other.db        make the database of a node on this machine
  marmot join-command my.db          show how that node is started
  marmot status my.db                show how it is doing, and what is in the way
  marmot nodes my.db                 all nodes; also \`forget\`, \`schema\`, \`cluster\`
  marmot wait my.db                  wait until other nodes have what it wrote
  marmot conflicts my.db             show changes that lost against another node's
  marmot snapshot my.db --store DIR  make a backup; \`snapshots\`, \`restore\`, \`verify\`
  marmot ids my.db                   show which tables may get one id twice
  marmot config                      print the configuration in effect
  marmot diagnose my.db              write a file for a bug report
  marmot cleanup my.db               take everything of Marmot out of it

marmot --help --all                  every option, and the exit codes
marmot COMMAND --help                more about a command
`;

const EXIT_MEANINGS: Readonly<Record<keyof typeof EXIT, string>> = {
  ok: "done, or stopped as asked",
  failure: "an unexpected failure, or ended by force",
  usage: "flags, variables or the configuration file are wrong",
  database: "the database can't be used: missing, not SQLite, corrupt, read-only, locked",
  broker: "the broker refuses (credentials, certificate, version, no JetStream), or can't start",
  conflict: "another Marmot runs on this file, or another process has this node's identity",
  refused: "refused to protect data: pending changes would be lost, rows or shard counts differ",
  incomplete: "a restore finished, but the tables that it lists are incomplete or stale",
};

const exitCodes = Object.entries(EXIT)
  .map(([name, code]) => `  ${code}  ${EXIT_MEANINGS[name as keyof typeof EXIT]}`)
  .join("\n");

export const PROGRAM_HELP = `
Every option is also a variable (--db-path is MARMOT_DB_PATH) and a key of the TOML file that --config names (db_path).
Flags win over variables, variables over the file. A password is given in a file, a variable or the TOML file, never as
a flag. A switch is taken back with --no-…, such as --no-wal. One dash does as well: -db-path my.db

Examples:
  marmot --db-path my.db                         the first node, with a broker of its own
  marmot --db-path my.db --create                the same, where there is no database yet
  marmot run --db-path my.db -- node server.js   beside an application, which it starts and stops with
  marmot join-command --db-path my.db            how to add a node
  marmot clone --db-path my.db --to other.db     the database of that node
  marmot --db-path my.db --nats-url nats://nats.example:4222 --nats-credentials marmot.creds
  marmot invite --db-path my.db                  the line by which a node of another machine joins
  marmot ids --db-path my.db                     which tables may get the same id from two nodes
  marmot status --db-path my.db                  how it is doing; with --check, as an exit code
  marmot conflicts --db-path my.db --since 2h    changes that lost against another node's
  marmot snapshot --db-path my.db --store /mnt/backup/my          a backup; \`marmot restore\` brings it back
  marmot cleanup --db-path my.db                 stop replicating: leave no trace in the database

Exit codes:
${exitCodes}
`;

export const COMMAND_HELP = `
All options of \`marmot --help\` are known here too.
`;

export const STATUS_HELP = `${COMMAND_HELP}
With --check the exit code is ${EXIT.ok} while the node replicates. It is ${EXIT.failure} when Marmot does not run or hangs, when its broker is
away, or when a shard, a table or the node stands still; one line says why. What passes within 5 seconds, such as a
restart, is not told: that long it may take. With --json, too, the report is printed, and that line goes to stderr.

Example:
  marmot status --db-path my.db --check || notify-the-admin
`;

export const WAIT_HELP = `${COMMAND_HELP}
It prints the position that the node has in the cluster then. Given that position, another node is waited for until it has
applied all up to there: whoever reads it then finds what was written. The exit code is ${EXIT.failure} when that takes too long.

Examples:
  position=$(marmot wait --db-path my.db)          after a write
  marmot wait --db-path other.db "$position"       before it is read there
  marmot wait --db-path my.db --nodes all          until every node has it
`;

export const INVITE_HELP = `${COMMAND_HELP}
Run it where the embedded broker runs. What the other machine sends and gets is encrypted.

Examples:
  marmot invite --db-path my.db > invitation     on this machine; take the file to the other one
  marmot --db-path my.db --join invitation       there: gets the database, and replicates from then on
  marmot invite --db-path my.db --list           on any node: show the IDs for --revoke
`;

export const FORGET_HELP = `${COMMAND_HELP}
Run it on any other node. It revokes the node's key and the invitation that the node used, and waits for the running
gateways to confirm. To forget a node that has run one of the cluster's brokers, run \`marmot cluster shrink\` first.
`;

export const RUN_HELP = `${COMMAND_HELP}
The application starts once its database is there and captured. It gets all signals; when it has ended, its last changes are
published, and its exit code is that of marmot.

Example, for a container:
  marmot run --db-path /data/my.db --join /run/secrets/invitation -- node server.js
`;

export const SCHEMA_HELP = `${COMMAND_HELP}
Examples:
  marmot schema my.db                  the schema of each node: equal, behind, or different in what
  marmot schema my.db replicated       from now on CREATE TABLE and other changes travel to all nodes
  marmot schema my.db local            each node migrates its own schema
  marmot schema my.db --drop notes     drop a table on all nodes that one of them has dropped
  marmot schema my.db --decide         where two nodes differ, all get it as it is here
`;

export const SNAPSHOT_HELP = `${COMMAND_HELP}
A snapshot holds the schema and the rows of all replicated tables. A node that is started with --store makes one every hour,
and stores all changes in between.

A cloned server cannot write to the original's store. If this server replaces the original, take over with snapshot --force.

Examples:
  marmot snapshot --db-path my.db --store /mnt/backup/my
  marmot snapshots --store /mnt/backup/my
`;

export const RESTORE_HELP = `${COMMAND_HELP}
The restored database is an ordinary one: a Marmot that is started on it begins a new cluster. Stop the application before
a database is replaced with --force.

A time is in UTC, as all that Marmot prints, unless it names a zone: 2026-01-31T14:00+02:00.

Examples:
  marmot restore --store /mnt/backup/my --to restored.db                          the newest state
  marmot restore --store /mnt/backup/my --to restored.db --at 2026-01-31T12:00    any other one
  marmot restore --store /mnt/backup/my --list                                    which there are
  marmot restore --store /mnt/backup/my --at 2h --cluster --db-path my.db         the running cluster, on all nodes
`;

export const VERIFY_HELP = `${COMMAND_HELP}
Applications go on. The exit code is 0 if all nodes have answered and have the same rows; changes that are on their way, or wait
for a migration, are no difference. A node is called by the beginning of its id, or as \`marmot nodes\` names its place.

With --restore it tries the backup instead: the exit code is ${EXIT.failure} when a restore lacks the row that was written, or has stale tables.
\`marmot status\` says when both were done last.

Examples:
  marmot verify --db-path my.db
  marmot verify --db-path my.db --repair --from 3f2a91c0
  marmot verify --restore --db-path my.db --store /mnt/backup/my
`;

export const CLUSTER_HELP = `${COMMAND_HELP}
  marmot cluster shrink my.db       the first node's broker does alone; applications go on
  marmot cluster grow my.db         three brokers again; with --brokers 5, two machines may be lost
  marmot cluster take-over my.db    this node's broker goes on alone, after the others were lost for good. Stop Marmot here
                                    before, and start it again afterwards
`;

export const CLONE_HELP = `${COMMAND_HELP}
Example:
  marmot clone --db-path my.db --to other.db
`;
