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
import { type Column, figureColumn, markdownTable, rateColumn } from "./tables.ts";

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
      visibleP50: "Median",
      visibleP99: "p99",
      cpuPerRow: "CPU per row",
    }),
  },
  "cluster-throughput": {
    scenarios: ["cluster"],
    variants: [CLUSTER_VARIANTS.bulk, CLUSTER_VARIANTS.single],
    heading: "Inserts",
    columns: [
      figureColumn("Bare SQLite", "bare"),
      rateColumn("Replicating", "replicated", "replicatedRatio"),
      ...figures({ endToEnd: "End to end", lag: "Lag" }),
    ],
  },
  scaling: {
    scenarios: ["scaling"],
    heading: "Site",
    columns: figures({
      alonePageRate: "Alone",
      oneNode: "One node",
      threeNodes: "Three nodes",
      fiveNodes: "Five nodes",
    }),
  },
  pages: {
    scenarios: ["pages"],
    heading: "CPU per page",
    columns: figures({
      alonePageCpu: "Alone",
      pageCpu: "On a node",
      marmotPageCpu: "Of which Marmot",
      pageFactor: "Ratio",
    }),
  },
  site: {
    scenarios: ["site"],
    heading: "Deployment",
    columns: [
      rateColumn("One client", "consecutiveP50", "writeFactor"),
      rateColumn("48 clients", "siteRate", "siteRateShare"),
      rateColumn("Slow handlers", "slowRate", "slowRateShare"),
      ...figures({ besideLoginsP50: "Beside logins", readP50: "Read", resumed: "Failure" }),
    ],
  },
  "proxy-cost": {
    scenarios: ["proxy-cost"],
    heading: "CPU per read",
    columns: figures({
      minimalReadCpu: "Minimal proxy",
      readCpu: "Marmot",
      readFactor: "Ratio",
      cookieReadFactor: "With a cookie",
      busyReadFactor: "Beside writes",
    }),
  },
  readers: {
    scenarios: ["readers"],
    heading: "Load",
    columns: figures({
      visibleP50: "Median",
      visibleP99: "p99",
      busy: "Rejected",
    }),
  },
  connect: {
    scenarios: ["connect"],
    heading: "Tables",
    columns: figures({ bareConnect: "Bare SQLite", connect: "With Marmot", connectFactor: "Of bare" }),
  },
  snapshots: {
    scenarios: ["snapshots"],
    heading: "Database",
    columns: figures({
      snapshot: "Snapshot",
      restored: "Restore",
      joined: "Join",
      snapshotMemory: "Snapshot memory",
      commitP99: "Commit p99",
    }),
  },
  "store-space": {
    scenarios: ["store-space"],
    heading: "Schedule",
    columns: figures({ storeSpace: "Store", history: "History" }),
  },
  "upload-speed": {
    scenarios: ["uploads"],
    heading: "Speed",
    columns: figures({
      uploadFloor: "Brokers alone",
      holderUploadShare: "On holder",
      besideHolderUpload: "Write",
      uploadRate: "Forwarded",
      uploadShare: "Ratio",
      besideUpload: "Write",
      importTime: "Import",
    }),
  },
  "upload-space": {
    scenarios: ["uploads"],
    heading: "Space",
    columns: figures({
      uploadDisk: "Disk",
      appendDisk: "Appends",
      renameDisk: "Rename",
      snapshotsDisk: "Snapshots",
      joinMemory: "Join",
      rollbackMemory: "Rollback",
    }),
  },
  migrations: {
    scenarios: ["migrations"],
    heading: "Operation",
    columns: [
      figureColumn("Bare", "bareMigration"),
      rateColumn("All nodes", "migrated", "migratedFactor"),
      ...figures({ longestWrite: "Write", longestRead: "Read", visitorErrors: "Errors" }),
      ...figures({ migrationMemory: "Memory", diskGrowth: "Disk" }),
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
    columns: figures({ pause: "Pause", pauseMax: "Maximum", failedRequests: "Most errors" }),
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
