/** Generates the performance summary in README.md. */
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { FigureName, Report, Result } from "./results.ts";
import { markdownTable, roundedFigure } from "./tables.ts";

const SITE_ROWS: readonly (readonly [heading: string, figure: FigureName])[] = [
  ["Read, median", "readP50"],
  ["Write, median", "consecutiveP50"],
  ["Writes from 48 clients", "siteRate"],
  ["Writes from 12 clients, 100 ms handlers", "slowRate"],
  ["Pause in writes when the leading node is killed", "resumed"],
];

/** Returns the summary, or undefined if the `site` and `cluster` scenarios have not been measured. */
export function renderHeadline(reports: readonly Report[]): string | undefined {
  const [site, cluster] = ["site", "cluster"].map((name) => reports.find(({ scenario }) => scenario === name));
  if (site === undefined || cluster === undefined) return undefined;
  const marmot = findResult(site, "forwarding");
  const columns = [findResult(site, "one machine"), marmot, findResult(site, "three nodes")];
  const rows = SITE_ROWS.map((
    [heading, name],
  ) => [heading, ...columns.map((result) => roundedFigure(result, name) ?? "")]);
  const runtime = /(Deno|Bun) [\d.]+/.exec(marmot.system)?.[0] ?? marmot.system;
  const figure = (variant: string, name: FigureName) => roundedFigure(findResult(cluster, variant), name);
  const { paced, bulk } = CLUSTER_VARIANTS;
  return `A minimal web application, with Marmot on ${runtime} and \`--proxy-forward\`. All nodes and clients share ` +
    `${site.machine.cores} cores ([method and full results](docs/reference/benchmarks.md)).\n\n` +
    markdownTable(["", "One machine", "Marmot, three nodes", "dqlite, three nodes"], rows) +
    "\ndqlite's demo server rejects most concurrent writes, and only successful ones count.\n" +
    `\nWithout the proxy, three nodes replicate a commit in a median of ${figure(paced, "visibleP50")}, and ` +
    `${figure(bulk, "endToEnd")} inserts per second in 100-row transactions.\n`;
}

/** Returns the variant's result for the first system that was measured. */
function findResult({ scenario, results }: Report, variant: string): Result {
  const result = results.find((result) => result.variant === variant);
  if (result === undefined) throw new Error(`Cannot summarize ${scenario}: "${variant}" is missing. Measure it again.`);
  return result;
}
