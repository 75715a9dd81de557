/** Measures how the cost per row depends on table size, and on pending changes in tables with UNIQUE indexes. */
import type { Application } from "../application.ts";
import { type Cluster, createCluster, SCHEMA, startCluster, TABLE } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { Measurement } from "../results.ts";
import {
  createWorkload,
  elapsedSeconds,
  measureSystems,
  NS_PER_MS,
  rate,
  SAMPLED_FIRST_ID,
  SAMPLED_PAUSE_S,
  SAMPLED_ROWS,
  type Scenario,
  toMilliseconds,
  waitForConvergence,
  warmUp,
  writeBare,
  writeReplicated,
} from "../run.ts";
import type { System } from "../systems.ts";

const PER_TRANSACTION = 100;
const UPDATES = 100_000;
const QUICK_UPDATES = 20_000;
const SIZES = [10_000, 1_000_000];
const QUICK_SIZES = [10_000, 100_000];
const LARGE_SIZE = 10_000_000;
/** The number of changes that each writing node accumulates during the outage. */
const PENDING_ROWS = 1_000_000;
const QUICK_PENDING_ROWS = 50_000;
/** The first row ID of each node. */
const FIRST_IDS = [10_000_000, 20_000_000];
/** The number of warm-up rows that both nodes update. */
const SHARED_ROWS = 10_000;
/** How long commit latency is sampled on the node that is catching up. */
const SAMPLE_DURATION_S = 10;
const QUICK_SAMPLE_DURATION_S = 3;
const UNIQUE_SCHEMA = `${SCHEMA} CREATE UNIQUE INDEX unique_number ON ${TABLE}(number);`;

export const TABLE_SIZE: Scenario = {
  name: "table-size",
  about: "Updates of random rows in small and large tables.",
  measure: async (run) => {
    const sizes = run.quick ? QUICK_SIZES : [...SIZES, ...(run.large ? [LARGE_SIZE] : [])];
    const updates = run.quick ? QUICK_UPDATES : UPDATES;
    const results: Measurement[] = [];
    for (const size of sizes) {
      results.push(
        ...await measureSystems(
          run,
          (system) => {
            const rows = Math.round(updates * system.workloadFraction);
            return new Measurement("table-size", system.name, `table of ${size} rows`, rows);
          },
          (result, system) => measureSize(result, system, size),
        ),
      );
    }
    return results;
  },
};

async function measureSize(result: Measurement, system: System, size: number): Promise<string> {
  const workload = createWorkload(result.rows, { kind: "update", among: size });
  const fill = (app: Cluster["nodes"][number]["app"]) => app.fill(createWorkload(size));
  const bare = result.rows / elapsedSeconds(await writeBare(workload, PER_TRANSACTION, fill));
  await using cluster = await startCluster({ system, prepare: fill });
  await warmUp(cluster);
  const stopMeter = await startMeter(cluster);
  const { written, visible } = await writeReplicated(cluster, workload, PER_TRANSACTION, 1);
  await cluster.waitUntilDrained();
  result.costs.push(await stopMeter(result.rows));
  const last = Math.max(...visible);
  const [replicated, endToEnd] = [result.rows / elapsedSeconds(written), rate(result.rows, last - written.started)];
  const lag = (last - written.ended) / NS_PER_MS;
  const ratios = { replicatedRatio: replicated / bare, endToEndRatio: endToEnd / bare };
  result.add({ bare, replicated, endToEnd, lag, ...ratios });
  return `replicated ${Math.round(replicated)} rows/s, end to end ${Math.round(endToEnd)} rows/s`;
}

/** Describes the backlog that exists when the second node restarts. */
interface BacklogVariant {
  readonly variant: string;
  readonly schema: string;
  /** The indexes of the nodes whose applications write while the second node is stopped. */
  readonly writers: readonly number[];
  /** True if all writers update the same existing rows. */
  readonly isShared?: boolean;
  /** True if the restarted node's application keeps writing during catch-up. */
  readonly isBusy?: boolean;
}

// A backlog on both nodes should cost no more than the two separate backlogs combined.
const BACKLOG_SOURCES = [["remote backlog", [0]], ["local backlog", [1]], ["both backlogs", [0, 1]]] as const;
const BACKLOG_VARIANTS: readonly BacklogVariant[] = [
  ...BACKLOG_SOURCES.map(([label, writers]) => ({ variant: `no UNIQUE, ${label}`, schema: SCHEMA, writers })),
  { variant: "no UNIQUE, both backlogs on the same rows", schema: SCHEMA, writers: [0, 1], isShared: true },
  ...BACKLOG_SOURCES.map(([label, writers]) => ({ variant: `UNIQUE index, ${label}`, schema: UNIQUE_SCHEMA, writers })),
  {
    variant: "UNIQUE index, both backlogs, with concurrent writes",
    schema: UNIQUE_SCHEMA,
    writers: [0, 1],
    isBusy: true,
  },
];

export const PENDING_CHANGES: Scenario = {
  name: "pending",
  about:
    "A node restarts with a backlog of remote changes to apply, local changes to publish, or both. In one variant, its application also commits about 400 rows per second.",
  measure: async (run) => {
    const results: Measurement[] = [];
    const pending = run.quick ? QUICK_PENDING_ROWS : PENDING_ROWS;
    for (const backlog of BACKLOG_VARIANTS) {
      results.push(
        ...await measureSystems(
          run,
          (system) => {
            const rows = Math.round(pending * system.workloadFraction) * backlog.writers.length;
            return new Measurement("pending", system.name, backlog.variant, rows);
          },
          (result, system) =>
            measurePending(result, system, backlog, run.quick ? QUICK_SAMPLE_DURATION_S : SAMPLE_DURATION_S),
        ),
      );
    }
    return results;
  },
};

async function writeOwn(app: Application, count: number, writer: number): Promise<void> {
  await app.write(createWorkload(count, { first: FIRST_IDS[writer]! }), PER_TRANSACTION, writer + 1);
}

/** Updates the same rows repeatedly until `count` updates have been written. */
async function writeShared(app: Application, count: number, writer: number): Promise<void> {
  for (let left = count; left > 0; left -= SHARED_ROWS) {
    const workload = createWorkload(SHARED_ROWS, { kind: "update", first: 1, turn: left + writer });
    await app.write(workload, PER_TRANSACTION, left <= SHARED_ROWS ? writer + 1 : null);
  }
}

async function measurePending(
  result: Measurement,
  system: System,
  { schema, writers, isShared, isBusy }: BacklogVariant,
  busySeconds: number,
): Promise<string> {
  await using cluster = await createCluster({ system, schema });
  for (const node of cluster.nodes) await node.start();
  await cluster.waitUntilReplicating();
  await warmUp(cluster);
  const [a, b] = [cluster.node(0), cluster.node(1)];
  const rowsPerWriter = result.rows / writers.length;
  await b.stop();
  for (const writer of writers) {
    await (isShared === true ? writeShared : writeOwn)(cluster.node(writer).app, rowsPerWriter, writer);
  }
  await cluster.waitUntilDrained();
  const markWatchers = [a, b].map(({ reader }) =>
    reader.watch("SELECT count(*) FROM mark", writers.length, 0.001, 3_600)
  );
  const restartedAt = await a.app.now();
  await b.spawn();
  const stopMeter = await startMeter(cluster);
  if (isBusy === true) {
    const { commits, waits } = await b.app.writeThrottled(
      createWorkload(SAMPLED_ROWS, { first: SAMPLED_FIRST_ID }),
      SAMPLED_PAUSE_S,
      busySeconds,
    );
    const [commit, wait] = [toMilliseconds(commits), toMilliseconds(waits)];
    result.add({ commitP50: commit.p50, commitP99: commit.p99, commitMax: commit.max });
    result.add({ waitP99: wait.p99, waitMax: wait.max });
  }
  const last = Math.max(...(await Promise.all(markWatchers)).map(({ seen }) => seen.at(-1)?.[1] ?? NaN));
  await cluster.waitUntilDrained();
  await waitForConvergence(a, b);
  result.costs.push(await stopMeter(result.rows));
  const catchUp = rate(result.rows, last - restartedAt);
  result.add({ catchUp, all: (last - restartedAt) / NS_PER_MS });
  return `${Math.round(catchUp)} rows/s`;
}
