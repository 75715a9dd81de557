/** The command line: flags of every option of the configuration, and the commands. */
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

/** What to do, and the flags that configure it. */
export type Invocation =
  | { readonly command: "join-command"; readonly flags: Flags }
  /** `program` is run beside the node, with its arguments; none for a node alone. `once`: on one of the nodes that say so */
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

/** @param argv without runtime and program. @throws MarmotError (usage) */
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

/** The command, as Commander calls its action. */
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
  /** `marmot run`, and not just `marmot` */
  readonly isNamed: boolean;
  readonly own: Record<string, unknown>;
  readonly operands: readonly string[];
}

const FORCED: readonly Chosen["command"][] = ["restore", "forget", "cleanup", "cluster", "snapshot"];

class Parser {
  readonly program = new Command("marmot");
  /** what Commander would have printed */
  help = "";
  #chosen: Chosen | undefined;

  constructor() {
    // Copied to each command when it is added, so first.
    this.program.exitOverride().configureOutput({ writeOut: (text) => this.help += text, writeErr: () => {} })
      .allowExcessArguments(true).addHelpOption(new Option("-h, --help", "show this help").helpGroup("Other"))
      .helpCommand("help [command]", "show the help of a command").usage(USAGE).description(DESCRIPTION);
    for (const option of OPTIONS.filter((option) => !option.noFlag)) addOption(this.program, option);
    this.program.optionsGroup("Other")
      .option("--cleanup", "remove everything Marmot added to the database, and end")
      .option("--force", "with --cleanup: even if changes that were not published yet are lost")
      .option("-v, --version", "show the versions of Marmot, the runtime, SQLite and nats-server")
      .addHelpText("after", PROGRAM_HELP)
      .action(() => this.#choose("run", this.program));
    this.#command("run", "run an application beside the node: marmot run --db-path FILE -- COMMAND")
      .option("--once", "of all nodes that are told so at one time, one runs it: for migrations")
      .addHelpText("after", RUN_HELP);
    this.#command("status", "show node, shards, pending changes, and what stopped and why")
      .option("--json", "as JSON").option("--check", "say only whether it replicates, for monitoring")
      .option("--watch", "again every two seconds")
      .addHelpText("after", STATUS_HELP);
    this.#command("wait", "wait until the cluster has what was written here: marmot wait [POSITION]")
      .option("--nodes <all>", "until all nodes have it").option("--timeout <DURATION>", "instead of 30s")
      .addHelpText("after", WAIT_HELP);
    this.#command("diagnose", "write one file for a bug report, without rows and secrets")
      .option("--to <FILE>", "instead of marmot-diagnosis.json").addHelpText("after", COMMAND_HELP);
    this.#command("config", "print the configuration in effect, as TOML without secrets")
      .option("--template", "print every option at its default instead, as a file to start from")
      .addHelpText("after", COMMAND_HELP);
    this.#command("join-command", "print the commands that add another node").addHelpText("after", COMMAND_HELP);
    this.#command("clone", "make the database of another node from this one")
      .option("--to <FILE>", "the new database").addHelpText("after", CLONE_HELP);
    this.#command("ids", "show how each table gets its ids, and whether two nodes may give the same")
      .option("--autoincrement <TABLE>", "let each node give its own in this table").addHelpText("after", COMMAND_HELP);
    this.#command("conflicts", "show changes that lost against another node's, and write them back")
      .option("--json", "as JSON").option("--table <TABLE>", "of this table only")
      .option("--since <TIME>", "since a time (UTC), or so long ago, such as 2h")
      .option("--restore <ID>", "write what lost back, as an ordinary change; may be repeated", another)
      .addHelpText("after", COMMAND_HELP);
    this.#command("nodes", "list the nodes of the cluster, and how each is doing").option("--json", "as JSON")
      .addHelpText("after", COMMAND_HELP);
    this.#command("forget", "shut a node out for good: marmot forget NODE").addHelpText("after", FORGET_HELP);
    this.#command("schema", "show how the schemas of all nodes differ, and decide: marmot schema replicated")
      .option("--json", "as JSON").option("--drop <TABLE>", "drop a table on all nodes that one has dropped")
      .option("--decide", "where nodes differ, this one's schema counts").addHelpText("after", SCHEMA_HELP);
    this.#command(
      "cluster",
      "let one broker do instead of three, or three again: marmot cluster shrink, marmot cluster grow",
    )
      .option("--brokers <N>", "with grow: 3, or 5, of which two may be lost").addHelpText("after", CLUSTER_HELP);
    this.#command("cleanup", "remove everything Marmot added to the database").addHelpText("after", COMMAND_HELP);
    this.#command("version", "show the versions of Marmot, the runtime, SQLite and nats-server");
    this.#command("invite", "print the line by which a node of another machine joins")
      .option("--uses <N>", "for so many nodes, instead of one")
      .option("--expires <DURATION>", "good for so long, instead of 1h")
      .option("--address <HOST:PORT>", "where the other machine reaches this one")
      .option("--list", "list the active invitations of the cluster")
      .option("--revoke <ID>", "revoke an invitation").addHelpText("after", INVITE_HELP);
    this.#addBackupCommands();
  }

  #addBackupCommands(): void {
    this.#command("snapshot", "store a snapshot now").option("--json", "as JSON").addHelpText("after", SNAPSHOT_HELP);
    this.#command("snapshots", "list the snapshots of a store, or of the broker").option("--json", "as JSON")
      .addHelpText("after", SNAPSHOT_HELP);
    this.#command("verify", "compare all tables with those of the other nodes").option("--json", "as JSON")
      .option("--table <TABLE>", "this table only")
      .option("--repair", "give all nodes the rows of one, where they differ")
      .option("--from <NODE>", "with --repair: the node that is right")
      .option("--restore", "instead, try whether a restore has a new row").addHelpText("after", VERIFY_HELP);
    this.#command("restore", "make a database as it was at a time")
      .option("--to <FILE>", "the restored database")
      .option("--at <TIME>", "as it was at this time (UTC), or so long ago, such as 2h")
      .option("--snapshot <ID>", "this snapshot, as it is").option("--list", "show which times there are")
      .option("--cluster-id <ID>", "of this cluster, where the store has several")
      .option("--cluster", "instead of a new database, bring the running cluster of --db-path back")
      .option("--table <TABLE>", "with --cluster: only this table; may be repeated", another)
      .option("--dry-run", "show which moment that is, and do nothing").addHelpText("after", RESTORE_HELP);
  }

  /** @param argv of options that two commands call the same, those of the command that is named here come last */
  options(argv: readonly string[] = []): Option[] {
    const named = this.program.commands.find((command) => argv.includes(command.name()));
    return [this.program, ...this.program.commands, ...named ? [named] : []].flatMap((command) => command.options);
  }

  /** @param program what stood behind `--` */
  invocation(program: readonly string[]): Invocation {
    const all = this.program.opts();
    const { command, isNamed, own, operands: given } = this.#chosen ??
      { command: "run" as const, isNamed: false, own: {}, operands: [] };
    if (all.version === true) return { command: "version" };
    // `marmot cluster shrink my.db` as well as `marmot cluster my.db shrink`
    const operands = command === "cluster"
      ? given.toSorted((a, b) => Number(isPath(b)) - Number(isPath(a)))
      : [...given];
    // `marmot status my.db` is `marmot status --db-path my.db`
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
      throw usage(`Cannot use ${JSON.stringify(program[0])} behind --: an application is run with \`marmot run\`.`);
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
        throw usage("Cannot clone: the new database has no name. Give --to FILE.");
      case "ids":
        return { command, flags, autoincrement: own.autoincrement as string | undefined };
      case "conflicts":
        return { command, flags, ...conflictsRequest(own) };
      case "forget":
        if (operand === undefined) throw usage("Cannot forget: no node is named. `marmot nodes` lists them.");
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
    return usage(`Cannot understand ${JSON.stringify(word)}: an application goes behind --, ${example}.`);
  }

  #command(name: Chosen["command"], description: string): Command {
    const command = this.program.command(name).description(description).allowExcessArguments(true)
      .helpOption("-h, --help", "show this help").usage(name === "config" ? "[options]" : "--db-path FILE [options]");
    return command.action(() => this.#choose(name, command));
  }

  #choose(command: Chosen["command"], chosen: Command): void {
    this.#chosen = { command, isNamed: chosen !== this.program, own: chosen.opts(), operands: chosen.args };
  }
}

/** Options that belong to some commands alone. */
function requireCommandOf(all: Record<string, unknown>, command: Chosen["command"]): void {
  if (all.force === true && all.cleanup !== true && !FORCED.includes(command)) {
    throw usage("Cannot use --force alone: it goes with --cleanup, restore, snapshot or forget.");
  }
  if (all.cleanup === true && command !== "run") {
    throw usage(`Cannot use --cleanup with ${command}: give one of them.`);
  }
}

function clusterRequest(
  word: string | undefined,
  force: boolean,
  { brokers }: Pick<ClusterRequest, "brokers">,
): ClusterRequest {
  if (brokers !== undefined && word !== "grow") {
    throw usage("Cannot use --brokers here: it goes with `marmot cluster grow`.");
  }
  if (word === "take-over") return { action: word, force };
  if (force) {
    throw usage("Cannot use --force here: of the commands about a cluster, `marmot cluster take-over` takes it.");
  }
  if (word === "shrink" || word === "grow") return { action: word, force, brokers };
  throw usage("Cannot tell what the cluster is to do: `marmot cluster shrink`, `grow` or `take-over`.");
}

function conflictsRequest(own: Record<string, unknown>): ConflictsRequest {
  const restore = (own.restore ?? []) as readonly string[];
  return { json: own.json === true, ...textsOf(own, ["table", "since"]), restore };
}

function applicationOf(program: readonly string[], once: boolean): { program?: readonly string[]; once?: boolean } {
  if (once && program.length === 0) {
    throw usage("Cannot run once: there is no command. It goes behind --, as in `marmot run --once my.db -- COMMAND`.");
  }
  return { ...(program.length === 0 ? {} : { program }), ...(once ? { once } : {}) };
}

/** A word with a dot or a slash is a file: no command has one. */
function isPath(word: string | undefined): word is string {
  return word !== undefined && /[./\\]/.test(word);
}

/** Options of a command that take a value: undefined where they were not given. */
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
 * `-db-path x`, `-db-path=x` and `-cleanup` mean the same with two dashes, and `--create=false` is `--no-create`. What
 * follows a flag that takes a value is left alone.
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
