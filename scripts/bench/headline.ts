/** Generates the performance summary in README.md. */
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { Report } from "./report.ts";
import type { FigureName } from "./results.ts";
import { roundedFigure } from "./tables.ts";

const MISSING = "NaN";

type Source = readonly [scenario: string, variant: string];

/** The results that the summary quotes, and a description of what shared the machine. */
interface Setup {
  readonly description: string;
  readonly latency: Source;
  readonly single: Source;
  readonly bulk: Source;
  readonly idle: Source;
  readonly idleSubject: string;
}

/** The setups in order of preference. The summary describes the first one that has been measured. */
const SETUPS: readonly Setup[] = [{
  description: "the applications and a default cluster of three nodes, with constant readers on the receiver",
  latency: ["cluster", CLUSTER_VARIANTS.pacedWithReaders],
  single: ["cluster", CLUSTER_VARIANTS.single],
  bulk: ["cluster", CLUSTER_VARIANTS.bulk],
  idle: ["cluster", CLUSTER_VARIANTS.idle],
  idleSubject: "An idle node, including its broker,",
}, {
  description: "the applications, nodes and broker",
  latency: ["latency", "100 rows a second"],
  single: ["insert", "single rows"],
  bulk: ["insert", "transactions of 100"],
  idle: ["idle", "3 tables"],
  idleSubject: "An idle node",
}];

/** Returns the summary paragraph, or undefined if no setup has been measured completely. */
export function renderHeadline(reports: readonly Report[]): string | undefined {
  return SETUPS.map((setup) => renderSetup(setup, reports)).find((text) => !text.includes(MISSING));
}

function renderSetup(setup: Setup, reports: readonly Report[]): string {
  const { description, latency, single, bulk, idle, idleSubject } = setup;
  const reportOf = ([name]: Source) => reports.find(({ scenario }) => scenario === name);
  const figure = (source: Source, name: FigureName): string => {
    const result = reportOf(source)?.results.find(({ variant }) => variant === source[1]);
    return (result && roundedFigure(result, name)) ?? MISSING;
  };
  return `Measured on ${reportOf(single)?.machine.cores} cores shared by ${description} ` +
    `([method and full results](docs/reference/benchmarks.md)): a commit is visible on another node after a median ` +
    `of ${figure(latency, "visibleP50")}. Marmot replicates ${figure(single, "endToEnd")} inserts per second in ` +
    `single-row transactions and ${figure(bulk, "endToEnd")} in 100-row transactions, while the application writes ` +
    `at ${figure(single, "replicatedRatio")} and ${figure(bulk, "replicatedRatio")} of bare SQLite's speed, ` +
    `respectively. ${idleSubject} uses ${figure(idle, "idleCpu")} of a core and ${
      figure(idle, "resident")
    } of memory.\n`;
}
