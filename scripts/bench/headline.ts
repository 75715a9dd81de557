/** Generates the performance summary in README.md. */
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { FigureName, Report } from "./results.ts";
import { roundedFigure } from "./tables.ts";

const MISSING = "NaN";

/** Returns the summary, or undefined if the `cluster` and `readers` scenarios have not been measured completely. */
export function renderHeadline(reports: readonly Report[]): string | undefined {
  const findReport = (name: string) => reports.find(({ scenario }) => scenario === name);
  const figure = (variant: string, name: FigureName, scenario = "cluster"): string => {
    const result = findReport(scenario)?.results.find((result) => result.variant === variant);
    return (result && roundedFigure(result, name)) ?? MISSING;
  };
  const withWrites = (variant: string) => figure(variant, "visibleP50", "readers");
  const { pacedWithReaders, single, bulk, idle } = CLUSTER_VARIANTS;
  const text = `Plain replication between three nodes that share ${findReport("cluster")?.machine.cores} cores with ` +
    `the applications ([method and full results](docs/reference/benchmarks.md)):\n\n` +
    `- **Latency.** A commit is visible after a median of ${figure(pacedWithReaders, "visibleP50")} on a node that ` +
    `reads constantly and never writes. If that node also writes, the median (between two nodes) is ` +
    `${withWrites("Immediate writes")} to ${withWrites("Deferred writes")}, or ` +
    `${withWrites("Immediate writes, delay 0ms")} if the application allows ` +
    `[\`--max-apply-delay 0ms\`](docs/guides/frameworks.md#choose-the-apply-delay).\n` +
    `- **Throughput.** Marmot replicates ${figure(single, "endToEnd")} inserts per second in single-row transactions ` +
    `and ${figure(bulk, "endToEnd")} in 100-row transactions, while the application writes at ` +
    `${figure(single, "replicatedRatio")} and ${figure(bulk, "replicatedRatio")} of bare SQLite's speed.\n` +
    `- **An idle node**, including its broker, uses ${figure(idle, "idleCpu")} of a core and ` +
    `${figure(idle, "resident")} of memory.\n`;
  return text.includes(MISSING) ? undefined : text;
}
