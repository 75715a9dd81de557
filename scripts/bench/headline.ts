/** Generates the performance summary in README.md. */
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { FigureName, Report, Result } from "./results.ts";
import { SITE_VARIANTS } from "./site/variants.ts";
import { type Column, markdownTable, roundedFigure, spreadColumn } from "./tables.ts";

export const SCALING_COLUMNS: readonly Column[] = [
  spreadColumn("One node", "oneNode"),
  spreadColumn("Three nodes", "threeNodes"),
  spreadColumn("Five nodes", "fiveNodes"),
];
const SIDECAR_ROWS: readonly (readonly [heading: string, variant: string, figure: FigureName])[] = [
  ["Time until another node has a row, median", CLUSTER_VARIANTS.paced, "visibleP50"],
  ["The same, 99th percentile", CLUSTER_VARIANTS.paced, "visibleP99"],
  ["Rows replicated per second, one per transaction", CLUSTER_VARIANTS.single, "endToEnd"],
  ["The same, 100 per transaction", CLUSTER_VARIANTS.bulk, "endToEnd"],
];

/** Returns the summary, or undefined unless the `cluster` and `scaling` scenarios have been measured. */
export function renderHeadline(reports: readonly Report[]): string | undefined {
  const [cluster, scaling] = ["cluster", "scaling"].map((name) => reports.find(({ scenario }) => scenario === name));
  if (cluster === undefined || scaling === undefined) return undefined;
  const sidecar = reports.find(({ scenario }) => scenario === "scaling-sidecar");
  const table = markdownTable(["", ...SCALING_COLUMNS.map(({ heading }) => heading)], [
    [`**Sidecar** (${describeBuild(cluster)})`, "", "", ""],
    ...SIDECAR_ROWS.map(([heading, variant, name]) => {
      return [heading, "", roundedFigure(findResult(cluster, variant), name) ?? "", ""];
    }),
    ...sidecar?.results.map(renderScalingRow) ?? [],
    [`**Site** (${describeBuild(scaling)})`, "", "", ""],
    ...Object.values(SITE_VARIANTS).map((variant) => renderScalingRow(findResult(scaling, variant))),
  ]);
  const warnings = (sidecar ? warnOfSample("sidecar's ratios", sidecar) : "") + warnOfSample("site's figures", scaling);
  return `${table}\nAll nodes share one machine with ${cluster.machine.cores} cores.${warnings}\n`;
}

function renderScalingRow(result: Result): string[] {
  return [result.variant, ...SCALING_COLUMNS.map(({ renderCell }) => renderCell(result))];
}

/** The executable can have an older runtime than the Deno that runs the benchmark. */
function describeBuild({ versions, results }: Report): string {
  const runtime = / on (?:Deno|Bun) [\d.]+/.exec(results[0]?.system ?? "")?.[0] ?? "";
  return `Marmot ${versions.marmot}${runtime}`;
}

function warnOfSample(subject: string, { quick, results }: Report): string {
  const warning = ` **The ${subject} are rough**, because`;
  if (results.some(({ failures }) => failures.length > 0)) return `${warning} rounds failed.`;
  return quick ? `${warning} they come from a short run, some from only a few dozen requests.` : "";
}

/** Returns the variant's result for the first system that was measured. */
function findResult({ scenario, results }: Report, variant: string): Result {
  const result = results.find((result) => result.variant === variant);
  if (result === undefined) throw new Error(`Cannot summarize ${scenario}: "${variant}" is missing. Measure it again.`);
  return result;
}
