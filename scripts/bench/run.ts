/** Defines the scenario interface and the measurement steps that scenarios share. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Application, Spread, Work, Written } from "./application.ts";
import { type Cluster, Database, type Node, TABLE } from "./cluster.ts";
import { tempFolder } from "../../tests/harness/tmp.ts";
import type { Litestream } from "./litestream.ts";
import type { Measurement } from "./results.ts";
import type { System } from "./systems.ts";

export const NS_PER_SECOND = 1e9;
export const NS_PER_MS = 1e6;
const ARRIVAL_TIMEOUT_S = 900;
/** The interval at which a reader polls for the mark during a write. Polling uses about 1% of a core. */
const MARK_PAUSE_S = 0.001;
/** The interval between table comparisons. */
const COMPARE_PAUSE_S = 0.05;
const COMPARE_TIMEOUT_S = 60;
const SAME_TIMEOUT_S = 300;
const SAME_PAUSE_MS = 100;
/** The combined size of a row's text and blob. With its numeric columns, a row is about 90 bytes. */
export const ROW_SIZE = 72;
const WARM_UP_ROWS = 20_000;
const WARM_UP_SINGLE_ROWS = 500;
/** Warm-up rows have lower IDs than measured rows, so measured rows are appended, as they are with bare SQLite. */
const WARM_UP_FIRST = 1;
export const FIRST = 100_001;
/**
 * The workload of the application whose commit latency is sampled: its first ID, more rows than it can write in the
 * time allowed, and its average pause between commits.
 */
export const WATCHED_FIRST = 50_000_000;
export const WATCHED_ROWS = 100_000;
export const WATCHED_PAUSE_S = 0.002;
/** Computes sums that change if a row is missing, duplicated or stale, and that JSON represents exactly. */
export const STATE = `SELECT count(*), sum(number % 1000003), sum(length(name)), sum(length(data)) FROM ${TABLE}`;

export interface Run {
  readonly systems: readonly System[];
  readonly rounds: number;
  /** Uses fewer rows, for a quick estimate or for CI. */
  readonly quick: boolean;
  /** Includes the sizes that take a long time. */
  readonly large: boolean;
  /** Undefined if Litestream is not installed. */
  readonly litestream?: Litestream | undefined;
  say(line: string): void;
}

export interface Scenario {
  readonly name: string;
  /** A short description, printed before the scenario runs. */
  readonly about: string;
  measure(run: Run): Promise<readonly Measurement[]>;
}

/** Measures every system in each round, and returns one result per system. A failed round does not stop the run. */
export async function measureInTurn(
  run: Run,
  resultOf: (system: System) => Measurement,
  measure: (result: Measurement, system: System) => Promise<string>,
): Promise<Measurement[]> {
  const all = run.systems.map((system) => ({ system, result: resultOf(system) }));
  for (let round = 1; round <= run.rounds; round++) {
    for (const { system, result } of all) {
      const head = `${result.scenario}, ${result.variant}, round ${round} of ${run.rounds}: ${system.name}`;
      try {
        run.say(`${head}: ${await measure(result, system)}`);
      } catch (error) {
        const message = error instanceof Error ? error.message : String(error);
        result.failures.push(message.split("\n")[0] ?? "");
        run.say(`${head} FAILED: ${message}`);
      }
    }
  }
  return all.map(({ result }) => result);
}

export function seconds({ started, ended }: Written): number {
  return (ended - started) / NS_PER_SECOND;
}

export function rate(rows: number, ns: number): number {
  return rows / (ns / NS_PER_SECOND);
}

export function milliseconds({ p50, p99, max }: Spread): { p50: number; p99: number; max: number } {
  return { p50: p50 / NS_PER_MS, p99: p99 / NS_PER_MS, max: max / NS_PER_MS };
}

export function work(count: number, more: Partial<Work> = {}): Work {
  return {
    kind: "insert",
    first: FIRST,
    count,
    size: ROW_SIZE,
    table: TABLE,
    among: null,
    shuffled: false,
    turn: 1,
    ...more,
  };
}

/** Inserts the rows that an update or delete workload needs. */
export async function prepare(app: Application, what: Work): Promise<void> {
  if (what.kind !== "insert") await app.fill(what);
}

/** Runs the workload on a new database without Marmot and returns its timings. */
export async function writeBare(what: Work, per: number, fill?: (app: Application) => Promise<void>): Promise<Written> {
  await using folder = await tempFolder();
  await using database = await Database.make(folder.file("bare.db"));
  await (fill ?? ((app) => prepare(app, what)))(database.app);
  return await database.app.write(what, per, 1);
}

/** Writes enough rows to warm up the JIT compilers, and waits until all nodes have them. */
export async function warmUp(cluster: Cluster): Promise<void> {
  const { app } = cluster.node(0);
  const count = Math.max(100, Math.round(WARM_UP_ROWS * cluster.system.share));
  await app.write(work(count, { first: WARM_UP_FIRST }), 100);
  const single = Math.max(10, Math.round(WARM_UP_SINGLE_ROWS * cluster.system.share));
  await app.write(work(single, { first: WARM_UP_FIRST + WARM_UP_ROWS }), 1);
  for (const node of cluster.nodes.slice(1)) await arrived(node, await app.rows(STATE));
  await cluster.drained();
}

export interface Replicated {
  readonly written: Written;
  /** The time at which the last row became visible on each of the other nodes. */
  readonly visible: readonly number[];
  /** The largest observed size of the writer's WAL, in bytes. */
  readonly wal: number;
}

/** Writes on the first node at full speed and waits until all other nodes have the rows. */
export async function writeReplicated(cluster: Cluster, what: Work, per: number, mark: number): Promise<Replicated> {
  const first = cluster.node(0);
  const others = cluster.nodes.slice(1);
  const seen = others.map((node) =>
    node.reader.watch("SELECT max(id) FROM mark", mark, MARK_PAUSE_S, ARRIVAL_TIMEOUT_S)
  );
  const walSizes = watchWal(first);
  const written = await first.app.write(what, per, mark);
  const wal = await walSizes();
  const watched = await Promise.all(seen);
  const state = await first.app.rows(STATE);
  const visible = await Promise.all(others.map(async (node, place) => {
    const atMark = watched[place]?.seen.at(-1)?.[1];
    if (!watched[place]?.reached || atMark === undefined) throw new Error(`Timed out replicating rows to ${node.name}`);
    const compared = await arrived(node, state);
    // With one shard, the mark arrives last and is polled more often. With several, rows can arrive after the mark.
    return cluster.shards === 1 ? atMark : compared;
  }));
  return { written, visible, wal };
}

/** Returns the time from each row's commit until it was first observed. IDs must increase by one from `first`. */
export function arrivals(
  first: number,
  ends: readonly number[],
  seen: readonly (readonly [value: number, at: number])[],
): number[] {
  const delays: number[] = [];
  let look = 0;
  for (const [place, end] of ends.entries()) {
    while (look < seen.length && (seen[look]?.[0] ?? 0) < first + place) look++;
    const at = seen[look]?.[1];
    if (at === undefined) throw new Error(`Row ${first + place} was not replicated`);
    delays.push(at - end);
  }
  return delays;
}

/** Waits until the node's table has the given checksum, and returns the time at which the matching read started. */
export async function arrived(node: Node, state: readonly unknown[][]): Promise<number> {
  const at = await node.reader.equal(STATE, state[0] ?? [], COMPARE_PAUSE_S, COMPARE_TIMEOUT_S);
  if (at === null) throw new Error(`The rows on ${node.name} did not converge: ${await node.reader.rows(STATE)}`);
  return at;
}

/** Waits until both nodes have the same rows. */
export async function same(one: Node, other: Node): Promise<void> {
  const started = await one.app.now();
  while (JSON.stringify(await one.app.rows(STATE)) !== JSON.stringify(await other.app.rows(STATE))) {
    if (await one.app.now() - started > SAME_TIMEOUT_S * NS_PER_SECOND) {
      throw new Error(`The rows on ${one.name} and ${other.name} did not converge`);
    }
    await sleep(SAME_PAUSE_MS);
  }
}

/** Samples the WAL size periodically. The returned function stops sampling and returns the maximum. */
function watchWal(node: Node): () => Promise<number> {
  let largest = 0;
  const look = async () => {
    largest = Math.max(largest, await node.database.walBytes());
  };
  const timer = setInterval(() => void look(), 50);
  return async () => {
    clearInterval(timer);
    await look();
    return largest;
  };
}
