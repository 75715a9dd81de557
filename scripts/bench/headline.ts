/** Generates the performance summary in README.md. */
import type { Report } from "./report.ts";
import type { FigureName } from "./results.ts";
import { roundedFigure } from "./tables.ts";

const MISSING = "NaN";

/** Returns the summary paragraph, or undefined if a scenario that it quotes has not been measured. */
export function renderHeadline(reports: readonly Report[]): string | undefined {
  const reportOf = (name: string) => reports.find(({ scenario }) => scenario === name);
  const figure = (scenario: string, variant: string, name: FigureName): string => {
    const result = reportOf(scenario)?.results.find((result) => result.variant === variant);
    return (result && roundedFigure(result, name)) ?? MISSING;
  };
  const single = (name: FigureName) => figure("insert", "single rows", name);
  const bulk = (name: FigureName) => figure("insert", "transactions of 100", name);
  const idle = (name: FigureName) => figure("idle", "3 tables", name);
  const latency = figure("latency", "100 rows a second", "visibleP50");
  const text = `Measured on ${reportOf("insert")?.machine.cores} cores shared by the applications, nodes and broker ` +
    `([method and full results](docs/reference/benchmarks.md)): a commit is visible on another node after a median ` +
    `of ${latency}. Marmot replicates ${single("endToEnd")} inserts per second in single-row transactions and ` +
    `${bulk("endToEnd")} in 100-row transactions, while the application writes at ${single("replicatedRatio")} and ` +
    `${bulk("replicatedRatio")} of bare SQLite's speed, respectively. An idle node uses ${idle("idleCpu")} of a core ` +
    `and ${idle("resident")} of memory.\n`;
  return text.includes(MISSING) ? undefined : text;
}
