/** Builds the errors for invalid command lines, with suggestions for misspelled names. */
import type { CommanderError, Option } from "commander";
import { OPTIONS } from "../../config/options.ts";
import { didYouMean, suggest } from "../../config/suggest.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";

export function usage(message: string): MarmotError {
  return new MarmotError(message, EXIT.usage);
}

export function usageError(error: CommanderError, options: readonly Option[]): MarmotError {
  const [, quoted = ""] = /'([^']*)'/.exec(error.message) ?? [];
  if (error.code === "commander.unknownOption") return unknownFlag(quoted, options);
  if (error.code === "commander.optionMissingArgument") {
    return missingValue(quoted);
  }
  // Commander reports `help UNKNOWN` with this code.
  if (error.code === "commander.help") {
    return usage("Cannot show help: there is no such command. See marmot --help.");
  }
  return usage(`Cannot parse the command line: ${error.message.replace(/^error: /, "")}.`);
}

/** @param flags the option in Commander's notation, such as `--db-path <FILE>` */
export function missingValue(flags: string, next?: string): MarmotError {
  const [name = "", placeholder = ""] = flags.replace(/[<>]/g, "").split(" ");
  const other = next === undefined ? "" : `, or ${name}=${next} if that is the intended value`;
  return usage(`Cannot use ${name}: its value is missing. Use ${name} ${placeholder}${other}.`);
}

function unknownFlag(word: string, options: readonly Option[]): MarmotError {
  const name = word.replace(/^-+/, "").replace(/=.*/s, "");
  const shown = word.replace(/=.*/s, "");
  const secret = OPTIONS.find((option) => option.noFlag && option.flag === name);
  if (secret !== undefined) {
    return usage(
      `Cannot use ${shown}: other processes can read secrets on a command line. ` +
        `Use --${secret.flag}-file, the variable ${secret.variable}, or ${secret.tomlKey} in the configuration file.`,
    );
  }
  const names = options.filter((option) => !option.hidden).map((option) => option.name());
  if (names.includes(name)) return usage(`Cannot use ${shown} here: it belongs to another command. See marmot --help.`);
  const meant = suggest(name, names);
  const hint = meant === undefined ? "See marmot --help." : `Did you mean --${meant}?`;
  return usage(`Cannot use ${shown}: there is no such flag. ${hint}`);
}

export function excess(word: string, commands: readonly string[]): MarmotError {
  const hint = didYouMean(word, commands) || ` To name a database, use --db-path ${word}.`;
  return usage(`Cannot parse ${JSON.stringify(word)}: it is neither a command nor a flag.${hint}`);
}
