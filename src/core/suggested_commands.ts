/**
 * Completes the commands that messages suggest, so that they run as shown. Most messages are written where the database
 * is not known. They put a command for this node in backticks, as in "`marmot status`", and the log, the list of faults
 * and the error that ends a command add the path. A command for another node must name that node's database itself.
 */
import { MarmotError } from "./errors.ts";
import { formatCommand, quoteShellWord } from "./format.ts";
import { splitNodeName } from "./node_names.ts";

/** Stands for the database of a node that the message cannot name. */
export const UNKNOWN_DATABASE = "DATABASE";
const COMPLETE_ALONE = "cleanup|cluster (?:grow|shrink|take-over)|conflicts|diagnose|doctor|ids|invite|join-command|" +
  "keyless|merge|nodes|schema|snapshots?|status|verify|wait";
/** Without arguments, a message only mentions these by name. */
const NEEDS_ARGUMENTS = "clone|forget|import|lock|restore";
/** The first argument of a command that already has a database, or needs none. */
const DATABASE_ARGUMENT = String.raw`--db-path|--store|--help|${UNKNOWN_DATABASE}|[^\s\`]*[./\\'"]`;
const INCOMPLETE_COMMAND = new RegExp(
  String.raw`(?<=\`)marmot ((?:${COMPLETE_ALONE})(?=[ \`])|(?:${NEEDS_ARGUMENTS})(?= ))(?! (?:${DATABASE_ARGUMENT}))`,
  "g",
);
const STORE_COMMANDS = ["restore", "snapshot", "snapshots"];

export interface CommandTarget {
  readonly dbPath: string | undefined;
  /** The arguments with which the operator has selected a store. Only the commands for backups repeat them. */
  readonly storeArguments?: readonly string[];
}

/** Adds the database to each suggested command that lacks one. Completing a text again does not change it. */
export function completeCommands(text: string, { dbPath, storeArguments = [] }: CommandTarget): string {
  return text.replace(INCOMPLETE_COMMAND, (found, command: string) => {
    const start = dbPath === undefined ? found : formatCommand(command, dbPath);
    return [start, ...STORE_COMMANDS.includes(command) ? storeArguments.map(quoteShellWord) : []].join(" ");
  });
}

/** Completes the message of a `MarmotError` in place, so that the error keeps its class. */
export function completeError<T>(error: T, target: CommandTarget): T {
  if (error instanceof MarmotError) error.message = completeCommands(error.message, target);
  return error;
}

/** Returns the start of a command for another node, with the database path in that node's name. */
export function formatCommandOn(command: string, nodeName: string): string {
  const { path } = splitNodeName(nodeName);
  return path === "" ? `marmot ${command} ${UNKNOWN_DATABASE}` : formatCommand(command, path);
}
