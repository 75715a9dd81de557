/** Defines the commands and their flags, and parses a command line into an `Invocation`. */
import { Command, CommanderError, Option } from "commander";
import { type ConfigOption, OPTIONS } from "../../config/options.ts";
import type { Flags } from "../../config/load.ts";
import type { MarmotError } from "../../core/errors.ts";
import { another, refuseSecondValues } from "./repeated_options.ts";
import { type RestoreRequest, restoreRequest } from "./restore.ts";
import { type SchemaRequest, schemaRequest } from "./schema.ts";
import { excess, missingValue, usage, usageError } from "./usage_errors.ts";
import { type VerifyRequested, verifyRequested } from "./verify.ts";
import {
  CLONE_HELP,
  CLUSTER_HELP,
  COMMAND_HELP,
  COMMAND_USAGE,
  DEFAULT_COMMAND_USAGE,
  DESCRIPTION,
  FORGET_HELP,
  INVITE_HELP,
  PROGRAM_HELP,
  RESTORE_HELP,
  RUN_HELP,
  SCHEMA_HELP,
  SHORT_HELP,
  SNAPSHOT_HELP,
  STATUS_HELP,
  USAGE,
  VERIFY_HELP,
  WAIT_HELP,
} from "./help.ts";
import type { ClusterRequest, ConflictsRequest, InviteRequest, WaitRequest } from "./requests.ts";
import { inviteRequest } from "./invite.ts";

/** A parsed command line: the command, its arguments and the configuration flags. */
export type Invocation =
  | { readonly command: "join-command"; readonly flags: Flags }
  /** `program` is an application to run alongside the node. With `once`, only one of the requesting nodes runs it. */
  | { readonly command: "run"; readonly flags: Flags; readonly program?: readonly string[]; readonly once?: boolean }
  | {
    readonly command: "status";
    readonly flags: Flags;
    readonly json: boolean;
    readonly check: boolean;
    readonly watch: boolean;
  }
  | { readonly command: "config"; readonly flags: Flags; readonly template: boolean }
  | { readonly command: "clone"; readonly flags: Flags; readonly to: string }
  | { readonly command: "ids"; readonly flags: Flags; readonly autoincrement: string | undefined }
  | ({ readonly command: "conflicts"; readonly flags: Flags } & ConflictsRequest)
  | { readonly command: "forget"; readonly flags: Flags; readonly node: string; readonly force: boolean }
  | { readonly command: "snapshot"; readonly flags: Flags; readonly json: boolean; readonly force?: true }
  | { readonly command: "snapshots" | "nodes"; readonly flags: Flags; readonly json: boolean }
  | ({ readonly flags: Flags } & VerifyRequested)
  | ({ readonly command: "invite"; readonly flags: Flags } & InviteRequest)
  | { readonly command: "diagnose"; readonly flags: Flags; readonly to: string | undefined }
  | ({ readonly command: "wait"; readonly flags: Flags } & WaitRequest)
  | ({ readonly command: "restore"; readonly flags: Flags } & RestoreRequest)
  | ({ readonly command: "schema"; readonly flags: Flags } & SchemaRequest)
  | ({ readonly command: "cluster"; readonly flags: Flags } & ClusterRequest)
  | { readonly command: "cleanup"; readonly flags: Flags; readonly force: boolean }
  | { readonly command: "version" }
  | { readonly command: "help"; readonly text: string };

/**
 * Parses the arguments that follow the program name.
 * @throws MarmotError (usage)
 */
export function parseArguments(argv: readonly string[]): Invocation {
  const parser = new Parser();
  refuseSecondValues(parser.program);
  const end = argv.includes("--") ? argv.indexOf("--") : argv.length;
  try {
    parser.program.parse(longNames(argv.slice(0, end), parser.options(argv)), { from: "user" });
  } catch (error) {
    if (!(error instanceof CommanderError)) throw error;
    if (error.exitCode === 0) {
      const isShort = parser.help.startsWith(`Usage: marmot ${USAGE}`) && !argv.includes("--all");
      return { command: "help", text: isShort ? SHORT_HELP : parser.help };
    }
    throw usageError(error, parser.options());
  }
  return parser.invocation(argv.slice(end + 1));
}

/** Returns the definitions of all commands and flags, for generating the reference documentation. */
export function createProgram(): Command {
  return new Parser().program;
}

/** The command whose action Commander invoked. */
interface Chosen {
  readonly command:
    | "run"
    | "status"
    | "config"
    | "join-command"
    | "clone"
    | "ids"
    | "conflicts"
    | "snapshot"
    | "snapshots"
    | "restore"
    | "verify"
    | "invite"
    | "nodes"
    | "forget"
    | "schema"
    | "cluster"
    | "cleanup"
    | "wait"
    | "diagnose"
    | "version";
  /** True if the command was named explicitly, which distinguishes `marmot run` from `marmot`. */
  readonly isNamed: boolean;
  readonly own: Record<string, unknown>;
  readonly operands: readonly string[];
}

const FORCED: readonly Chosen["command"][] = ["restore", "forget", "cleanup", "cluster", "snapshot"];

class Parser {
  readonly program = new Command("marmot");
  /** The help text that Commander would have printed. */
  help = "";
  #chosen: Chosen | undefined;

  constructor() {
    // Configure the program first, because commands copy its settings when they are added.
    this.program.exitOverride().configureOutput({ writeOut: (text) => this.help += text, writeErr: () => {} })
      .allowExcessArguments(true).addHelpOption(new Option("-h, --help", "show this help").helpGroup("Other"))
      .helpCommand("help [command]", "show help for a command").usage(USAGE).description(DESCRIPTION);
    for (const option of OPTIONS.filter((option) => !option.noFlag)) addOption(this.program, option);
    this.program.optionsGroup("Other")
      .option("--cleanup", "remove everything Marmot added to the database and exit")
      .option(
        "--force",
        "override a safety check of cleanup, restore, snapshot, forget or cluster take-over; may lose data",
      )
      .option("-v, --version", "show the versions of Marmot, the runtime, SQLite and nats-server")
      .addHelpText("after", PROGRAM_HELP)
      .action(() => this.#choose("run", this.program));
    this.#command("run", "run an application alongside the node")
      .option("--once", "if several nodes use --once at the same time, run the command on only one; for migrations")
      .addHelpText("after", RUN_HELP);
    this.#command("status", "show the node, its shards, pending changes and active problems")
      .option("--json", "print JSON").option("--check", "report only whether the node is replicating, for monitoring")
      .option("--watch", "refresh every two seconds")
      .addHelpText("after", STATUS_HELP);
    this.#command("wait", "wait until local writes have reached the cluster")
      .option("--nodes <all>", "wait until all nodes have applied the writes")
      .option("--timeout <DURATION>", "maximum time to wait (default: 30s)")
      .addHelpText("after", WAIT_HELP);
    this.#command("diagnose", "write a diagnostics file for a bug report, without rows or secrets")
      .option("--to <FILE>", "output file (default: marmot-diagnosis.json)").addHelpText("after", COMMAND_HELP);
    this.#command("config", "print the effective configuration as TOML, without secrets")
      .option("--template", "print a configuration template with every option instead")
      .addHelpText("after", COMMAND_HELP);
    this.#command("join-command", "print the commands that add another node").addHelpText("after", COMMAND_HELP);
    this.#command("clone", "copy this database for use by another node")
      .option("--to <FILE>", "path of the new database").addHelpText("after", CLONE_HELP);
    this.#command("ids", "show how each table generates IDs and whether they can collide across nodes")
      .option("--autoincrement <TABLE>", "add AUTOINCREMENT to this table so that each node generates distinct IDs")
      .addHelpText("after", COMMAND_HELP);
    this.#command("conflicts", "list or restore changes that lost a conflict with another node")
      .option("--json", "print JSON").option("--table <TABLE>", "show only this table")
      .option("--since <TIME>", "show only conflicts since a time (UTC) or an age such as 2h")
      .option("--restore <ID>", "reapply the losing change as a new write; may be repeated", another)
      .addHelpText("after", COMMAND_HELP);
    this.#command("nodes", "list the cluster's nodes and their status").option("--json", "print JSON")
      .addHelpText("after", COMMAND_HELP);
    this.#command("forget", "permanently remove a node from the cluster").addHelpText(
      "after",
      FORGET_HELP,
    );
    this.#command("schema", "compare the nodes' schemas or set the schema mode")
      .option("--json", "print JSON").option(
        "--drop <TABLE>",
        "drop a table on all nodes after one node has dropped it",
      )
      .option("--decide", "resolve schema differences in favor of this node").addHelpText("after", SCHEMA_HELP);
    this.#command("cluster", "shrink, grow or take over the broker cluster")
      .option("--brokers <N>", "with grow: number of brokers, 3 or 5").addHelpText("after", CLUSTER_HELP);
    this.#command("cleanup", "remove everything Marmot added to the database").addHelpText("after", COMMAND_HELP);
    this.#command("version", "show the versions of Marmot, the runtime, SQLite and nats-server");
    this.#command("invite", "print an invitation that lets a node on another machine join")
      .option("--uses <N>", "number of nodes that may use the invitation (default: 1)")
      .option("--expires <DURATION>", "how long the invitation is valid (default: 1h)")
      .option("--address <HOST:PORT>", "address at which the new node can reach this machine")
      .option("--list", "list the active invitations of the cluster")
      .option("--revoke <ID>", "revoke an invitation").addHelpText("after", INVITE_HELP);
    this.#addBackupCommands();
  }

  #addBackupCommands(): void {
    this.#command("snapshot", "take a snapshot now").option("--json", "print JSON").addHelpText("after", SNAPSHOT_HELP);
    this.#command("snapshots", "list the snapshots in a store or on the broker").option("--json", "print JSON")
      .addHelpText("after", SNAPSHOT_HELP);
    this.#command("verify", "compare all tables across the nodes").option("--json", "print JSON")
      .option("--table <TABLE>", "compare only this table")
      .option("--repair", "replace differing rows on all nodes with the rows of one node")
      .option("--from <NODE>", "with --repair: the node that has the correct rows")
      .option("--restore", "test that the backup can restore a newly written row").addHelpText("after", VERIFY_HELP);
    this.#command("restore", "restore a database from a backup")
      .option("--to <FILE>", "path of the restored database")
      .option("--at <TIME>", "restore to a time (UTC) or an age such as 2h")
      .option("--snapshot <ID>", "restore this snapshot without later changes").option(
        "--list",
        "list the recovery points",
      )
      .option("--cluster-id <ID>", "select a cluster if the store contains several")
      .option("--cluster", "restore the running cluster of --db-path instead of creating a file")
      .option("--table <TABLE>", "with --cluster: restore only this table; may be repeated", another)
      .option("--dry-run", "show the recovery point without restoring").addHelpText("after", RESTORE_HELP);
  }

  /** Lists the options of all commands. Those of the command named in `argv` come last, so they win a name clash. */
  options(argv: readonly string[] = []): Option[] {
    const named = this.program.commands.find((command) => argv.includes(command.name()));
    return [this.program, ...this.program.commands, ...named ? [named] : []].flatMap((command) => command.options);
  }

  /** Builds the invocation after parsing. `program` contains the arguments after `--`. */
  invocation(program: readonly string[]): Invocation {
    const all = this.program.opts();
    const { command, isNamed, own, operands: given } = this.#chosen ??
      { command: "run" as const, isNamed: false, own: {}, operands: [] };
    if (all.version === true) return { command: "version" };
    // Accept both `marmot cluster shrink my.db` and `marmot cluster my.db shrink`.
    const operands = command === "cluster"
      ? given.toSorted((a, b) => Number(isPath(b)) - Number(isPath(a)))
      : [...given];
    // `marmot status my.db` is short for `marmot status --db-path my.db`.
    const takesOne = command === "forget" || (command === "clone" && own.to === undefined);
    const hasDatabase = all.dbPath === undefined && isPath(operands[0]) && operands.length > (takesOne ? 1 : 0);
    const database = hasDatabase ? operands.shift() : undefined;
    const takesOperand = ["forget", "schema", "wait", "cluster"].includes(command) ||
      (command === "clone" && isPath(operands[0]));
    const operand = takesOperand ? operands.shift() : undefined;
    if (operands[0] !== undefined) throw this.#surplus(operands[0], isNamed && command === "run");
    requireCommandOf(all, command);
    const flags: Flags = Object.fromEntries(
      OPTIONS.filter(({ key }) => all[key] !== undefined).map(({ key }) => [key, all[key]]),
    );
    if (database !== undefined) Object.assign(flags, { dbPath: database });
    if (program.length > 0 && command !== "run") {
      throw usage(`Cannot use ${JSON.stringify(program[0])} after --: only \`marmot run\` starts an application.`);
    }
    switch (command) {
      case "version":
        return { command };
      case "cleanup":
        return { command, flags, force: all.force === true };
      case "run":
        if (all.cleanup === true) return { command: "cleanup", flags, force: all.force === true };
        return { command, flags, ...applicationOf(program, own.once === true) };
      case "status":
        return { command, flags, json: own.json === true, check: own.check === true, watch: own.watch === true };
      case "config":
        return { command, flags, template: own.template === true };
      case "clone":
        if (operand !== undefined || own.to) return { command, flags, to: String(own.to ?? operand) };
        throw usage("Cannot clone: no destination. Use --to FILE.");
      case "ids":
        return { command, flags, autoincrement: own.autoincrement as string | undefined };
      case "conflicts":
        return { command, flags, ...conflictsRequest(own) };
      case "forget":
        if (operand === undefined) {
          throw usage("Cannot forget a node: none was specified. Run `marmot nodes` to list them.");
        }
        return { command, flags, node: operand, force: all.force === true };
      case "schema":
        return { command, flags, ...schemaRequest(operand, own) };
      case "cluster":
        return { command, flags, ...clusterRequest(operand, all.force === true, textsOf(own, ["brokers"])) };
      case "snapshot":
        return { command, flags, json: own.json === true, ...all.force === true ? { force: true } : {} };
      case "snapshots":
      case "nodes":
        return { command, flags, json: own.json === true };
      case "invite":
        return { command, flags, ...inviteRequest(own) };
      case "verify":
        return { flags, ...verifyRequested(own) };
      case "restore":
        return { command, flags, ...restoreRequest(own, all.force === true) };
      case "diagnose":
        return { command, flags, ...textsOf(own, ["to"]) };
      case "wait":
        return { command, flags, position: operand, ...textsOf(own, ["nodes", "timeout"]) };
      case "join-command":
        return { command, flags };
    }
  }

  #surplus(word: string, isRun: boolean): MarmotError {
    if (!isRun) return excess(word, this.program.commands.map((known) => known.name()));
    const example = `as in \`marmot run my.db -- ${word}\``;
    return usage(`Cannot parse ${JSON.stringify(word)}: put the application after --, ${example}.`);
  }

  #command(name: Chosen["command"], description: string): Command {
    const command = this.program.command(name).description(description).allowExcessArguments(true)
      .helpOption("-h, --help", "show this help").usage(COMMAND_USAGE[name] ?? DEFAULT_COMMAND_USAGE);
    return command.action(() => this.#choose(name, command));
  }

  #choose(command: Chosen["command"], chosen: Command): void {
    this.#chosen = { command, isNamed: chosen !== this.program, own: chosen.opts(), operands: chosen.args };
  }
}

/** Rejects global flags that do not apply to the command. */
function requireCommandOf(all: Record<string, unknown>, command: Chosen["command"]): void {
  if (all.force === true && all.cleanup !== true && !FORCED.includes(command)) {
    throw usage(
      "Cannot use --force here: it applies only to cleanup, restore, snapshot, forget and cluster take-over.",
    );
  }
  if (all.cleanup === true && command !== "run") {
    throw usage(`Cannot use --cleanup with ${command}: they are mutually exclusive.`);
  }
}

function clusterRequest(
  word: string | undefined,
  force: boolean,
  { brokers }: Pick<ClusterRequest, "brokers">,
): ClusterRequest {
  if (brokers !== undefined && word !== "grow") {
    throw usage("Cannot use --brokers here: it applies only to `marmot cluster grow`.");
  }
  if (word === "take-over") return { action: word, force };
  if (force) {
    throw usage("Cannot use --force here: the only cluster action that accepts it is `marmot cluster take-over`.");
  }
  if (word === "shrink" || word === "grow") return { action: word, force, brokers };
  throw usage(
    "Cannot change the cluster: missing or unknown action. Use `marmot cluster shrink`, `grow` or `take-over`.",
  );
}

function conflictsRequest(own: Record<string, unknown>): ConflictsRequest {
  const restore = (own.restore ?? []) as readonly string[];
  return { json: own.json === true, ...textsOf(own, ["table", "since"]), restore };
}

function applicationOf(program: readonly string[], once: boolean): { program?: readonly string[]; once?: boolean } {
  if (once && program.length === 0) {
    throw usage("Cannot use --once without a command. Put it after --, as in `marmot run --once my.db -- COMMAND`.");
  }
  return { ...(program.length === 0 ? {} : { program }), ...(once ? { once } : {}) };
}

/** Treats a word that contains a dot or slash as a path, since no command name contains either. */
function isPath(word: string | undefined): word is string {
  return word !== undefined && /[./\\]/.test(word);
}

/** Picks the named string options. An option that was not set is undefined. */
function textsOf<Name extends string>(
  own: Record<string, unknown>,
  names: readonly Name[],
): Record<Name, string | undefined> {
  return Object.fromEntries(names.map((name) => [name, own[name]])) as Record<Name, string | undefined>;
}

function addOption(program: Command, option: ConfigOption): void {
  const name = `--${option.flag}`;
  const ending = option.default === undefined || option.kind === "flag" || option.kind === "list"
    ? option.unset
    : `${option.default}`;
  const help = ending === undefined ? option.help : `${option.help} (default: ${ending})`;
  if (option.kind === "flag") {
    program.addOption(new Option(name, help).helpGroup(option.group));
    program.addOption(new Option(`--no-${option.flag}`).hideHelp());
    return;
  }
  const repeated = option.kind === "list" ? "; may be repeated" : "";
  const added = new Option(`${name} <${option.placeholder}>`, help + repeated).helpGroup(option.group);
  if (option.kind === "list") added.argParser(another);
  program.addOption(added);
}

/**
 * Rewrites single-dash flags (`-db-path x`, `-cleanup`) to two dashes, and `--create=false` to `--no-create`. The
 * values of flags are not rewritten.
 */
function longNames(argv: readonly string[], options: readonly Option[]): string[] {
  const known = new Map(options.map((option) => [option.long, option]));
  const rewritten: string[] = [];
  for (let index = 0; index < argv.length; index++) {
    const word = argv[index] ?? "";
    if (word === "--") return [...rewritten, ...argv.slice(index)];
    const [, name, value] = /^--?([a-z][a-z-]+)(?:=(.*))?$/s.exec(word) ?? [];
    const option = known.get(`--${name}`);
    if (option === undefined) {
      rewritten.push(word);
    } else if (option.required) {
      rewritten.push(value === undefined ? `--${name}` : `--${name}=${value}`);
      const next = argv[index + 1];
      if (value !== undefined || next === undefined) continue;
      if (isFlag(next, known)) throw missingValue(`--${name} ${option.flags.split(" ")[1]}`, next);
      rewritten.push(next);
      index++;
    } else {
      rewritten.push(switchName(word, option, value));
    }
  }
  return rewritten;
}

function isFlag(word: string, known: ReadonlyMap<string | undefined, Option>): boolean {
  return word.startsWith("-") && known.has(`--${word.replace(/^--?/, "").replace(/=.*/s, "")}`);
}

function switchName(word: string, option: Option, value: string | undefined): string {
  const positive = option.name().replace(/^no-/, "");
  if (value === undefined) return `--${option.name()}`;
  if (value === "true" || value === "1") return `--${option.name()}`;
  if ((value === "false" || value === "0") && OPTIONS.some((known) => known.flag === positive)) {
    return option.negate ? `--${positive}` : `--no-${positive}`;
  }
  throw usage(`Cannot use ${word}: it must be true or false.`);
}
