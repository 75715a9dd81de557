/** Generates the performance summary in README.md. */
import type { FigureName, Report, Result } from "./results.ts";
import { MIN_SCALING_REQUESTS, SITE_VARIANTS } from "./site/variants.ts";
import { type Column, markdownTable, roundedFigure, spreadColumn } from "./tables.ts";

export const SCALING_COLUMNS: readonly Column[] = [
  spreadColumn("One node", "oneNode"),
  spreadColumn("Three nodes", "threeNodes"),
  spreadColumn("Five nodes", "fiveNodes"),
];
const WRITE_ROWS: readonly (readonly [heading: string, figure: FigureName])[] = [
  ["Write, median", "consecutiveP50"],
  ["Writes from 48 clients", "siteRate"],
  ["Writes from 12 clients, 100 ms handlers", "slowRate"],
  ["Pause in writes when the leading node crashes", "resumed"],
];
/** The rows that are measured only for Marmot. */
const OWN_ROWS: readonly (readonly [heading: string, scenario: string, variant: string, figure: FigureName])[] = [
  ["Pause when another node crashes", "failover", "another node crashes", "pause"],
  ["Large upload", "uploads", "uploads", "uploadRate"],
];

/** Returns the summary, or undefined unless the `scaling` and `site` scenarios have been measured. */
export function renderHeadline(reports: readonly Report[]): string | undefined {
  const [scaling, site] = ["scaling", "site"].map((name) => reports.find(({ scenario }) => scenario === name));
  if (scaling === undefined || site === undefined) return undefined;
  return `${renderScaling(scaling)}\n${renderWrites(site, reports)}`;
}

function renderScaling(scaling: Report): string {
  const rows = Object.values(SITE_VARIANTS).map((variant) => {
    const result = findResult(scaling, variant);
    return [variant, ...SCALING_COLUMNS.map(({ renderCell }) => renderCell(result))];
  });
  return "Requests per second with 99% reads, relative to the application alone on one machine. Each machine is " +
    "simulated by a fraction of a core, on which Marmot's fixed costs weigh more " +
    `([method and full results](docs/reference/benchmarks.md)). ${describeSample(scaling)}\n\n` +
    markdownTable(["", ...SCALING_COLUMNS.map(({ heading }) => heading)], rows);
}

function describeSample({ quick, rounds, results }: Report): string {
  if (quick) return "**These are rough figures** from a short run, some resting on only a few dozen requests.";
  if (results.some(({ failures }) => failures.length > 0)) return "**These are rough figures**, because rounds failed.";
  const spread = rounds > 1 ? `, and shows the median and range of ${rounds} rounds` : "";
  return `Each cell rests on at least ${MIN_SCALING_REQUESTS.toLocaleString("en")} requests${spread}.`;
}

function renderWrites(site: Report, reports: readonly Report[]): string {
  const columns = ["one machine", "forwarding", "three nodes"].map((variant) => findResult(site, variant));
  const renderCells = (name: FigureName) => columns.map((result) => roundedFigure(result, name) ?? "");
  const rows = WRITE_ROWS.map(([heading, name]) => [heading, ...renderCells(name)]);
  for (const [heading, scenario, variant, name] of OWN_ROWS) {
    const report = reports.find((report) => report.scenario === scenario);
    if (report !== undefined) rows.push([heading, "", roundedFigure(findResult(report, variant), name) ?? "", ""]);
  }
  return `Writes do not scale. This is one run of a minimal application, with everything on ${site.machine.cores} cores:\n\n` +
    markdownTable(["", "One machine, without fsync", "Marmot, three nodes", "dqlite, three nodes"], rows);
}

/** Returns the variant's result for the first system that was measured. */
function findResult({ scenario, results }: Report, variant: string): Result {
  const result = results.find((result) => result.variant === variant);
  if (result === undefined) throw new Error(`Cannot summarize ${scenario}: "${variant}" is missing. Measure it again.`);
  return result;
}
