/** Detects large performance regressions by comparing throughput ratios to bare SQLite with a stored baseline. */
import { type FigureName, median, type Result } from "./results.ts";

/** The figures to compare. As ratios, they are largely independent of the machine's speed. */
const RATIOS = ["capturedRatio", "replicatedRatio", "endToEndRatio", "catchUpRatio"] as const satisfies FigureName[];
/** A result below this fraction of the baseline is a regression. Smaller drops can be due to hardware or load. */
const REGRESSION_THRESHOLD = 0.5;
/** The limit for a proxied write's latency, as a multiple of the minimal lease's. It is about twice the usual figure. */
export const MAX_WRITE_FACTOR = 6;

/** The baseline ratios, keyed by "scenario, variant" and then by figure name. */
export type Baseline = Readonly<Record<string, Readonly<Partial<Record<FigureName, number>>>>>;

/** Builds a baseline from the median of each ratio. */
export function createBaseline(results: readonly Result[]): Baseline {
  return Object.fromEntries(results.map((result) => [formatResultKey(result), summarizeRatios(result)]));
}

/**
 * Returns one message for each regressed or missing ratio. It uses the best round, because interference from other
 * processes can only make a round slower.
 */
export function findRegressions(results: readonly Result[], baseline: Baseline): string[] {
  return Object.entries(baseline).flatMap(([name, ratios]) =>
    Object.entries(ratios).flatMap(([figure, expected]) => {
      const rounds = results.filter((result) => formatResultKey(result) === name)
        .flatMap(({ figures }) => figures[figure as FigureName] ?? []);
      if (rounds.length === 0) return [`${name}: ${figure} was not measured`];
      const actual = Math.max(...rounds);
      if (actual >= expected * REGRESSION_THRESHOLD) return [];
      return [`${name}: ${figure} is ${formatPercent(actual)} of bare SQLite, and was ${formatPercent(expected)}`];
    })
  );
}

function formatResultKey({ scenario, variant }: Result): string {
  return `${scenario}, ${variant}`;
}

function summarizeRatios({ figures }: Result): Partial<Record<FigureName, number>> {
  return Object.fromEntries(RATIOS.flatMap((name) => {
    const values = figures[name];
    return values === undefined ? [] : [[name, Number(median(values).toFixed(3))]];
  }));
}

function formatPercent(share: number): string {
  return `${(share * 100).toFixed(1)} %`;
}
