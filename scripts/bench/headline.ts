/** Generates the performance summary in README.md. */
import { type FigureName, median } from "./results.ts";
import type { Report } from "./report.ts";

const DIGITS = 2;

/** Returns the summary paragraph, or undefined if a scenario that it quotes has not been measured. */
export function headline(reports: readonly Report[]): string | undefined {
  const figure = (scenario: string, variant: string, name: FigureName): number => {
    const results = reports.find((report) => report.scenario === scenario)?.results ?? [];
    return median(results.find((result) => result.variant === variant)?.figures[name] ?? []);
  };
  const [alone, together] = ["single rows", "transactions of 100"];
  const percent = (share: number) => `${rounded(100 * share)} %`;
  const cores = reports.find(({ scenario }) => scenario === "insert")?.machine.cores;
  const text = [
    `Measured on ${cores} cores shared by the applications, nodes and broker ([full results](docs/BENCHMARKS.md)):`,
    `the median time from commit to visibility on another node is ${
      rounded(figure("latency", "100 rows a second", "visibleP50"))
    } ms.`,
    `Marmot replicates ${rounded(figure("insert", alone, "endToEnd"))} rows per second with single-row transactions`,
    `and ${rounded(figure("insert", together, "endToEnd"))} with 100-row transactions, while the application writes at`,
    `${percent(figure("insert", alone, "replicatedRatio"))} and ${
      percent(figure("insert", together, "replicatedRatio"))
    }`,
    "of bare SQLite's throughput, respectively. An idle node uses",
    `${percent(figure("idle", "3 tables", "idleCpu"))} of a core and`,
    `${rounded(figure("idle", "3 tables", "resident"))} MB of memory.`,
  ].join(" ");
  return text.includes("NaN") ? undefined : text;
}

function rounded(value: number): string {
  return Number(value.toPrecision(DIGITS)).toLocaleString("en-US");
}
