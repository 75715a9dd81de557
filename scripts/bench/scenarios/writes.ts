/** Measures write throughput with bare SQLite, with capture only and with replication, and the resulting lag. */
import type { WriteResult } from "../application.ts";
import { startCluster } from "../cluster.ts";
import { startMeter } from "../meter.ts";
import { type FigureName, Measurement } from "../results.ts";
import {
  createWorkload,
  measureSystems,
  NS_PER_MS,
  rate,
  type Run,
  type Scenario,
  warmUp,
  writeBare,
  writeReplicated,
} from "../run.ts";
import type { System } from "../systems.ts";

const ROWS = 200_000;
const SINGLE_ROWS = 40_000;
const QUICK_ROWS = 60_000;
const QUICK_SINGLE_ROWS = 12_000;
const BYTES_PER_MB = 1e6;

interface Variant {
  readonly name: string;
  readonly rows: number;
  readonly rowsPerTransaction: number;
}

export const INSERT: Scenario = {
  name: "insert",
  about: "Inserts of rows of about 90 bytes, on two nodes.",
  async measure(run) {
    const all: Measurement[] = [];
    for (const variant of transactionSizeVariants(run)) all.push(...await measureVariant(variant, run));
    return all;
  },
};

function measureVariant(variant: Variant, run: Run): Promise<Measurement[]> {
  const createResult = (system: System) => {
    const rows = Math.max(variant.rowsPerTransaction, Math.round(variant.rows * system.workloadFraction));
    return new Measurement("insert", system.name, variant.name, rows);
  };
  return measureSystems(run, createResult, async (result, system) => {
    await measureRound(result, system, variant);
    const last = (name: FigureName) => result.figures[name]?.at(-1) ?? NaN;
    return `bare ${last("bare").toFixed(0)} rows/s, captured ${percent(last("capturedRatio"))}, replicated ` +
      `${percent(last("replicatedRatio"))}, end to end ${last("endToEnd").toFixed(0)} rows/s, ` +
      `lag ${last("lag").toFixed(1)} ms`;
  });
}

/** Runs one round. Bare SQLite is measured right before each comparison because the machine's speed drifts. */
async function measureRound(result: Measurement, system: System, variant: Variant): Promise<void> {
  const { rowsPerTransaction } = variant;
  const all = createWorkload(variant.rows);
  const workload = { ...all, count: result.rows };
  const bare = async () => computeWriteRate(await writeBare(all, rowsPerTransaction), all.count);
  const bareRate = await bare();
  await using cluster = await startCluster({ system });
  await warmUp(cluster);
  const stopMeter = await startMeter(cluster);
  const { written, visible, wal } = await writeReplicated(cluster, workload, rowsPerTransaction, 1);
  await cluster.waitUntilDrained();
  result.costs.push(await stopMeter(workload.count));
  const last = Math.max(...visible);
  const replicated = computeWriteRate(written, workload.count);
  const endToEnd = rate(workload.count, last - written.started);
  await cluster.stopNodes();
  // Marmot is stopped but its triggers remain. Measure capture alone, with the same row count as bare SQLite.
  const captureWorkload = { ...all, first: all.first + workload.count };
  const bareAgain = await bare();
  const captured = computeWriteRate(
    await cluster.node(0).app.write(captureWorkload, rowsPerTransaction, 2),
    captureWorkload.count,
  );
  result.add({ bare: bareAgain });
  result.add({
    bare: bareRate,
    captured,
    capturedRatio: captured / bareAgain,
    replicated,
    replicatedRatio: replicated / bareRate,
    endToEnd,
    endToEndRatio: endToEnd / bareRate,
    lag: (last - written.ended) / NS_PER_MS,
    commitP50: written.commits.p50 / NS_PER_MS,
    commitP99: written.commits.p99 / NS_PER_MS,
    commitMax: written.commits.max / NS_PER_MS,
    waitP99: written.waits.p99 / NS_PER_MS,
    waitMax: written.waits.max / NS_PER_MS,
    wal: wal / BYTES_PER_MB,
  });
}

function computeWriteRate({ started, ended }: WriteResult, rows: number): number {
  return rate(rows, ended - started);
}

function percent(share: number): string {
  return `${(share * 100).toFixed(1)} %`;
}

function transactionSizeVariants({ quick }: Run): Variant[] {
  return [
    { name: "transactions of 100", rows: quick ? QUICK_ROWS : ROWS, rowsPerTransaction: 100 },
    { name: "single rows", rows: quick ? QUICK_SINGLE_ROWS : SINGLE_ROWS, rowsPerTransaction: 1 },
  ];
}
