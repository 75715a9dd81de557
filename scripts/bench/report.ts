/** Generates the benchmark page's tables and charts, and the summary in README.md, from saved results. */
import { execFile } from "node:child_process";
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { headline } from "./headline.ts";
import { barChart, type Chart } from "./charts.ts";
import type { Result } from "./results.ts";
import type { Surroundings } from "./environment.ts";
import { costTable, speedTable } from "./tables.ts";

const FOLDER = fileURLToPath(new URL("../../docs/benchmarks/", import.meta.url));
const DOCUMENTS = ["docs/BENCHMARKS.md", "README.md"].map((path) =>
  fileURLToPath(new URL(`../../${path}`, import.meta.url))
);
/** Matches a generated block, including its start and end markers. */
const BLOCK = /<!-- (scenario|machine|headline) ?([\w-]*) -->\n.*?<!-- end -->/gs;
const FIRST_OF_LATENCIES_MS = 0.01;

/** The results of one scenario and the environment that they were measured in. Stored as JSON. */
export interface Report extends Surroundings {
  readonly scenario: string;
  readonly about: string;
  readonly rounds: number;
  readonly quick: boolean;
  readonly results: readonly Result[];
}

const SHARES: Chart["figures"] = ["capturedRatio", "replicatedRatio", "endToEndRatio"];
/** The chart for each scenario that has one. */
const CHARTS: Readonly<Record<string, Chart>> = {
  insert: { title: "Insert throughput relative to bare SQLite", figures: SHARES },
  update: { title: "Update throughput relative to bare SQLite", figures: SHARES },
  latency: { title: "Latency from commit to visibility on another node", figures: ["visibleP50", "visibleP99"] },
  backlog: { title: "Catch-up throughput by backlog size", figures: ["catchUp"] },
  "table-size": { title: "Update throughput by table size", figures: ["replicated", "endToEnd"] },
  application: {
    title: "Application commit latency, 99th percentile (logarithmic scale)",
    figures: ["bareP99", "commitP99"],
    logarithmicFrom: FIRST_OF_LATENCIES_MS,
  },
  nodes: { title: "Throughput by number of nodes, all on the same two cores", figures: ["replicated", "endToEnd"] },
};

/** Stores a scenario's report in docs/benchmarks/. */
export async function saveReport(report: Report): Promise<void> {
  await mkdir(FOLDER, { recursive: true });
  await writeFile(join(FOLDER, `${report.scenario}.json`), `${JSON.stringify(report)}\n`);
}

/** Regenerates the charts, and the generated blocks of the documents, from all saved reports. */
export async function writeDocument(): Promise<void> {
  const reports = await savedReports();
  for (const report of reports) {
    const drawn = picture(report);
    if (drawn !== undefined) await writeFile(join(FOLDER, `${report.scenario}.svg`), drawn);
  }
  for (const document of DOCUMENTS) await writeFile(document, filled(await readFile(document, "utf8"), reports));
  await promisify(execFile)(process.execPath, ["fmt", "--quiet", ...DOCUMENTS]);
}

/** Returns the report's chart as SVG, or undefined if the scenario has no chart. */
export function picture({ scenario, results }: Report): string | undefined {
  const chart = CHARTS[scenario];
  return chart === undefined ? undefined : barChart(chart, results);
}

export async function savedReports(): Promise<Report[]> {
  const names = (await readdir(FOLDER)).filter((name) => name.endsWith(".json") && name !== "recorded.json").sort();
  return await Promise.all(names.map(async (name): Promise<Report> => {
    return JSON.parse(await readFile(join(FOLDER, name), "utf8"));
  }));
}

/** Returns the document with its generated blocks rendered from `reports`. */
export function filled(document: string, reports: readonly Report[]): string {
  return document.replace(BLOCK, (_, kind: string, name: string) => {
    const report = reports.find(({ scenario }) => scenario === name);
    const content = kind === "machine"
      ? machineTable(reports)
      : kind === "headline"
      ? `${headline(reports) ?? "Not measured yet."}\n`
      : report === undefined
      ? "Not measured yet.\n"
      : section(report);
    return `<!-- ${kind}${name === "" ? "" : ` ${name}`} -->\n\n${content}\n<!-- end -->`;
  });
}

function section(report: Report): string {
  const { scenario, about, results } = report;
  const chart = CHARTS[scenario];
  const pictures = chart === undefined ? [] : [`![${chart.title}](benchmarks/${scenario}.svg)`];
  const made = `\`deno task bench --scenario ${scenario}\`, ${report.rounds} rounds on ${report.date}, ` +
    `commit ${report.commit}${report.quick ? ", with --quick (reduced workload)" : ""}.`;
  return [`${about} ${made}`, ...pictures, speedTable(results), costTable(results)].filter((part) => part !== "")
    .join("\n\n");
}

/** Renders a table of the machines and software versions used, with the scenarios measured on each. */
function machineTable(reports: readonly Report[]): string {
  const groups = new Map<string, string[]>();
  for (const { machine, versions, scenario } of reports) {
    const { processor, cores, memoryGB, kernel } = machine;
    const software = Object.entries(versions).map(([name, version]) => `${name} ${version}`).join(", ");
    const line = `${cores} cores of ${processor}, ${memoryGB} GB, Linux ${kernel} | ${software}`;
    groups.set(line, [...groups.get(line) ?? [], scenario]);
  }
  const lines = [...groups].map(([line, scenarios]) => `| ${line} | ${scenarios.join(", ")} |`);
  return ["| machine | versions | scenarios |", "| --- | --- | --- |", ...lines, ""].join("\n");
}
