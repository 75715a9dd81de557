/** Decodes the settings that `member.json` and `join.json` store as an array of command-line arguments. */
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Flags, FlagValue } from "./load.ts";
import { type OptionKey, OPTIONS } from "./options.ts";

/** @throws MarmotError (usage) if an option is unknown or has no value */
export function parseStoredFlags(words: readonly string[]): Flags {
  const flags: Partial<Record<OptionKey, FlagValue>> = {};
  for (let index = 0; index < words.length; index++) {
    const name = words[index]!;
    const option = OPTIONS.find(({ flag, noFlag }) => !noFlag && name === `--${flag}`);
    if (option === undefined) throw invalidSetting(name, "this version has no such option. Upgrade Marmot");
    if (option.kind === "flag") {
      flags[option.key] = true;
      continue;
    }
    const value = words[++index];
    if (value === undefined) throw invalidSetting(name, "it has no value. Join again with a new invitation");
    const previous = flags[option.key];
    flags[option.key] = option.kind === "list" ? [...Array.isArray(previous) ? previous : [], value] : value;
  }
  return flags;
}

function invalidSetting(name: string, reason: string): MarmotError {
  return new MarmotError(`Cannot use the stored cluster setting ${name}: ${reason}.`, EXIT.usage);
}
