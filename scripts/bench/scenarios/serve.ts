/** Measures what further databases, a full-text index and uploads add to the cost of a site under `marmot serve`. */
import { randomBytes } from "node:crypto";
import { appendFileSync, mkdirSync, renameSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { setTimeout as sleep } from "node:timers/promises";
import { waitUntil } from "../../../tests/harness/cluster.ts";
import { measureCoreShare, readMemoryUsage } from "../processes.ts";
import { type FigureName, Measurement, median } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";
import { timeRequest, waitUntilWritable } from "../site/clients.ts";
import { type ServedNode, type ServedSite, startSite, WAIT } from "../site/served_site.ts";
import type { System } from "../systems.ts";

const DATABASES = ["app.db", "queue.db", "cache.db", "cable.db"];
const FULL_SIZE = { documents: 100_000, files: 100_000, fileMegabytes: 1_000, requests: 150 };
const QUICK_SIZE = { documents: 5_000, files: 2_000, fileMegabytes: 30, requests: 20 };
const FEW_FILES = 100;
const FILES_PER_DIRECTORY = 1_000;
const BYTES_PER_MB = 1_000_000;
const SETTLE_MS = 2_000;
const IDLE_MS = 4_000;

type Size = typeof FULL_SIZE;
type Figures = Partial<Record<FigureName, number>>;

export const SERVE: Scenario = {
  name: "serve",
  about: "What further databases, a full-text index and uploads add to a site under `marmot serve`.",
  measure: (run) =>
    measureSystems(run, (system) => new Measurement("serve", system.name, "whole site", 0), async (result, system) => {
      const start = performance.now();
      for (const measure of [measureDatabases, measureManyFiles, measureLargeFile]) {
        const figures = await measure(system, run.quick ? QUICK_SIZE : FULL_SIZE);
        result.add(figures);
        const values = Object.entries(figures).map(([name, value]) => `${name} ${value.toPrecision(3)}`);
        run.log(`serve, after ${((performance.now() - start) / 1_000).toFixed(0)} s: ${values.join(", ")}`);
      }
      return "done";
    }),
};

/** Returns the durations of one client's requests to the nodes in turn, after as many to warm up. */
async function timeRequests(site: ServedSite, path: string, count: number): Promise<number[]> {
  const durations: number[] = [];
  while (durations.length < 2 * count) durations.push(await timeRequest(site, durations.length, path));
  return durations.slice(count);
}

function mean(values: readonly number[]): number {
  return values.reduce((sum, value) => sum + value) / values.length;
}

function readResidentMegabytes({ nodes }: ServedSite): Promise<number[]> {
  return Promise.all(nodes.map(async ({ process }) => (await readMemoryUsage(process.pid)).resident));
}

/** Compares three sites of three nodes: with one database, with four, and with one that has an index. */
async function measureDatabases(system: System, { documents, requests }: Size): Promise<Figures> {
  const measure = async (databases: readonly string[]) => {
    await using site = await startSite(system, { nodes: 3, databases });
    const writeMs = median(await timeRequests(site, "/row", requests));
    await sleep(SETTLE_MS);
    const cpu = await measureCoreShare(site.nodes.map(({ process }) => process.pid), IDLE_MS) / site.nodes.length;
    return { writeMs, cpu, megabytes: mean(await readResidentMegabytes(site)) };
  };
  const [one, four] = [await measure(["app.db"]), await measure(DATABASES)];
  await using indexed = await startSite(system, { nodes: 3, prepare: (folder) => createIndex(folder, documents) });
  const plain = await timeRequests(indexed, "/row", requests);
  return {
    fourDatabases: four.writeMs / one.writeMs,
    databaseCpu: (four.cpu - one.cpu) / (DATABASES.length - 1),
    databaseMemory: (four.megabytes - one.megabytes) / (DATABASES.length - 1),
    // The mean includes the occasional append after which all rows are compared.
    indexAppend: mean(await timeRequests(indexed, "/document", requests)) - mean(plain),
    indexUntouched: median(plain) - one.writeMs,
  };
}

/** Indexes documents of 50 words from a vocabulary of 5,000. */
function createIndex(folder: string, documents: number): void {
  const words = Array.from({ length: 5_000 }, () => randomBytes(3).toString("hex"));
  const pickWord = () => words[Math.floor(Math.random() * words.length)];
  using db = new DatabaseSync(join(folder, "app.db"));
  db.exec("BEGIN; CREATE VIRTUAL TABLE search USING fts5(body)");
  const insert = db.prepare("INSERT INTO search VALUES (?)");
  for (let count = 0; count < documents; count++) insert.run(Array.from({ length: 50 }, pickWord).join(" "));
  db.exec("COMMIT");
}

/** Uses one node, on which any cost that grows with the number of files weighs most. */
async function measureManyFiles(system: System, { files, requests }: Size): Promise<Figures> {
  const measure = async (count: number) => {
    const prepare = (folder: string) => createFiles(folder, count);
    await using site = await startSite(system, { nodes: 1, flags: ["--files", "uploads"], prepare });
    const node = site.nodes[0]!;
    await waitUntil(`${count} files are stored`, () => Promise.resolve(countStoredFiles(node) === count), WAIT);
    await node.process.stop();
    const start = performance.now();
    await node.start();
    await waitUntilWritable(site);
    return { startMs: performance.now() - start, uploadMs: median(await timeRequests(site, "/upload", requests)) };
  };
  const [few, many] = [await measure(FEW_FILES), await measure(files)];
  return { manyFilesUpload: many.uploadMs / few.uploadMs, manyFilesStart: many.startMs - few.startMs };
}

function createFiles(folder: string, count: number): void {
  for (let index = 0; index < count; index++) {
    const directory = join(folder, "uploads", String(Math.floor(index / FILES_PER_DIRECTORY)));
    if (index % FILES_PER_DIRECTORY === 0) mkdirSync(directory, { recursive: true });
    writeFileSync(join(directory, `${index}.txt`), "");
  }
}

function countStoredFiles({ folder }: ServedNode): number {
  using db = new DatabaseSync(join(folder, "app.db-marmot", "files.db"), { timeout: 10_000 });
  return Number(db.prepare("SELECT count(*) AS count FROM files").get()!.count);
}

/** Reports the larger growth in memory of the node that sends a file and the node that receives it. */
async function measureLargeFile(system: System, { fileMegabytes }: Size): Promise<Figures> {
  const prepare = (folder: string) => createFiles(folder, 1);
  await using site = await startSite(system, { nodes: 2, flags: ["--files", "uploads"], prepare });
  const [sent, received] = site.nodes.map(({ folder }) => join(folder, "uploads", "large")) as [string, string];
  const staged = join(site.nodes[0]!.folder, "large");
  for (let count = 0; count < fileMegabytes; count++) appendFileSync(staged, randomBytes(BYTES_PER_MB));
  const before = await readResidentMegabytes(site);
  let growth = 0;
  const start = performance.now();
  renameSync(staged, sent);
  await waitUntil("the file has arrived", async () => {
    growth = Math.max(growth, ...(await readResidentMegabytes(site)).map((now, index) => now - before[index]!));
    return statSync(received, { throwIfNoEntry: false })?.size === fileMegabytes * BYTES_PER_MB;
  }, WAIT);
  return { largeFileMemory: growth, largeFileTime: (performance.now() - start) / 1_000 };
}
