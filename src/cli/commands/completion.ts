/**
 * `marmot completion`: prints a shell's completion script. The scripts contain no commands or flags. They call
 * `marmot completion SHELL -- WORD...` for the candidates, so an installed script stays correct after an upgrade.
 */
import { type Command, Help, type Option } from "commander";
import { OPTIONS } from "../../config/options.ts";

type Shell = "bash" | "zsh" | "fish";

interface CompletionRequest {
  readonly shell: Shell;
  /** The arguments up to the cursor, which the script passes after `--`. Without any, the script is printed. */
  readonly words: readonly string[];
  readonly program: Command;
}

interface Candidate {
  readonly word: string;
  readonly description?: string;
}

const SCRIPTS: Readonly<Record<Shell, string>> = {
  bash: `# Marmot completion for bash
_marmot() {
  local candidate
  COMPREPLY=()
  while IFS= read -r candidate; do
    COMPREPLY+=("$candidate")
  done < <("\${1/#\\~/$HOME}" completion bash -- "\${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
}
complete -o default -F _marmot marmot
`,
  zsh: `#compdef marmot
_marmot() {
  local -a candidates
  candidates=(\${(f)"$(\${~words[1]} completion zsh -- "\${(@)words[2,CURRENT-1]}" "$PREFIX" 2>/dev/null)"})
  compset -P 1 '[-]*='
  if (( $#candidates )); then _describe marmot candidates; else _files; fi
}
# The file is either loaded from $fpath as the function _marmot, or sourced.
if [[ $funcstack[1] == _marmot ]]; then _marmot "$@"; else compdef _marmot marmot; fi
`,
  fish: `# Marmot completion for fish
function __marmot_find_candidates
    set -l words (commandline -opc)
    set -l program (string replace -r '^~' $HOME -- $words[1])
    set -l current (commandline -ct)
    set -e words[1]
    set -g __marmot_candidates ($program completion fish -- $words "$current" 2>/dev/null)
    set -q __marmot_candidates[1]
end
complete -c marmot -e
complete -c marmot -f -n __marmot_find_candidates -a '$__marmot_candidates'
`,
};

/** Returns the script, or one line for each candidate in the format that the script expects. */
export function completion({ shell, words, program }: CompletionRequest): string {
  if (words.length === 0) return SCRIPTS[shell];
  const given = shell === "bash" ? removeEqualsSigns(words) : words;
  const [, flag, value = ""] = /^(--[a-z-]+)=(.*)$/s.exec(given.at(-1)!) ?? [];
  const candidates = complete(program, flag === undefined ? given : [...given.slice(0, -1), flag, value]);
  return candidates.map(({ word, description }) => {
    if (shell === "bash") return `${word}\n`;
    if (shell === "zsh") return description ? `${word}:${description}\n` : `${word}\n`;
    return `${flag === undefined ? "" : `${flag}=`}${word}\t${description ?? ""}\n`;
  }).join("");
}

/** Bash splits `--flag=value` into three words, and `--flag=` into two. */
function removeEqualsSigns(words: readonly string[]): string[] {
  return [...words.filter((word) => word !== "="), ...words.at(-1) === "=" ? [""] : []];
}

/** Returns the candidates for the last word. If there are none, the shell completes file names. */
export function complete(program: Command, words: readonly string[]): Candidate[] {
  const current = words.at(-1) ?? "";
  return listCandidates(program, words.slice(0, -1), current).filter(({ word }) => word.startsWith(current));
}

function listCandidates(program: Command, before: readonly string[], current: string): Candidate[] {
  // The words after `--` belong to the application.
  if (before.includes("--")) return [];
  const { command, operands, pending } = scanWords(program, before);
  if (pending !== undefined) return listChoices(pending).map((word) => ({ word }));
  if (current.startsWith("-")) return listFlags(program, command, current);
  if (command === undefined) {
    const commands = new Help().visibleCommands(program);
    return commands.map((known) => ({ word: known.name(), description: known.description() }));
  }
  const actions = listActions(command);
  if (actions.some((action) => operands.includes(action))) return [];
  const hasDatabase = operands.length > 0 || before.some((word) => word.startsWith("--db-path"));
  const isDatabaseNext = command.usage().startsWith("--db-path") && !hasDatabase && current === "";
  return isDatabaseNext ? [] : actions.map((word) => ({ word }));
}

/** Finds the command and its operands. `pending` is the option whose value comes next, if any. */
function scanWords(program: Command, words: readonly string[]) {
  let command: Command | undefined;
  let pending: Option | undefined;
  const operands: string[] = [];
  for (const word of words) {
    if (pending !== undefined) pending = undefined;
    else if (word.startsWith("-")) {
      const flag = word.replace(/^--?/, "--");
      pending = [...command?.options ?? [], ...program.options].find(({ long, required }) => required && long === flag);
    } else if (command === undefined) command = program.commands.find((known) => known.name() === word);
    else operands.push(word);
  }
  return { command, operands, pending };
}

function listFlags(program: Command, command: Command | undefined, current: string): Candidate[] {
  const own = command?.options ?? [];
  const shared = new Help().visibleOptions(program).filter(({ long }) => !own.some((option) => option.long === long));
  const options = [...own, ...shared];
  // Negations are hidden, as in the help, because every boolean option has one.
  if (current.startsWith("--no-")) options.push(...program.options.filter(({ negate }) => negate));
  return options.map(({ long = "", description }) => ({ word: long, description }));
}

/** Returns the values of a configuration option, or the literal values of a placeholder such as `<column|row>`. */
function listChoices({ long, flags }: Option): readonly string[] {
  return OPTIONS.find(({ flag }) => long === `--${flag}`)?.choices ?? /<([a-z\d|]+)>/.exec(flags)?.[1]?.split("|") ??
    [];
}

/** Returns the literal words of a command's usage line, such as `shrink|grow|take-over`. */
function listActions(command: Command): string[] {
  return command.usage().split(/[\s|[\]]+/).filter((word) => /^[a-z]/.test(word) && word !== "options");
}
