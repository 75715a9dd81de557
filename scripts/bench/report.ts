/** Saves benchmark results, and generates the benchmark page's tables and the summary in README.md from them. */
import { execFile } from "node:child_process";
import { mkdir, readdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { renderHeadline, SCALING_COLUMNS } from "./headline.ts";
import { CLUSTER_VARIANTS } from "./cluster_variants.ts";
import type { FigureName, Report } from "./results.ts";
import { type Column, figureColumn, markdownTable, rateColumn, spreadColumn } from "./tables.ts";

const PROJECT = fileURLToPath(new URL("../../", import.meta.url));
const FOLDER = join(PROJECT, "docs/benchmarks");
/** The documents that contain generated blocks, relative to the project root. */
export const DOCUMENTS = ["docs/reference/benchmarks.md", "README.md"];
/** Matches a generated block, including its start and end markers. */
const BLOCK = /<!-- (headline|runs|table [\w-]+) -->\n.*?<!-- end -->/gs;
const NOT_MEASURED = "Not measured yet.\n";

/** A table on the benchmark page. It has one row for each result of its scenarios. */
interface Table {
  readonly scenarios: readonly string[];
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
  "cluster-idle": {
    scenarios: ["cluster"],
    variants: [CLUSTER_VARIANTS.idle],
    heading: "Load",
    columns: figures({ idleCpu: "Share of one core", resident: "Memory" }),
  },
  "cluster-latency": {
    scenarios: ["cluster"],
    variants: [CLUSTER_VARIANTS.paced, CLUSTER_VARIANTS.pacedWithReaders],
    heading: "Load",
    columns: figures({
      visibleP50: "Median latency",
      visibleP99: "p99 latency",
      cpuPerRow: "CPU per row",
    }),
  },
  "cluster-throughput": {
    scenarios: ["cluster"],
    variants: [CLUSTER_VARIANTS.bulk, CLUSTER_VARIANTS.single],
    heading: "Inserts",
    columns: [
      figureColumn("Bare SQLite", "bare"),
      rateColumn("While replicating", "replicated", "replicatedRatio"),
      ...figures({ endToEnd: "Until all nodes have them", lag: "Last row's latency" }),
    ],
  },
  scaling: {
    scenarios: ["scaling"],
    heading: "Site",
    columns: [spreadColumn("Application alone", "alonePageRate"), ...SCALING_COLUMNS],
  },
  "scaling-sidecar": {
    scenarios: ["scaling-sidecar"],
    heading: "Beside the sidecar",
    columns: [spreadColumn("Application alone", "alonePageRate"), ...SCALING_COLUMNS],
  },
  "busy-site": {
    scenarios: ["busy-site"],
    heading: "Requests",
    columns: figures({
      visibleP50: "Median latency",
      visibleP99: "p99 latency",
      busy: "Failed writes",
      oneFileBusy: "On one file",
      lostIncrements: "Lost increments",
      pageShare: "Pages ÷ one file",
    }),
  },
  pages: {
    scenarios: ["pages"],
    heading: "CPU per page",
    columns: figures({
      alonePageCpu: "Application alone",
      pageCpu: "On a node",
      marmotPageCpu: "Of which Marmot",
      pageFactor: "Node ÷ alone",
    }),
  },
  site: {
    scenarios: ["site"],
    heading: "Deployment",
    columns: [
      rateColumn("Write, one client", "consecutiveP50", "writeFactor"),
      rateColumn("Writes, 48 clients", "siteRate", "siteRateShare"),
      rateColumn("Writes, 100 ms handlers", "slowRate", "slowRateShare"),
      ...figures({
        besideLoginsP50: "Write beside slow posts",
        readP50: "Read of 8 KB",
        resumed: "Pause after the leader's crash",
      }),
    ],
  },
  "proxy-cost": {
    scenarios: ["proxy-cost"],
    heading: "CPU per read",
    columns: figures({
      minimalReadCpu: "Minimal proxy",
      readCpu: "Marmot",
      readFactor: "Marmot ÷ minimal",
      cookieReadFactor: "Ratio with a position cookie",
      busyReadFactor: "Ratio beside writes",
    }),
  },
  "node-cost": {
    scenarios: ["node-cost"],
    heading: "A node",
    columns: figures({
      saturatedReads: "Saturated reads ÷ one file",
      idleCpu: "Idle CPU",
      resident: "Idle memory",
      joinPeak: "Peak memory, join",
      loadPeak: "Peak memory, overall",
    }),
  },
  readers: {
    scenarios: ["readers"],
    heading: "Load",
    columns: figures({
      visibleP50: "Median latency",
      visibleP99: "p99 latency",
      busy: "Failed writes",
    }),
  },
  connect: {
    scenarios: ["connect"],
    heading: "Tables",
    columns: figures({ bareConnect: "Bare SQLite", connect: "With Marmot", connectFactor: "Marmot ÷ bare" }),
  },
  snapshots: {
    scenarios: ["snapshots"],
    heading: "Database",
    columns: figures({
      snapshot: "Snapshot time",
      restored: "Restore time",
      joined: "Join time",
      snapshotMemory: "Snapshot memory",
      commitP99: "Commit p99",
    }),
  },
  "store-space": {
    scenarios: ["store-space"],
    heading: "Schedule",
    columns: figures({ storeSpace: "Store ÷ database", history: "Shortest history" }),
  },
  "upload-speed": {
    scenarios: ["uploads"],
    heading: "Speed",
    columns: figures({
      uploadFloor: "Brokers alone",
      holderUploadShare: "Upload on the holder ÷ brokers alone",
      besideHolderUpload: "Write slowdown, on the holder",
      uploadRate: "Forwarded upload",
      uploadShare: "Forwarded ÷ brokers alone",
      besideUpload: "Write slowdown, forwarded",
      importTime: "Import time",
    }),
  },
  "upload-space": {
    scenarios: ["uploads"],
    heading: "Space",
    columns: figures({
      uploadDisk: "Disk ÷ file size",
      appendDisk: "Disk ÷ appended size",
      renameDisk: "Disk for a rename",
      snapshotsDisk: "Store ÷ file size",
      joinMemory: "Memory in a join",
      rollbackMemory: "Memory in a rollback",
    }),
  },
  migrations: {
    scenarios: ["migrations"],
    heading: "Operation",
    columns: [
      figureColumn("Bare SQLite", "bareMigration"),
      rateColumn("Until all nodes have it", "migrated", "migratedFactor"),
      ...figures({ longestWrite: "Longest write", longestRead: "Longest read", visitorErrors: "Failed requests" }),
      ...figures({ migrationMemory: "Peak memory", diskGrowth: "Peak disk growth" }),
    ],
  },
  traffic: {
    scenarios: ["traffic"],
    heading: "Cluster",
    columns: figures({
      idleEdgeTraffic: "Idle edge node",
      idleBrokerTraffic: "Idle broker node",
      updateTraffic: "Small update",
    }),
  },
  failover: {
    scenarios: ["failover"],
    heading: "Event",
    columns: figures({ pause: "Pause in writes", pauseMax: "Longest pause", failedRequests: "Most failed requests" }),
  },
};

/** Stores a scenario's report in docs/benchmarks/, unless no table shows that scenario. */
export async function saveReport(report: Report): Promise<void> {
  if (!Object.values(TABLES).some(({ scenarios }) => scenarios.includes(report.scenario))) return;
  await mkdir(FOLDER, { recursive: true });
  await writeFile(join(FOLDER, `${report.scenario}.json`), `${JSON.stringify(report)}\n`);
}

export async function loadReports(): Promise<Report[]> {
  const names = (await readdir(FOLDER)).filter((name) => name.endsWith(".json") && name !== "recorded.json").sort();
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

function renderTable({ scenarios, variants, heading, columns }: Table, reports: readonly Report[]): string | undefined {
  const results = scenarios.flatMap((name) => reports.find(({ scenario }) => scenario === name)?.results ?? [])
    .filter(({ variant }) => variants?.includes(variant) ?? true);
  if (results.length === 0) return undefined;
  const hasSeveralSystems = new Set(results.map(({ system }) => system)).size > 1;
  const rows = results.map((result) => {
    const label = [
      ...(scenarios.length > 1 ? [result.scenario] : []),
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
  if (system.startsWith("Marmot, Deno")) return "source";
  return system.startsWith("Marmot, dist/marmot on") ? "executable" : system;
}

/** Describes each machine, followed by the commit and options of every scenario that was measured on it. */
function renderRuns(reports: readonly Report[]): string {
  return [...Map.groupBy(reports, describeMachine)].map(([machine, measured]) => {
    const runs = Map.groupBy(measured, ({ commit, rounds, quick }) => {
      return `${commit} | \`${quick ? "--quick " : ""}--rounds ${rounds}\``;
    });
    const rows = [...runs].map(([run, group]) => [group.map(({ scenario }) => `\`${scenario}\``).join(", "), run]);
    return `${machine}\n\n${markdownTable(["Scenarios", "Commit", "Options"], rows)}`;
  }).join("\n");
}

function describeMachine({ machine, versions }: Report): string {
  const [kernel] = machine.kernel.split("-");
  return `Measured on ${machine.cores} cores of ${machine.processor} with ${machine.memoryGB} GB of memory and Linux ` +
    `${kernel}, using Deno ${versions.deno}, nats-server ${versions["nats-server"]}, and Python ${versions.python} ` +
    `with SQLite ${versions["SQLite of Python"]}:`;
}
