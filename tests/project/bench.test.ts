/** Tests the benchmark's regression check and tables, and that the published figures match the saved results. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { createBaseline, findRegressions } from "../../scripts/bench/check.ts";
import { DOCUMENTS, loadReports, renderBlocks } from "../../scripts/bench/report.ts";
import { Measurement } from "../../scripts/bench/results.ts";
import { measureMixedRates } from "../../scripts/bench/scenarios/scaling.ts";
import { divideLoss } from "../../scripts/bench/site/loss.ts";
import { type ByThreadKind, mapThreadKinds } from "../../scripts/bench/site/thread_meter.ts";
import {
  figureColumn,
  rateColumn,
  renderCostTable,
  renderSpeedTable,
  spreadColumn,
} from "../../scripts/bench/tables.ts";
import { PROJECT } from "../harness/runner/runtime.ts";

/** Returns a result with one round for each of the given throughput ratios to bare SQLite. */
function createMeasurement(...ratios: readonly number[]): Measurement {
  const result = new Measurement("insert", "Marmot", "single rows", 1_000);
  for (const ratio of ratios) result.add({ bare: 50_000, replicated: 50_000 * ratio, replicatedRatio: ratio });
  return result;
}

function normalizeTablePadding(text: string): string {
  return text.replace(/-{3,}/g, "---").replace(/\s+/g, " ");
}

test("reports a regression only if the best round is below half of the baseline", () => {
  const baseline = createBaseline([createMeasurement(0.3, 0.5, 0.4)]);
  assert.deepEqual(baseline, { "insert, single rows": { replicatedRatio: 0.4 } });
  assert.deepEqual(findRegressions([createMeasurement(0.21)], baseline), []);
  assert.deepEqual(findRegressions([createMeasurement(0.02, 0.21)], baseline), []);
  assert.deepEqual(findRegressions([createMeasurement(0.19, 0.1)], baseline), [
    "insert, single rows: replicatedRatio is 19.0 % of bare SQLite, and was 40.0 %",
  ]);
});

test("reports a baseline figure that is no longer measured", () => {
  const baseline = { "insert, single rows": { endToEndRatio: 0.4 } };
  assert.deepEqual(findRegressions([createMeasurement(0.5)], baseline), [
    "insert, single rows: endToEndRatio was not measured",
  ]);
});

test("terminal tables show medians, ranges, ratios to bare SQLite and resource usage", () => {
  const result = createMeasurement(0.3, 0.5, 0.4);
  const cost = { bytesIn: 80_000, bytesOut: 160_000, peakMemory: { "node a": 99.6 }, foreignCores: 0.05 };
  result.costs.push({ cpu: { "node a": 0.012, broker: 0.001, "application a": 0.01 }, ...cost });
  assert.equal(
    renderSpeedTable([result]),
    "|  | system | rows | bare SQLite, rows/s | with replication |\n| --- | --- | --- | --- | --- |\n" +
      "| single rows | Marmot | 1,000 | 50,000 (50,000–50,000) | 20,000 rows/s = 40.0 (30.0–50.0) % of bare |\n",
  );
  assert.match(
    renderCostTable([result]),
    /\| 12\.0 ms \| 1\.00 ms \| 10\.0 ms \| 80\.0 kB \| 160 kB \| node a 100 MB \| 0\.05/,
  );
});

test("documentation columns show medians rounded to two digits", () => {
  const result = createMeasurement(0.3, 0.5, 0.4321);
  assert.equal(rateColumn("", "replicated", "replicatedRatio").renderCell(result), "22,000 (43%)");
  assert.equal(figureColumn("", "lag").renderCell(result), "");
  assert.equal(spreadColumn("", "replicated").renderCell(result), "22,000 (15,000–25,000)");
  assert.equal(spreadColumn("", "replicated").renderCell(createMeasurement(0.3)), "15,000");
  const scaling = { ...result, figures: { threeNodes: [0.8, 3.9, 4] } };
  assert.equal(spreadColumn("", "threeNodes").renderCell(scaling), "3.9 times (0.80–4.0)");
});

test("a scaling measurement continues until its slower side has served enough requests", async () => {
  using servers = new DisposableStack();
  const sides = await Promise.all([0, 10].map(async (delayMs) => {
    const side = { port: 0, served: 0 };
    const server = createServer((_, response) => setTimeout(() => response.end(String(++side.served)), delayMs));
    servers.defer(() => server.close().closeAllConnections());
    await once(server.listen(0, "127.0.0.1"), "listening");
    side.port = (server.address() as AddressInfo).port;
    return side;
  }));
  const rates = await measureMixedRates(sides.map((side) => [side]), { page: "/" }, { durationMs: 0, requests: 40 });
  assert.equal(Math.min(...sides.map(({ served }) => served)), 40);
  assert.deepEqual(rates.map((rate) => rate > 0), [true, true]);
});

test("a node's loss is divided by thread, and the application is charged only beyond its cost alone", () => {
  const cores = (used: Partial<ByThreadKind>) => mapThreadKinds((kind) => used[kind] ?? 0);
  const loss = divideLoss(
    cores({ "Main thread": 1 }),
    { cores: cores({ "Application": 13, "Main thread": 3 }), reads: 8, writes: 0, aloneCores: 13 },
    { cores: cores({ "Application": 10, "Main thread": 6 }), reads: 4, writes: 2, aloneCores: 8 },
  );
  const parts = { idleLoss: 1 / 16, readLoss: 1 / 16, readCpuTime: 250 };
  assert.deepEqual(loss.get("Main thread"), { ...parts, writeLoss: 4 / 16, totalLoss: 6 / 16, writeCpuTime: 2_000 });
  assert.equal(loss.get("Application")!.totalLoss, 2 / 16);
  assert.deepEqual(loss.get("Total"), { ...parts, writeLoss: 6 / 16, totalLoss: 8 / 16, writeCpuTime: 3_000 });
});

test("idle work counts for no more than a thread uses while the node serves reads", () => {
  const cores = (used: number) => mapThreadKinds((kind) => kind === "Broker" ? used : 0);
  const usage = { reads: 8, aloneCores: 0 };
  const loss = divideLoss(cores(3), { ...usage, cores: cores(2), writes: 0 }, { ...usage, cores: cores(8), writes: 1 });
  const { idleLoss, readLoss, writeLoss } = loss.get("Broker")!;
  assert.deepEqual([idleLoss, readLoss, writeLoss], [2 / 8, 0, 6 / 8]);
});

test("the benchmark page and README.md match the saved results", async () => {
  const reports = await loadReports();
  assert.ok(reports.length > 0);
  for (const name of DOCUMENTS) {
    const document = readFileSync(join(PROJECT, name), "utf8");
    assert.notEqual(renderBlocks(document, []), document, `${name} has no generated block`);
    assert.equal(
      normalizeTablePadding(renderBlocks(document, reports)),
      normalizeTablePadding(document),
      "run deno task bench --document",
    );
  }
});
