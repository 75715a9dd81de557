/** What is wrong with a command line, and what was meant. */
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
  // what `help` does for a command that it doesn't know
  if (error.code === "commander.help") {
    return usage("Cannot show that help: there is no such command. See marmot --help.");
  }
  return usage(`Cannot understand the command line: ${error.message.replace(/^error: /, "")}.`);
}

/** @param flags as Commander writes it: `--db-path <FILE>` */
export function missingValue(flags: string, next?: string): MarmotError {
  const [name = "", placeholder = ""] = flags.replace(/[<>]/g, "").split(" ");
  const other = next === undefined ? "" : `, or ${name}=${next} if that is meant to be its value`;
  return usage(`Cannot use ${name}: its value is missing. Give ${name} ${placeholder}${other}.`);
}

function unknownFlag(word: string, options: readonly Option[]): MarmotError {
  const name = word.replace(/^-+/, "").replace(/=.*/s, "");
  const shown = word.replace(/=.*/s, "");
  const secret = OPTIONS.find((option) => option.noFlag && option.flag === name);
  if (secret !== undefined) {
    return usage(
      `Cannot use ${shown}: every process of this machine can read a command line. ` +
        `Give --${secret.flag}-file, the variable ${secret.variable}, or ${secret.tomlKey} in the configuration file.`,
    );
  }
  const names = options.filter((option) => !option.hidden).map((option) => option.name());
  if (names.includes(name)) return usage(`Cannot use ${shown} here: it belongs to another command. See marmot --help.`);
  const meant = suggest(name, names);
  const hint = meant === undefined ? "See marmot --help." : `Did you mean --${meant}?`;
  return usage(`Cannot use ${shown}: there is no such flag. ${hint}`);
}

export function excess(word: string, commands: readonly string[]): MarmotError {
  const hint = didYouMean(word, commands) || ` A database is given with --db-path ${word}.`;
  return usage(`Cannot understand ${JSON.stringify(word)}: it is neither a command nor a flag.${hint}`);
}
