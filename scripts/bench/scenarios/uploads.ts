/** Measures the time, space and memory that uploads cost on the default cluster. */
import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { existsSync, mkdirSync, readdirSync, readFileSync, statSync, writeFileSync } from "node:fs";
import { open } from "node:fs/promises";
import { request } from "node:http";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { waitUntil } from "../../../tests/harness/cluster.ts";
import { startProgram } from "../../../tests/harness/process.ts";
import { tempFolder } from "../../../tests/harness/tmp.ts";
import { startBrokerCluster, STREAM } from "../broker_cluster.ts";
import { readMemoryUsage } from "../processes.ts";
import { type FigureName, Measurement } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";
import { measureLatency, timeRequest } from "../site/clients.ts";
import { type ServedNode, type ServedSite, startSite, WAIT } from "../site/served_site.ts";
import type { System } from "../systems.ts";

const MB = 1_000_000;
const FULL_SIZE = { uploadMb: 60, appends: 22, folderMb: 100, smallFiles: 100_000, siteMb: 500 };
const QUICK_SIZE = { uploadMb: 20, appends: 8, folderMb: 10, smallFiles: 2_000, siteMb: 30 };
/** One upload takes only seconds, so its speed varies much more than the other figures. */
const REQUEST_ROUNDS = 3;
const SNAPSHOTS = 8;
const SNAPSHOT_MB = 20;
const SMALL_FILE_BYTES = 1_000;
const FILES_PER_DIRECTORY = 1_000;
const WRITE_PAUSE_MS = 100;
const FLOOR_MESSAGE_BYTES = 500_000;
const FLOOR_WINDOW = 8;
/** The brokers have released the blocks once a node's disk usage has not shrunk for this long. */
const SETTLE_MS = 6_000;
const FLAGS = ["--files", "uploads"];

type Size = typeof FULL_SIZE;
type Figures = Partial<Record<FigureName, number>>;

export const UPLOADS: Scenario = {
  name: "uploads",
  about: "The speed of uploads next to the brokers alone, and their cost in disk, backups and memory.",
  measure: (run) =>
    measureSystems(
      run.quick ? { ...run, rounds: 1 } : run,
      (system) => new Measurement("uploads", system.name, "uploads", 0),
      async (result, system) => {
        const requests = Array.from({ length: run.quick ? 1 : REQUEST_ROUNDS }, () => measureRequests);
        for (const measure of [...requests, measureBackups, measureImport]) {
          const figures = await measure(system, run.quick ? QUICK_SIZE : FULL_SIZE);
          result.add(figures);
          run.log(
            `uploads: ${Object.entries(figures).map(([name, value]) => `${name} ${value.toFixed(2)}`).join(", ")}`,
          );
        }
        return "done";
      },
    ),
};

/** Returns the MB/s at which a stream on three brokers brings data to two clients that hash, write and sync it. */
async function measureFloor(content: Uint8Array): Promise<number> {
  await using resources = new AsyncDisposableStack();
  const folder = resources.use(await tempFolder());
  const { clients: [sender, ...receivers] } = await startBrokerCluster(resources);
  const consumers = await Promise.all(receivers.map((client) => jetstream(client).consumers.get(STREAM)));
  const start = performance.now();
  const receiving = consumers.map(async (consumer, index) => {
    await using file = await open(folder.file(String(index)), "w");
    const hash = createHash("sha256");
    let bytes = 0;
    for await (const { data } of await consumer.consume({ max_messages: 2 * FLOOR_WINDOW })) {
      hash.update(data);
      await file.write(data);
      if ((bytes += data.length) === content.length) break;
    }
    await file.sync();
  });
  const [stream, hash] = [jetstream(sender!, { timeout: WAIT.timeoutMs }), createHash("sha256")];
  let sent = 0;
  const send = async () => {
    while (sent < content.length) {
      const data = content.subarray(sent, sent += FLOOR_MESSAGE_BYTES);
      hash.update(data);
      await stream.publish(STREAM, data);
    }
  };
  await Promise.all([...receiving, ...Array.from({ length: FLOOR_WINDOW }, send)]);
  return content.length / MB / secondsSince(start);
}

async function measureRequests(system: System, { uploadMb, appends, folderMb }: Size): Promise<Figures> {
  const content = randomBytes(uploadMb * MB);
  const uploadFloor = await measureFloor(content);
  await using site = await startSite(system, { nodes: 3, flags: FLAGS });
  const [first, second, third] = site.nodes as [ServedNode, ServedNode, ServedNode];
  let stored = sumMegabytes(third.folder);
  const measureGrowth = async (path: string, megabytes: number) => {
    await waitForFile(site, path, megabytes * MB);
    const before = stored;
    for (let previous = Infinity; (stored = sumMegabytes(third.folder)) < previous - 1; await sleep(SETTLE_MS)) {
      previous = stored;
    }
    return stored - before;
  };
  for (let index = 0; index < folderMb; index++) await post(second, `append?folder/${index}`, randomBytes(MB));
  const writeMs = await measureLatency({ ports: [first.port], method: "POST" }, 20, WRITE_PAUSE_MS);
  const forwarded = await timeBesideWrites(site, { uploader: second, writer: first }, "video", content);
  const local = await timeBesideWrites(site, { uploader: first, writer: second }, "film", randomBytes(uploadMb * MB));
  const uploadDisk = await measureGrowth("video", uploadMb) / (2 * uploadMb + folderMb);
  if (!readFileSync(join(third.folder, "uploads", "video")).equals(content)) throw new Error("The upload differs.");
  await post(second, "rename?folder");
  const renameDisk = Math.max(0, await measureGrowth(`folder.renamed/${folderMb - 1}`, 1));
  for (let count = 0; count < appends; count++) await post(second, "append?chunked", randomBytes(MB));
  const appendDisk = await measureGrowth("chunked", appends) / appends;
  return {
    uploadFloor,
    uploadRate: forwarded.rate,
    uploadShare: forwarded.rate / uploadFloor,
    besideUpload: forwarded.longestMs / writeMs,
    holderUploadShare: local.rate / uploadFloor,
    besideHolderUpload: local.longestMs / writeMs,
    uploadDisk,
    renameDisk,
    appendDisk,
  };
}

/** Returns the upload's MB/s, and the longest write until all nodes have the file. */
async function timeBesideWrites(
  site: ServedSite,
  { uploader, writer }: Record<"uploader" | "writer", ServedNode>,
  path: string,
  content: Uint8Array,
): Promise<{ rate: number; longestMs: number }> {
  // These writes bring the lease to the first node.
  await measureLatency({ ports: [site.nodes[0]!.port], method: "POST" }, 20, WRITE_PAUSE_MS);
  let [hasEnded, longestMs] = [false, 0];
  const upload = async () => {
    const start = performance.now();
    await post(uploader, `append?${path}`, content);
    const rate = content.length / MB / secondsSince(start);
    await waitForFile(site, path, content.length);
    return rate;
  };
  const write = async () => {
    for (; !hasEnded; await sleep(WRITE_PAUSE_MS)) {
      longestMs = Math.max(longestMs, await timeRequest({ ports: [writer.port], method: "POST" }, 0));
    }
  };
  const [rate] = await Promise.all([upload().finally(() => hasEnded = true), write()]);
  return { rate, longestMs };
}

async function waitForFile({ nodes }: ServedSite, path: string, bytes: number): Promise<void> {
  const hasFile = ({ folder }: ServedNode) => readSize(join(folder, "uploads", path)) === bytes;
  await waitUntil(`${path} has arrived`, () => Promise.resolve(nodes.every(hasFile)), WAIT);
}

/** Takes snapshots of one node, adds more uploads and a second node, and rolls back the deletion of those uploads. */
async function measureBackups(system: System, { siteMb }: Size): Promise<Figures> {
  await using store = await tempFolder();
  const prepare = (folder: string) => createFiles(join(folder, "uploads", "early"), SNAPSHOT_MB, MB);
  await using site = await startSite(system, { nodes: 1, flags: [...FLAGS, "--store", store.path], prepare });
  const node = site.nodes[0]!;
  for (let count = 0; count < SNAPSHOTS; count++) await runCommand(system, node, "snapshot");
  const snapshotsDisk = sumMegabytes(store.path) / SNAPSHOT_MB;
  createFiles(join(node.folder, "uploads", "later"), siteMb, MB);
  await runCommand(system, node, "snapshot");
  await site.grow(2);
  const joined = site.nodes[1]!;
  const joinMemory = (await readMemoryUsage(joined.process.pid)).peak;
  const time = new Date().toISOString();
  await post(node, "remove?later");
  const rollbackMemory = await runCommand(system, node, "restore", "--cluster", "--at", time);
  const later = join(joined.folder, "uploads", "later");
  await waitUntil(
    "the uploads are back",
    () => Promise.resolve(existsSync(later) && sumMegabytes(later) === siteMb),
    WAIT,
  );
  return { snapshotsDisk, joinMemory, rollbackMemory };
}

async function measureImport(system: System, { smallFiles }: Size): Promise<Figures> {
  let start = 0;
  const prepare = (folder: string) => {
    createFiles(join(folder, "uploads"), smallFiles, SMALL_FILE_BYTES);
    start = performance.now();
  };
  await using site = await startSite(system, { nodes: 1, flags: FLAGS, prepare });
  await runCommand(system, site.nodes[0]!, "wait", "--timeout", `${WAIT.timeoutMs}ms`);
  return { importTime: secondsSince(start) };
}

/** Returns the command's peak memory in MB. */
async function runCommand({ program }: System, { folder }: ServedNode, ...args: string[]): Promise<number> {
  await using command = await startProgram([...program!, ...args, "--db-path", "app.db"], { cwd: folder });
  let peak = 0;
  while (await Promise.race([command.exited, sleep(WRITE_PAUSE_MS)]) === undefined) {
    // The command may have ended just now.
    peak = await readMemoryUsage(command.pid).then((usage) => usage.peak || peak, () => peak);
  }
  if ((await command.exited).code !== 0) throw new Error(`marmot ${args[0]} failed: ${command.output}`);
  return peak;
}

/** `fetch` would copy a large body first, which stalls this process and counts towards the writes beside it. */
async function post({ port }: ServedNode, path: string, body: Uint8Array = new Uint8Array()): Promise<void> {
  const headers = { "Content-Length": body.length };
  const upload = request(`http://127.0.0.1:${port}/${path}`, { method: "POST", headers });
  const pieces: Uint8Array[] = [];
  for (let start = 0; start < body.length; start += MB) pieces.push(body.subarray(start, start + MB));
  const [[response]] = await Promise.all([once(upload, "response"), pipeline(pieces, upload)]);
  const answer = await text(response);
  if (response.statusCode !== 200) throw new Error(`POST /${path} failed (${response.statusCode}): ${answer}`);
}

function createFiles(root: string, count: number, bytes: number): void {
  for (let index = 0; index < count; index++) {
    const directory = join(root, String(Math.floor(index / FILES_PER_DIRECTORY)));
    mkdirSync(directory, { recursive: true });
    writeFileSync(join(directory, String(index)), randomBytes(bytes));
  }
}

function readSize(path: string): number {
  const stats = statSync(path, { throwIfNoEntry: false });
  return stats?.isFile() ? stats.size : 0;
}

function sumMegabytes(folder: string): number {
  const names = readdirSync(folder, { recursive: true, encoding: "utf8" });
  return names.reduce((sum, name) => sum + readSize(join(folder, name)), 0) / MB;
}

function secondsSince(start: number): number {
  return (performance.now() - start) / 1_000;
}
