/** Measures what a node and its broker take from their machine: when idle, at their peak, and beside saturating reads. */
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { freePort } from "../../../tests/harness/nats.ts";
import { startProgram } from "../../../tests/harness/process.ts";
import { tempFolder } from "../../../tests/harness/tmp.ts";
import { listProcessTree, measureCoreShare, type MemoryUsage, readMemoryUsage, readProcessName } from "../processes.ts";
import { Measurement, median } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";
import { measureWriteRate, runWrk, timeRequest, waitUntilWritable } from "../site/clients.ts";
import { SCHEMA, type ServedNode, startSite } from "../site/served_site.ts";
import type { System } from "../systems.ts";

const APPLICATION_FOLDER = fileURLToPath(new URL("../site/", import.meta.url));
const FULL_SIZE = { megabytes: 1_000, idleMs: 60_000, readPairs: 9, writeSeconds: 60 };
const QUICK_SIZE = { megabytes: 200, idleMs: 15_000, readPairs: 3, writeSeconds: 10 };
/** A node returns unused memory after a quiet interval. */
const SETTLE_MS = 45_000;
const READ_SECONDS = 4;
const CLIENTS_PER_NODE = 6;
const POST_INTERVAL_MS = 250;

export const NODE_COST: Scenario = {
  name: "node-cost",
  about: "The CPU time and memory of a node with its broker, uploads and a store, and the reads that it leaves a site.",
  measure: (run) =>
    measureSystems(
      run,
      (system) => new Measurement("node-cost", system.name, "with its broker", 0),
      (result, system) => measureRound(result, system, run.quick ? QUICK_SIZE : FULL_SIZE),
    ),
};

async function measureRound(result: Measurement, system: System, size: typeof FULL_SIZE): Promise<string> {
  await using store = await tempFolder();
  const flags = ["--files", "uploads", "--store", store.path];
  const prepare = (folder: string) => fillSite(folder, size.megabytes);
  await using site = await startSite(system, { nodes: 3, flags, prepare, application: buildCommand });
  await sleep(SETTLE_MS);
  const nodes = await Promise.all(site.nodes.map(listNodeAndBroker));
  const idleCpu = await measureCoreShare(nodes.flat(), size.idleMs) / nodes.length;
  const [resident, joinPeak] = [await readLargest(nodes, "resident"), await readLargest(nodes, "peak")];
  await measureWriteRate(site, CLIENTS_PER_NODE * nodes.length, size.writeSeconds);
  const saturatedReads = await compareReads(site.ports, size.readPairs);
  const figures = { idleCpu, resident, joinPeak, loadPeak: await readLargest(nodes, "peak"), saturatedReads };
  result.add(figures);
  return Object.entries(figures).map(([name, value]) => `${name} ${value.toPrecision(3)}`).join(", ");
}

/** These workers close each connection, so the proxy opens one for every request. */
function buildCommand(port: number): string[] {
  const options = ["--workers=3", `--pythonpath=${APPLICATION_FOLDER}`, `--bind=127.0.0.1:${port}`];
  return ["env", "PYTHONDONTWRITEBYTECODE=1", "gunicorn", ...options, "query_application"];
}

function fillSite(folder: string, megabytes: number): void {
  mkdirSync(join(folder, "uploads"));
  using db = new DatabaseSync(join(folder, "app.db"));
  db.exec(`CREATE TABLE archive(id INTEGER PRIMARY KEY AUTOINCREMENT, body);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${megabytes * 1_000})
    INSERT INTO archive(body) SELECT hex(randomblob(500)) FROM n`);
}

async function listNodeAndBroker({ process: { pid } }: ServedNode): Promise<number[]> {
  const pids = await listProcessTree(pid);
  const names = await Promise.all(pids.map(readProcessName));
  return pids.filter((one, index) => one === pid || names[index] === "nats-server");
}

async function readLargest(nodes: readonly number[][], figure: keyof MemoryUsage): Promise<number> {
  const usages = await Promise.all(nodes.map((pids) => Promise.all(pids.map(readMemoryUsage))));
  return Math.max(...usages.map((processes) => processes.reduce((sum, usage) => sum + usage[figure], 0)));
}

/** Returns the site's rate of reads relative to the same applications on one file. The two take turns. */
async function compareReads(ports: readonly number[], pairs: number): Promise<number> {
  await using resources = new AsyncDisposableStack();
  const folder = resources.use(await tempFolder());
  resources.use(new DatabaseSync(folder.file("app.db"))).exec(SCHEMA);
  const barePorts: number[] = [];
  while (barePorts.length < ports.length) {
    barePorts.push(await freePort());
    const application = await startProgram(buildCommand(barePorts.at(-1)!), { cwd: folder.path });
    resources.defer(async () => void await application.stop());
  }
  await waitUntilWritable({ ports: barePorts, method: "POST" });
  await measureReads(ports);
  const ratios: number[] = [];
  while (ratios.length < pairs) ratios.push(await measureReads(ports) / await measureReads(barePorts));
  return median(ratios);
}

/** Returns the reads per second of all nodes, while a visitor posts to them in turn. */
async function measureReads(ports: readonly number[]): Promise<number> {
  const post = async (stop: AbortSignal) => {
    for (let turn = 0; !stop.aborted; await sleep(POST_INTERVAL_MS)) {
      await timeRequest({ ports, method: "POST" }, turn++);
    }
  };
  const reading = Promise.all(ports.map((port) => runWrk(port, CLIENTS_PER_NODE, READ_SECONDS)));
  const [results] = await Promise.all([reading, post(AbortSignal.timeout(READ_SECONDS * 1_000))]);
  return results.reduce((sum, { rate }) => sum + rate, 0);
}
