/** Measures taking a snapshot under writes, restoring it and joining a new node, for several database sizes. */
import { copyFile, mkdir, open, rm, stat } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, dirname, join } from "node:path";
import { freeBytes } from "../../../src/broker/server/disk_space.ts";
import { type Cluster, startCluster } from "../../../tests/harness/cluster.ts";
import { joinedAlone } from "../../../tests/harness/autocluster.ts";
import { startProgram } from "../../../tests/harness/process.ts";
import { marmotCommand } from "../../../tests/harness/runtime.ts";
import { Application, type Spread } from "../application.ts";
import { SCHEMA, TABLE } from "../cluster.ts";
import type { Litestream } from "../litestream.ts";
import { memoryOf } from "../processes.ts";
import { Measurement } from "../results.ts";
import { measureInTurn, NS_PER_MS, type Run, type Scenario, work } from "../run.ts";
import { onDeno } from "../systems.ts";

const GB = 1e9;
const MS_PER_SECOND = 1_000;
/** The text compresses to half its size and the blob is incompressible. A whole row is about 1 KB. */
const TEXT_BYTES = 480;
const BLOB_BYTES = 480;
const ROWS_PER_TRANSACTION = 100_000;
const ROWS_PER_GB = 1_000_000;
const PAUSE_S = 0.0025;
const PIECE_ROWS = 200;
/**
 * The first IDs written during Marmot's snapshot and during Litestream's. Litestream uses the restored database, which
 * already contains rows from the first range.
 */
const WRITTEN_FIRST = 1_000_000_000;
const WRITTEN_THEN = 2_000_000_000;
/** The timeout for one step, long enough for the largest size on a slow disk. */
const PATIENCE_MS = 3_600_000;
const MEMORY_POLL_MS = 50;
const QUICK_SIZES = [0.1];
const SIZES = [1];
const LARGE_SIZES = [1, 5, 20];
/** Peak disk usage as a multiple of the database size. Litestream adds two copies, so it skips the largest size. */
const DISK_SHARE = 3.5;
const LITESTREAM_GB = 5;

export const SNAPSHOTS: Scenario = {
  name: "snapshots",
  about: "A database of 1 KB rows, half compressible, while an application commits about 300 rows per second. " +
    "The steps are a file copy (`cp` and one fsync), a snapshot to a directory, a restore, and joining a new node. " +
    "Litestream snapshots and restores the restored file (`replicate -once`, `restore -integrity-check full`).",
  measure: async (run) => {
    const { litestream, say } = run;
    if (litestream === undefined) say("Skipping Litestream: not found in PATH. Use --litestream PATH.");
    const systems = [await onDeno()];
    const results: Measurement[] = [];
    const free = await freeBytes(tmpdir());
    for (const size of sizesOf(run)) {
      if (size * GB * DISK_SHARE > free) {
        say(`Skipping ${size} GB: it requires ${size * DISK_SHARE} GB of free disk space.`);
        continue;
      }
      const rows = size * ROWS_PER_GB;
      const resultOf = ({ name }: { readonly name: string }) => new Measurement("snapshots", name, `${size} GB`, rows);
      const other = size > LITESTREAM_GB ? undefined : litestream && { litestream, result: resultOf(litestream) };
      results.push(...await measureInTurn({ ...run, systems }, resultOf, (result) => measureRound(result, other)));
      if (other !== undefined) results.push(other.result);
    }
    return results;
  },
};

function sizesOf({ quick, large }: Run): readonly number[] {
  return quick ? QUICK_SIZES : large ? LARGE_SIZES : SIZES;
}

interface Other {
  readonly litestream: Litestream;
  readonly result: Measurement;
}

async function measureRound(result: Measurement, other: Other | undefined): Promise<string> {
  await using cluster = await startCluster({
    nodes: 1,
    broker: "embedded",
    prepare: SCHEMA + rowsOf(result.rows),
    prepareMs: PATIENCE_MS,
  });
  const { a, folder } = cluster;
  const [copy, store, restored] = ["copy.db", "store", "restored.db"].map((name) => folder.file(name)) as [
    string,
    string,
    string,
  ];
  await mkdir(store);
  const copied = await timed(() => copyDurably(a.path, copy));
  await rm(copy);
  const { commits, ...snapshot } = await whileWriting(
    a.path,
    WRITTEN_FIRST,
    () => command(...marmotCommand(), "snapshot", "--db-path", a.path, "--store", store),
  );
  const restore = await command(...marmotCommand(), "restore", "--store", store, "--to", restored);
  await rm(store, { recursive: true });
  const said = other === undefined ? "" : await measureLitestream(other, restored, folder);
  await rm(restored);
  const joining = await timed(() => joinedAlone(cluster, "b", PATIENCE_MS));
  await cluster.settled({ timeoutMs: PATIENCE_MS });
  result.add({
    fileSize: (await stat(a.path)).size / GB,
    copied,
    snapshot: snapshot.seconds,
    restored: restore.seconds,
    joined: joining,
    snapshotMemory: snapshot.memory,
    ...shown(commits),
  });
  return `cp ${copied.toFixed(1)} s, snapshot ${snapshot.seconds.toFixed(1)} s (${snapshot.memory.toFixed(0)} MB), ` +
    `restore ${restore.seconds.toFixed(1)} s, join ${joining.toFixed(1)} s${said}`;
}

/**
 * Measures a Litestream snapshot and restore.
 * @param path A database that is otherwise unused, because Litestream adds tables to it.
 */
async function measureLitestream(
  { litestream: { program, name }, result }: Other,
  path: string,
  folder: Cluster["folder"],
): Promise<string> {
  const [replica, restored] = [folder.file("litestream"), folder.file("litestream.db")];
  const fileSize = (await stat(path)).size / GB;
  const url = `file://${replica}`;
  const { commits, ...replicated } = await whileWriting(
    path,
    WRITTEN_THEN,
    () => command(program, "replicate", "-once", path, url),
  );
  // Remove Litestream's metadata directory.
  await rm(join(dirname(path), `.${basename(path)}-litestream`), { recursive: true });
  const restore = await command(program, "restore", "-integrity-check", "full", "-o", restored, url);
  await rm(replica, { recursive: true });
  await rm(restored);
  result.add({
    fileSize,
    snapshot: replicated.seconds,
    restored: restore.seconds,
    snapshotMemory: replicated.memory,
    ...shown(commits),
  });
  return `; ${name}: replicate ${replicated.seconds.toFixed(1)} s, restore ${restore.seconds.toFixed(1)} s`;
}

function shown({ p50, p99, max }: Spread) {
  return { commitP50: p50 / NS_PER_MS, commitP99: p99 / NS_PER_MS, commitMax: max / NS_PER_MS };
}

/** Returns SQL that inserts `count` rows. It runs before Marmot starts, so the rows are not in any stream. */
function rowsOf(count: number): string {
  const values = `value, value * 7919, hex(randomblob(${TEXT_BYTES / 2})), randomblob(${BLOB_BYTES}), value / 8.0`;
  const parts: string[] = [];
  for (let first = 1; first <= count; first += ROWS_PER_TRANSACTION) {
    const last = Math.min(count, first + ROWS_PER_TRANSACTION - 1);
    parts.push(
      `WITH RECURSIVE id(value) AS (SELECT ${first} UNION ALL SELECT value + 1 FROM id WHERE value < ${last})
       INSERT INTO ${TABLE} SELECT ${values} FROM id;`,
    );
  }
  return parts.join("\n");
}

async function timed(action: () => Promise<unknown>): Promise<number> {
  const started = performance.now();
  await action();
  return (performance.now() - started) / MS_PER_SECOND;
}

async function copyDurably(from: string, to: string): Promise<void> {
  await copyFile(from, to);
  const file = await open(to, "r+");
  try {
    await file.sync();
  } finally {
    await file.close();
  }
}

interface Ended {
  readonly seconds: number;
  /** Peak memory in MB. */
  readonly memory: number;
}

/** Runs a command to completion and measures its duration and peak memory. */
async function command(...args: string[]): Promise<Ended> {
  await using program = await startProgram(args);
  let memory = 0;
  const polling = setInterval(() => {
    // The process may already have exited.
    memoryOf(program.pid).then(({ peak }) => memory = Math.max(memory, peak || 0), () => {});
  }, MEMORY_POLL_MS);
  try {
    const seconds = await timed(async () => {
      const { code } = await program.exited;
      if (code !== 0) throw new Error(program.output);
    });
    return { seconds, memory };
  } finally {
    clearInterval(polling);
  }
}

async function whileWriting(
  path: string,
  firstId: number,
  action: () => Promise<Ended>,
): Promise<Ended & { readonly commits: Spread }> {
  const writing = await startWriting(path, firstId);
  try {
    return { ...await action(), commits: await writing() };
  } catch (error) {
    await writing();
    throw error;
  }
}

/**
 * Writes single-row transactions continuously. The returned function stops the writer and returns the commit latencies
 * of the batch with the worst p99.
 */
async function startWriting(path: string, firstId: number): Promise<() => Promise<Spread>> {
  const app = await Application.start(path);
  let isOver = false;
  const writing = (async () => {
    const pieces: Spread[] = [];
    for (let first = firstId; !isOver; first += PIECE_ROWS) {
      pieces.push((await app.paced(work(PIECE_ROWS, { first }), PAUSE_S, PIECE_ROWS)).commits);
    }
    return pieces;
  })();
  // The stop function rethrows any error.
  writing.catch(() => {});
  return async () => {
    isOver = true;
    const pieces = await writing;
    await app[Symbol.asyncDispose]();
    return pieces.reduce((worst, piece) => piece.p99 > worst.p99 ? piece : worst);
  };
}
