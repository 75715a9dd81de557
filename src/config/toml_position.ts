/** Finds the position of a top-level key in a TOML document. The parser reports positions only for syntax errors. */
import { parse as parseToml } from "smol-toml";

export interface Position {
  /** One-based. */
  readonly line: number;
  /** One-based. */
  readonly column: number;
}

/** Returns the position of `key`, which must be a top-level key of the parsed `text`. */
export function findKeyPosition(text: string, key: string): Position {
  const escaped = key.replace(/[.*+?^${}()|[\]\\]/g, "\\$&");
  const keyAtStart = new RegExp(`^(\\s*(?:\\[{1,2}\\s*)?)["']?${escaped}["']?\\s*[=.\\]]`);
  const lines = text.split("\n");
  for (const [index, line] of lines.entries()) {
    const found = keyAtStart.exec(line);
    if (found !== null && isCompleteToml(lines.slice(0, index).join("\n"))) {
      return { line: index + 1, column: (found[1]?.length ?? 0) + 1 };
    }
  }
  return { line: 1, column: 1 }; // The key is written with escape sequences.
}

/** Returns false if the text ends inside a multi-line string or array, where a line may only resemble a key. */
function isCompleteToml(start: string): boolean {
  try {
    parseToml(start);
    return true;
  } catch {
    return false;
  }
}
