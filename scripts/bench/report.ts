/** Saves benchmark results, and generates the benchmark page's tables and the summary in README.md from them. */
import { execFile } from "node:child_process";
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { renderHeadline } from "./headline.ts";
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { FigureName, Report } from "./results.ts";
import { type Column, figureColumn, firstFigureColumn, markdownTable, rateColumn, spreadColumn } from "./tables.ts";

const PROJECT = fileURLToPath(new URL("../../", import.meta.url));
const FOLDER = join(PROJECT, "docs/benchmarks");
/** The documents that contain generated blocks, relative to the project root. */
export const DOCUMENTS = ["docs/reference/benchmarks.md", "README.md"];
/** Matches a generated block, including its start and end markers. */
const BLOCK = /<!-- (headline|runs|table [\w-]+) -->\n.*?<!-- end -->/gs;
const NOT_MEASURED = "Not measured yet.\n";

/** A table on the benchmark page. It has one row for each result of its scenario that has one of its figures. */
interface Table {
  readonly scenario: string;
  /** The heading of the first column, which names the result. */
  readonly heading: string;
  /** Selects the results to show. Defaults to all. */
  readonly variants?: readonly string[];
  readonly columns: readonly Column[];
}

function figures(headings: Readonly<Partial<Record<FigureName, string>>>): Column[] {
  return Object.entries(headings).map(([name, heading]) => figureColumn(heading, name as FigureName));
}

/** The tables by the name in their `<!-- table NAME -->` marker. */
const TABLES: Readonly<Record<string, Table>> = {
  "busy-site": {
    scenario: "busy-site",
    heading: "Journal",
    columns: [
      figureColumn("Median latency", "visibleP50"),
      spreadColumn("p99 latency", "visibleP99"),
      ...figures({
        busy: "Failed writes",
        oneFileBusy: "On one file",
        lostIncrements: "Lost increments",
        pageShare: "Pages ÷ one file",
      }),
    ],
  },
  "cluster-throughput": {
    scenario: "cluster",
    variants: [CLUSTER_VARIANTS.bulk, CLUSTER_VARIANTS.single],
    heading: "Rows per second",
    columns: [
      figureColumn("Bare SQLite", "bare"),
      rateColumn("While replicating", "replicated", "replicatedRatio"),
      spreadColumn("Until all nodes have them", "endToEnd"),
      figureColumn("Last row's latency", "lag"),
    ],
  },
  "cluster-idle": {
    scenario: "cluster",
    variants: [CLUSTER_VARIANTS.idle],
    heading: "Load",
    columns: figures({ idleCpu: "Share of one core", resident: "Memory" }),
  },
  scaling: {
    scenario: "scaling",
    heading: "Wagtail",
    columns: [
      spreadColumn("Alone", "alonePageRate"),
      spreadColumn("Three nodes ÷ alone", "threeNodes"),
      figureColumn("Each node ÷ alone", "nodeShare"),
    ],
  },
  "scaling-loss": {
    scenario: "scaling",
    heading: "Thread",
    columns: figures({
      idleLoss: "Idle work",
      readLoss: "Reads",
      writeLoss: "Writes",
      totalLoss: "Total",
      readCpuTime: "Per read",
      writeCpuTime: "Per write",
    }),
  },
  connect: {
    scenario: "connect",
    heading: "Mode",
    columns: [
      ...figures({ bareConnect: "Bare SQLite", connect: "With Marmot" }),
      spreadColumn("Marmot ÷ bare", "connectFactor"),
    ],
  },
  site: {
    scenario: "site",
    heading: "Deployment",
    columns: [
      spreadColumn("Write, one client", "consecutiveP50"),
      spreadColumn("Writes, 48 clients", "siteRate"),
      figureColumn("Read", "readP50"),
      spreadColumn("Pause after a crash", "resumed"),
    ],
  },
  distance: {
    scenario: "distance",
    heading: "Round trip",
    columns: [
      ...figures({
        roundTrip: "Measured",
        bestTrips: "Best node",
        worstTrips: "Worst node",
        occasionalTrips: "Occasional",
        visitorTrips: "Twelve visitors",
        visitorRate: "Their rate",
        readP50: "Read",
      }),
    ],
  },
  runtimes: {
    scenario: "runtimes",
    heading: "Runtime",
    columns: [
      ...figures({ idleCpu: "Idle CPU", resident: "Idle memory" }),
      spreadColumn("Rows/s in batches", "batchRate"),
      spreadColumn("Single rows/s", "singleRate"),
      spreadColumn("Site's write", "consecutiveP50"),
      spreadColumn("Site's read", "readP50"),
    ],
  },
  large: {
    scenario: "large",
    heading: "Step; reference",
    columns: [
      firstFigureColumn("Marmot", ["stepTime", "writeCpu", "laterSnapshots"]),
      ...figures({ referenceTime: "Reference", stepFactor: "Marmot ÷ reference", stepMemory: "Memory" }),
    ],
  },
  width: {
    scenario: "width",
    heading: "Sizes: step",
    columns: figures({ usualCpu: "Usual", tenfoldCpu: "Tenfold", growth: "Tenfold ÷ usual", stepMemory: "Memory" }),
  },
  memory: {
    scenario: "memory",
    heading: "Data",
    columns: figures({
      joinPeak: "Join",
      servePeak: "Serving",
      migrationPeak: "Migration",
      restorePeak: "Restore",
      resyncPeak: "Resync",
      uploadPeak: "Upload",
      commandPeak: "Command",
    }),
  },
  device: {
    scenario: "device",
    heading: "Per day",
    columns: figures({ deviceDisk: "Device's disk", serverDisk: "Server's disk", deviceLink: "Device's link" }),
  },
  fleet: {
    scenario: "fleet",
    heading: "Devices",
    columns: figures({
      deviceJoins: "Device: joins",
      deviceOutage: "Device: outage",
      deviceVerify: "Device: verification",
      serverJoins: "Server: joins",
      serverOutage: "Server: outage",
      serverVerify: "Server: verification",
    }),
  },
  snapshots: {
    scenario: "snapshots",
    heading: "Database",
    columns: [
      spreadColumn("Snapshot", "snapshot"),
      spreadColumn("Restore", "restored"),
      ...figures({ joined: "Join", snapshotMemory: "Snapshot memory", commitP99: "Commit p99" }),
    ],
  },
};

/** Stores a scenario's report in docs/benchmarks/, unless no table shows that scenario. */
export async function saveReport(report: Report): Promise<void> {
  if (!Object.values(TABLES).some(({ scenario }) => scenario === report.scenario)) return;
  await mkdir(FOLDER, { recursive: true });
  await writeFile(join(FOLDER, `${report.scenario}.json`), `${JSON.stringify(report)}\n`);
}

export async function loadReports(): Promise<Report[]> {
  const names = (await readdir(FOLDER)).filter((name) => name.endsWith(".json") && !name.startsWith("recorded")).sort();
  return await Promise.all(names.map(async (name): Promise<Report> => {
    return JSON.parse(await readFile(join(FOLDER, name), "utf8"));
  }));
}

/** Regenerates the generated blocks of the documents from all saved reports. */
export async function writeDocument(): Promise<void> {
  const reports = await loadReports();
  const paths = DOCUMENTS.map((name) => join(PROJECT, name));
  for (const path of paths) await writeFile(path, renderBlocks(await readFile(path, "utf8"), reports));
  await promisify(execFile)(process.execPath, ["fmt", "--quiet", ...paths]);
}

/** Returns the document with its generated blocks rendered from `reports`. */
export function renderBlocks(document: string, reports: readonly Report[]): string {
  return document.replace(BLOCK, (_, name: string) => {
    return `<!-- ${name} -->\n\n${renderBlock(name, reports) ?? NOT_MEASURED}\n<!-- end -->`;
  });
}

function renderBlock(name: string, reports: readonly Report[]): string | undefined {
  if (name === "headline") return renderHeadline(reports);
  if (name === "runs") return renderRuns(reports);
  const table = TABLES[name.slice("table ".length)];
  if (table === undefined) throw new Error(`Cannot generate "${name}": it is not defined in scripts/bench/report.ts.`);
  return renderTable(table, reports);
}

function renderTable({ scenario, variants, heading, columns }: Table, reports: readonly Report[]): string | undefined {
  const results = (reports.find((report) => report.scenario === scenario)?.results ?? [])
    .filter(({ variant }) => variants?.includes(variant) ?? true)
    .filter((result) => result.failures.length > 0 || columns.some(({ renderCell }) => renderCell(result) !== ""));
  if (results.length === 0) return undefined;
  const hasSeveralSystems = new Set(results.map(({ system }) => shortenSystem(system))).size > 1;
  const rows = results.map((result) => {
    const label = [
      result.variant,
      ...(hasSeveralSystems ? [shortenSystem(result.system)] : []),
      ...(result.failures.length > 0 ? [`${result.failures.length} rounds failed`] : []),
    ];
    return [label.join(", "), ...columns.map(({ renderCell }) => renderCell(result))];
  });
  return markdownTable([heading, ...columns.map((column) => column.heading)], rows);
}

/** The page's method names the runtimes once. */
function shortenSystem(system: string): string {
  return system.startsWith("Marmot") ? "Marmot" : system;
}

/** Describes each machine once, and each build with its options once for all scenarios that share them. */
function renderRuns(reports: readonly Report[]): string {
  return [...Map.groupBy(reports, describeMachine)].map(([machine, measured]) => {
    const runs = Map.groupBy(measured, (report) => {
      const options = `${report.quick ? "--quick " : ""}--rounds ${report.rounds}`;
      return `${describeBuild(report)} (commit ${report.commit}) with \`${options}\``;
    });
    const items = [...runs].map(([run, group]) =>
      `- ${group.map(({ scenario }) => `\`${scenario}\``).join(", ")}: ${run}.\n`
    );
    return `These scenarios ran on ${machine}:\n\n${items.join("")}`;
  }).join("\n");
}

/** The executable can have an older runtime than the Deno that runs the benchmark. */
function describeBuild({ versions, results }: Report): string {
  const system = results.find(({ system }) => system.startsWith("Marmot"))?.system ?? "";
  const runtime = /(?:Deno|Bun) [\d.]+/.exec(system)?.[0];
  return `the ${system.includes(" on ") ? "executable" : "source"} of Marmot ${versions.marmot} on ${runtime}`;
}

function describeMachine({ machine, versions }: Report): string {
  return `${machine.cores} cores of ${machine.processor} with ${machine.memoryGB} GB of memory and Linux, ` +
    `using nats-server ${versions["nats-server"]}, and Python ${versions.python} ` +
    `with SQLite ${versions["SQLite of Python"]}`;
}
