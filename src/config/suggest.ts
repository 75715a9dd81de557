/** Suggests the known name that is closest to a misspelled one. */

/** A word counts as a typo if up to a third of its letters need editing. */
const MAX_EDITS_PER_LETTER = 1 / 3;

/** Returns the closest candidate, or undefined if none is close. Ignores case, dashes and underscores. */
export function suggest(word: string, candidates: Iterable<string>): string | undefined {
  const wanted = normalizeName(word);
  let best: string | undefined;
  let fewest = Math.max(1, Math.floor(wanted.length * MAX_EDITS_PER_LETTER)) + 1;
  for (const candidate of candidates) {
    const known = normalizeName(candidate);
    const edits = wanted.length > 1 && known.startsWith(wanted) ? 1 : editDistance(wanted, known);
    if (edits < fewest) [best, fewest] = [candidate, edits];
  }
  return best;
}

/** Returns " Did you mean X?" to append to an error message, or an empty string if no candidate is close. */
export function didYouMean(word: string, candidates: Iterable<string>): string {
  const found = suggest(word, candidates);
  return found === undefined ? "" : ` Did you mean ${found}?`;
}

function normalizeName(word: string): string {
  return word.toLowerCase().replace(/[-_ ]/g, "");
}

/** Counts the insertions, deletions, substitutions and adjacent transpositions that turn `a` into `b`. */
function editDistance(a: string, b: string): number {
  let beforeLast: number[] = [];
  let last = Array.from({ length: b.length + 1 }, (_, column) => column);
  for (let row = 1; row <= a.length; row++) {
    const current = [row];
    for (let column = 1; column <= b.length; column++) {
      const replaced = getCell(last, column - 1) + (a[row - 1] === b[column - 1] ? 0 : 1);
      const swapped = row > 1 && column > 1 && a[row - 1] === b[column - 2] && a[row - 2] === b[column - 1]
        ? getCell(beforeLast, column - 2) + 1
        : Infinity;
      current.push(Math.min(getCell(last, column) + 1, getCell(current, column - 1) + 1, replaced, swapped));
    }
    [beforeLast, last] = [last, current];
  }
  return getCell(last, b.length);
}

function getCell(row: readonly number[], index: number): number {
  return row[index] ?? Infinity;
}
