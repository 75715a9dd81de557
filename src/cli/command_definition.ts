/** Defines what an entry of the command table consists of. */
import type { Command } from "commander";
import type { Flags } from "../config/load.ts";
import type { OptionKey } from "../config/options.ts";
import { type SettingGroup, SETTINGS } from "./command_settings.ts";
import type { Report } from "./commands/output.ts";

/** The headings under which the help lists the commands, in order. */
export const COMMAND_GROUPS = {
  application: "Run an application",
  nodes: "Add and remove nodes",
  monitoring: "Monitor and check",
  tables: "Choose how tables replicate",
  backup: "Back up and restore",
  other: "Other commands",
} as const;

/** An option of one command. Its flag is its key in kebab case, so `dryRun` is `--dry-run`. */
export interface CommandOption<Value = unknown> {
  readonly help: string;
  /** The name of the value in the help. Lowercase alternatives, such as `column|row`, are completed by the shell. */
  readonly placeholder?: string;
  /** The value if the option is not given. */
  readonly absent: Value;
}

export function flag(help: string): CommandOption<boolean> {
  return { help, absent: false };
}

export function value(placeholder: string, help: string): CommandOption<string | undefined> {
  return { help, placeholder, absent: undefined };
}

export function list(placeholder: string, help: string): CommandOption<readonly string[]> {
  return { help: `${help}; may be repeated`, placeholder, absent: [] };
}

type CommandOptions = Readonly<Record<string, CommandOption>>;

/** The parts of a command line other than the configuration flags and the database. */
export interface CommandLine<Options extends CommandOptions = CommandOptions> {
  readonly options: { readonly [Key in keyof Options]: Options[Key]["absent"] };
  readonly operand: string | undefined;
  /** The databases after the main one. */
  readonly databases: readonly string[];
  /** The arguments after `--`. */
  readonly trailing: readonly string[];
  readonly force: boolean;
  readonly json: boolean;
  /** The parser's view of all commands and options. */
  readonly program: Command;
  /**
   * Warns about each of these options that was given as a flag.
   * @param condition completes "it has no effect …"
   */
  ignore(condition: string, ...options: readonly (keyof Options | "force" | OptionKey | SettingGroup)[]): void;
}

export interface CommandDefinition<Options extends CommandOptions = CommandOptions, Request = unknown> {
  /** At most 64 characters, so that the overview fits in 80 columns. */
  readonly description: string;
  readonly group: keyof typeof COMMAND_GROUPS;
  /** Few clusters need the command, so only `--help --all` and the reference list it. */
  readonly advanced?: true;
  /** The configuration options that the command uses, besides the common ones. Any other flag causes a warning. */
  readonly settings?: readonly SettingGroup[];
  /** The usage line after the command's name. Its lowercase words are completed by the shell. */
  readonly usage?: string;
  readonly options?: Options;
  /** The text that follows the options in the help and in the reference. */
  readonly notes?: string;
  /**
   * The operand besides the database. If only one word is given, a required operand takes it even if it looks like a
   * path. An action may precede the database. A destination is a path, and is required unless --to is given.
   */
  readonly operand?: "optional" | "required" | "action" | "destination" | "databases";
  /** What --force does. Commands without it reject the flag. */
  readonly force?: string;
  readonly acceptsTrailing?: true;
  /** The command reports nothing, so it rejects --json. */
  readonly withoutJson?: true;
  /** The configuration options do not apply to the command. */
  readonly withoutConfig?: true;
  /**
   * Checks the command line before anything is loaded. By default, the request is empty.
   * @throws MarmotError (usage)
   */
  parse?(line: CommandLine<Options>): Request;
  /** Returns the report to print, or a series of reports of which each replaces the previous one. */
  run(request: Request, flags: Flags): Promise<Report | AsyncIterable<Report>>;
}

/** Lists the configuration options that a command uses. */
export function listSettings({ settings = [], withoutConfig }: CommandDefinition): readonly SettingGroup[] {
  return withoutConfig ? [] : [SETTINGS.common, ...settings];
}

/** Checks the types of a definition's options, request and implementation against each other. */
export function defineCommand<Options extends CommandOptions, Request>(
  definition: CommandDefinition<Options, Request>,
): CommandDefinition {
  return definition as CommandDefinition;
}
