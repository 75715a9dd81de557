/** Detects large performance regressions by comparing throughput ratios to bare SQLite with a stored baseline. */
import { type FigureName, median, type Result } from "./results.ts";

/** The figures to compare. As ratios, they are largely independent of the machine's speed. */
const RATIOS = ["capturedRatio", "replicatedRatio", "endToEndRatio", "catchUpRatio"] as const satisfies FigureName[];
/** A result below this fraction of the baseline is a regression. Smaller drops can be due to hardware or load. */
const COLLAPSE = 0.5;

/** The baseline ratios, keyed by "scenario, variant" and then by figure name. */
export type Recorded = Readonly<Record<string, Readonly<Partial<Record<FigureName, number>>>>>;

/** Builds a baseline from the median of each ratio. */
export function recordOf(results: readonly Result[]): Recorded {
  return Object.fromEntries(results.map((result) => [nameOf(result), ratiosOf(result, median)]));
}

/**
 * Returns one message for each regressed or missing ratio. It uses the best round, because interference from other
 * processes can only make a round slower.
 */
export function collapsed(results: readonly Result[], recorded: Recorded): string[] {
  const measured = Object.fromEntries(
    results.map((result) => [nameOf(result), ratiosOf(result, (values) => Math.max(...values))]),
  );
  return Object.entries(recorded).flatMap(([name, ratios]) =>
    Object.entries(ratios).flatMap(([figure, was]) => {
      const is = measured[name]?.[figure as FigureName];
      if (is === undefined) return [`${name}: ${figure} was not measured`];
      if (is >= was * COLLAPSE) return [];
      return [`${name}: ${figure} is ${shown(is)} of bare SQLite, and was ${shown(was)}`];
    })
  );
}

function nameOf({ scenario, variant }: Result): string {
  return `${scenario}, ${variant}`;
}

function ratiosOf(
  { figures }: Result,
  one: (values: readonly number[]) => number,
): Partial<Record<FigureName, number>> {
  return Object.fromEntries(RATIOS.flatMap((name) => {
    const values = figures[name];
    return values === undefined ? [] : [[name, Number(one(values).toFixed(3))]];
  }));
}

function shown(share: number): string {
  return `${(share * 100).toFixed(1)} %`;
}
