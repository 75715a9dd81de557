/** Benchmarks Marmot. `deno task bench --help` lists the options and scenarios. */
import { existsSync } from "node:fs";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { EXIT } from "../src/core/errors.ts";
import { type Baseline, createBaseline, findRegressions, MAX_WRITE_FACTOR } from "./bench/check.ts";
import { findLitestream } from "./bench/litestream.ts";
import {
  CHECK_ROUNDS,
  parseOptions,
  parseSize,
  QUICK_ROUNDS,
  renderHelp,
  ROUNDS,
  UsageError,
} from "./bench/options.ts";
import { saveReport, writeDocument } from "./bench/report.ts";
import type { Measurement, Report } from "./bench/results.ts";
import type { Run, Scenario } from "./bench/run.ts";
import { APPLICATION } from "./bench/scenarios/application.ts";
import { BUSY_SITE } from "./bench/scenarios/busy_site.ts";
import { CATCH_UP } from "./bench/scenarios/catch_up.ts";
import { DEFAULT_CLUSTER } from "./bench/scenarios/cluster.ts";
import { CONNECT } from "./bench/scenarios/connect.ts";
import { DEVICE } from "./bench/scenarios/device.ts";
import { DISTANCE } from "./bench/scenarios/distance.ts";
import { FLEET } from "./bench/scenarios/fleet.ts";
import { RUNTIMES } from "./bench/scenarios/runtimes.ts";
import { SCALING } from "./bench/scenarios/scaling.ts";
import { LARGE } from "./bench/scenarios/large.ts";
import { LATENCY } from "./bench/scenarios/latency.ts";
import { MEMORY } from "./bench/scenarios/memory.ts";
import { OVERLAPPING_READERS } from "./bench/scenarios/readers.ts";
import { PROXY_WRITES } from "./bench/scenarios/proxy.ts";
import { measureWriteFactor, SITE } from "./bench/scenarios/site.ts";
import { SNAPSHOTS } from "./bench/scenarios/snapshots.ts";
import { SUSTAINED } from "./bench/scenarios/sustained.ts";
import { TOGETHER } from "./bench/scenarios/together.ts";
import { WIDTH } from "./bench/scenarios/width.ts";
import { INSERT } from "./bench/scenarios/writes.ts";
import { ensureNatsServer } from "./nats_server.ts";
import {
  createBunSystem,
  createCheckoutSystem,
  createCompiledSystem,
  createDenoSystem,
  createPeerSystem,
  type System,
} from "./bench/systems.ts";
import { describeEnvironment } from "./bench/environment.ts";
import { renderCostTable, renderSpeedTable } from "./bench/tables.ts";

/** The scenarios of docs/reference/benchmarks.md, which are repeated for each release. */
const PUBLISHED_SCENARIOS: readonly Scenario[] = [
  BUSY_SITE,
  DEFAULT_CLUSTER,
  SCALING,
  CONNECT,
  SITE,
  DISTANCE,
  RUNTIMES,
  SNAPSHOTS,
  LARGE,
  WIDTH,
  MEMORY,
  DEVICE,
  FLEET,
];
/** The others serve --check, or measure the controllers in docs/internals/pacing.md and the lease. */
const SCENARIOS: readonly Scenario[] = [
  ...PUBLISHED_SCENARIOS,
  INSERT,
  LATENCY,
  PROXY_WRITES,
  OVERLAPPING_READERS,
  CATCH_UP,
  TOGETHER,
  SUSTAINED,
  APPLICATION,
];

/** The scenarios that --check runs. */
const CHECK_SCENARIOS: readonly string[] = ["insert", "together", "catch-up"];

const log = (line: string) => void process.stderr.write(`${line}\n`);

async function main(): Promise<void> {
  const values = parseOptions();
  if (values.help) return void process.stdout.write(renderHelp(SCENARIOS));
  if (values.document) return await writeDocument();
  const scenarios = selectScenarios(values.scenario ?? []);
  const binary = await ensureNatsServer(process.env.MARMOT_NATS_SERVER, log);
  process.env.MARMOT_NATS_SERVER = binary.path;
  if (values.check) {
    const systems = await selectSystems(values);
    await compareWithStoredBaseline(systems[0]!, values.record);
    if (!values.record) await checkProxiedWrites(systems.at(-1)!);
    return;
  }
  const run: Omit<Run, "rounds"> = {
    systems: await selectSystems(values),
    quick: values.quick,
    large: values.large,
    size: parseSize(values.size),
    litestream: await findLitestream(values.litestream),
    log,
  };
  const out = values.out ?? fileURLToPath(new URL("../dist/bench/", import.meta.url));
  await mkdir(out, { recursive: true });
  for (const scenario of scenarios) {
    log(`${scenario.name}: ${scenario.about}`);
    const environment = await describeEnvironment();
    const rounds = Number(values.rounds ?? scenario.rounds ?? (values.quick ? QUICK_ROUNDS : ROUNDS));
    const results = await scenario.measure({ ...run, rounds });
    const { name, about } = scenario;
    const report: Report = { scenario: name, about, rounds, quick: run.quick, ...environment, results };
    await writeFile(join(out, `${name}.json`), `${JSON.stringify(report, null, 1)}\n`);
    process.stdout.write(`\n${renderSpeedTable(results)}\n${renderCostTable(results)}\n`);
    if (results.some(({ failures }) => failures.length > 0)) process.exitCode = 1;
    if (values.save) await saveReport(report);
  }
  if (values.save) await writeDocument();
}

/** Bun has its own baseline, because its ratios differ from those of Deno. */
function locateBaseline({ name }: System): string {
  const file = /\bBun \d/.test(name) ? "recorded-bun.json" : "recorded.json";
  return fileURLToPath(new URL(`../docs/benchmarks/${file}`, import.meta.url));
}

/** Runs a short benchmark and compares it with the baseline. With `record`, stores it as the new baseline. */
async function compareWithStoredBaseline(system: System, record: boolean): Promise<void> {
  const [systems, path] = [[system], locateBaseline(system)];
  const measure = async (rounds: number) => {
    const results: Measurement[] = [];
    for (const scenario of SCENARIOS.filter(({ name }) => CHECK_SCENARIOS.includes(name))) {
      results.push(...await scenario.measure({ systems, rounds, quick: true, large: false, log }));
    }
    return results;
  };
  if (record) {
    await writeFile(path, `${JSON.stringify(createBaseline(await measure(CHECK_ROUNDS)), null, 2)}\n`);
    return;
  }
  if (!existsSync(path)) {
    throw new UsageError(`Cannot check ${system.name}: ${path} does not exist. Add --record on an idle machine.`);
  }
  const baseline: Baseline = JSON.parse(await readFile(path, "utf8"));
  const results = await measure(1);
  // Only the best round counts, so further rounds matter only if the first one is too slow.
  if (findRegressions(results, baseline).length > 0) results.push(...await measure(CHECK_ROUNDS - 1));
  const regressions = findRegressions(results, baseline);
  for (const line of regressions) log(`performance regression: ${line}`);
  if (regressions.length === 0) log("no regression: every ratio to bare SQLite is at least half of its baseline");
  const failed = results.some(({ failures }) => failures.length > 0);
  process.exitCode = regressions.length === 0 && !failed ? 0 : 1;
}

/** Compares a write on the default cluster with the minimal lease. Repeats a round only if it was too slow. */
async function checkProxiedWrites(system: System): Promise<void> {
  for (let round = 0; round < CHECK_ROUNDS; round++) {
    const factor = await measureWriteFactor(system);
    log(`site: ${system.name}: a write takes ${factor.toFixed(1)} times as long as with the minimal lease`);
    if (factor <= MAX_WRITE_FACTOR) return;
  }
  log(`performance regression: site: the limit is ${MAX_WRITE_FACTOR} times`);
  process.exitCode = 1;
}

interface SystemOptions {
  readonly runtime?: readonly string[];
  readonly program?: readonly string[];
  readonly checkout?: readonly string[];
  readonly peer?: readonly string[];
}

/** Returns the systems to measure. Deno is the default unless --runtime or --program is given. */
async function selectSystems(options: SystemOptions): Promise<System[]> {
  const runtimes = options.runtime ?? (options.program === undefined ? ["deno"] : []);
  const systems: System[] = [];
  for (const runtime of runtimes) {
    if (runtime !== "deno" && runtime !== "bun") throw new UsageError(`Cannot run on ${runtime}: use deno or bun.`);
    systems.push(await (runtime === "deno" ? createDenoSystem() : createBunSystem()));
  }
  systems.push(...(options.program ?? []).map(createCompiledSystem));
  for (const text of options.checkout ?? []) systems.push(await createCheckoutSystem(text));
  for (const text of options.peer ?? []) systems.push(await createPeerSystem(text));
  return systems;
}

/** Selects scenarios by exact name, or by substring if a word is not a name. Without words, selects the published ones. */
function selectScenarios(words: readonly string[]): readonly Scenario[] {
  if (words.length === 0) return PUBLISHED_SCENARIOS;
  const isScenarioName = (word: string) => SCENARIOS.some(({ name }) => name === word);
  const found = SCENARIOS.filter(({ name }) => {
    return words.some((word) => isScenarioName(word) ? name === word : name.includes(word));
  });
  if (found.length > 0) return found;
  const names = SCENARIOS.map(({ name }) => name).join(", ");
  throw new UsageError(`Cannot measure ${words.join(", ")}: no scenario matches. Choose from ${names}.`);
}

try {
  await main();
} catch (error) {
  if (!(error instanceof UsageError)) throw error;
  log(error.message);
  process.exitCode = EXIT.usage;
}
