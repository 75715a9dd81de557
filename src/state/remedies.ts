/** Fills in the commands of a remedy or a message, for a node that can run them. */
import { existsSync } from "node:fs";
import { unlessFailing } from "../core/errors.ts";
import type { Advice } from "../core/fault_codes.ts";
import { formatCommand } from "../core/format.ts";
import type { Log, LogFields } from "../core/runtime_interface.ts";
import { type CommandTarget, completeCommands, UNKNOWN_DATABASE } from "../core/suggested_commands.ts";
import { resolveDatabasePaths } from "./database_paths.ts";
import { readRestriction } from "./membership_file.ts";
import { readSite } from "./site_file.ts";

const ANY_ARGUMENTS = "[\\s`]|$";
/** A reader or a device refuses each of these commands if the pattern follows its database. */
const MEMBER_COMMANDS: Readonly<Record<string, string>> = {
  "cluster grow": ANY_ARGUMENTS,
  "cluster shrink": ANY_ARGUMENTS,
  "cluster take-over": ANY_ARGUMENTS,
  conflicts: " --(dismiss|restore)",
  forget: ANY_ARGUMENTS,
  ids: " --block",
  import: ANY_ARGUMENTS,
  invite: ANY_ARGUMENTS,
  keyless: " replicate",
  lock: ANY_ARGUMENTS,
  merge: " ",
  schema: " ",
  snapshot: ANY_ARGUMENTS,
  verify: ANY_ARGUMENTS,
};
/** The log fields that hold Marmot's own explanations. Others can hold the names and values of users. */
const EXPLAINING_FIELDS = ["reason", "error", "hint", "remedy", "change"];

export function writeRemedy(write: Advice["remedy"], dbPath: string): string {
  const text = write((name) => formatCommand(name, dbPath));
  const redirected = redirectCommands(text, dbPath);
  return redirected === undefined ? text : `Use a full member for the command in this remedy. ${redirected}`;
}

/** Like `completeCommands`, but refers to a full member for the commands that this node would refuse. */
export function completeMessage(message: string, target: CommandTarget): string {
  const text = completeCommands(message, target);
  const redirected = target.dbPath === undefined ? undefined : redirectCommands(text, target.dbPath);
  if (redirected === undefined) return text;
  // A text that consists of a command must remain valid in a shell.
  if (text.startsWith("marmot ")) return `${redirected} # on a full member`;
  return redirected.replace(/\.?$/, ` (${UNKNOWN_DATABASE} is that of a full member)$&`);
}

export function completeLog(log: Log, target: CommandTarget): Log {
  const completeField = (
    [name, value]: [string, LogFields[string]],
  ) => [name, typeof value === "string" && EXPLAINING_FIELDS.includes(name) ? completeMessage(value, target) : value];
  const wrapLevel = (level: "info" | "warn" | "error"): Log["info"] => (message, fields) =>
    log[level](
      completeMessage(message, target),
      fields && Object.fromEntries(Object.entries(fields).map(completeField)),
    );
  return {
    ...log,
    info: wrapLevel("info"),
    warn: wrapLevel("warn"),
    error: wrapLevel("error"),
  };
}

/** Takes the database out of the commands that its node would refuse. Returns undefined if there are none. */
function redirectCommands(text: string, dbPath: string): string | undefined {
  if (!text.includes("marmot ")) return undefined;
  let redirected = text;
  for (const [name, following] of Object.entries(MEMBER_COMMANDS)) {
    const own = new RegExp(`${RegExp.escape(formatCommand(name, dbPath))}(?=${following})`, "g");
    redirected = redirected.replace(own, `marmot ${name} ${UNKNOWN_DATABASE}`);
  }
  return redirected !== text && hasRole(dbPath) ? redirected : undefined;
}

/** True for a reader or a device. A damaged data directory must not suppress the message that reports it. */
export function hasRole(dbPath: string): boolean {
  const read = () => readRestriction(resolveDatabasePaths(readSite(dbPath).main).folder);
  return existsSync(dbPath) && unlessFailing(read) !== undefined;
}
