/** Builds the errors for invalid command lines, with suggestions for misspelled names. */
import type { CommanderError, Option } from "commander";
import { OPTIONS } from "../../config/options.ts";
import { didYouMean, suggest } from "../../config/suggest.ts";
import { EXIT, invalidOptionError, MarmotError } from "../../core/errors.ts";
import { quoteShellWord } from "../../core/format.ts";
import { isInvitation, redactValue } from "../../core/redaction.ts";
import { describeGoOption } from "../../config/go_options.ts";

export function usageError(message: string): MarmotError {
  return new MarmotError(message, EXIT.usage);
}

export function exclusiveOptionsError(flag: string, other: string): MarmotError {
  return invalidOptionError(`${flag} with ${other}`, "these options are mutually exclusive");
}

export function translateCommanderError(error: CommanderError, options: readonly Option[]): MarmotError {
  const [, quoted = ""] = /'([^']*)'/.exec(error.message) ?? [];
  if (error.code === "commander.unknownOption") return unknownFlagError(quoted, options);
  if (error.code === "commander.optionMissingArgument") {
    return missingValueError(quoted);
  }
  // Commander reports `help UNKNOWN` with this code.
  if (error.code === "commander.help") {
    return usageError("Cannot show help: there is no such command. See marmot --help.");
  }
  return usageError(`Cannot parse the command line: ${error.message.replace(/^error: /, "")}.`);
}

/** @param flags the option in Commander's notation, such as `--db-path <FILE>` */
export function missingValueError(flags: string, next?: string): MarmotError {
  const [name = "", placeholder = ""] = flags.replace(/[<>]/g, "").split(" ");
  const other = next === undefined ? "" : `, or ${name}=${next} if that is the intended value`;
  return usageError(`Cannot use ${name}: its value is missing. Use ${name} ${placeholder}${other}.`);
}

function unknownFlagError(word: string, options: readonly Option[]): MarmotError {
  const name = word.replace(/^-+/, "").replace(/=.*/s, "");
  const flag = word.replace(/=.*/s, "");
  const secret = OPTIONS.find((option) => option.noFlag && option.secret && option.flag === name);
  if (secret !== undefined) {
    return usageError(
      `Cannot use ${flag}: other processes can read secrets on a command line. ` +
        `Use --${secret.flag}-file, the variable ${secret.variable}, or ${secret.tomlKey} in the configuration file.`,
    );
  }
  const names = options.filter((option) => !option.hidden).map((option) => option.name());
  if (names.includes(name)) {
    return usageError(`Cannot use ${flag} here: it belongs to another command. See marmot --help.`);
  }
  const suggestion = suggest(name, names);
  const hint = suggestion === undefined ? "See marmot --help." : `Did you mean --${suggestion}?`;
  return usageError(`Cannot use ${flag}: there is no such flag.${describeGoOption(name) ?? ` ${hint}`}`);
}

/** Commands that other programs have. */
const ADVICE_FOR_GUESSES: ReadonlyMap<string, string> = new Map([
  ["start", "Run `marmot app.db` instead."],
  ["stop", "Press Ctrl-C, stop the service, or send SIGTERM to the process that `marmot status` shows."],
  [
    "join",
    "Start the new node with --join, as in `marmot app.db --join INVITATION`. `marmot invite` prints the invitation.",
  ],
  ["leave", "Stop the node and run `marmot forget` on another one. With --ephemeral, a node leaves when it stops."],
  ["backup", "Start the node with --store for a continuous backup, or run `marmot snapshot`."],
]);

export function unexpectedArgumentError(given: string, commands: readonly string[]): MarmotError {
  const advice = ADVICE_FOR_GUESSES.get(given);
  if (advice !== undefined) {
    return usageError(`Cannot ${given === "backup" ? "back up" : given}: there is no such command. ${advice}`);
  }
  if (isInvitation(given)) {
    return usageError("Cannot use an invitation without --join. Pass it as in `marmot app.db --join INVITATION`.");
  }
  const word = redactValue(given);
  const hint = didYouMean(word, commands) || ` To name a database, use --db-path ${quoteShellWord(word)}.`;
  return usageError(`Cannot parse ${JSON.stringify(word)}: it is neither a command nor a flag.${hint}`);
}
