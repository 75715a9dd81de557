/**
 * Runs real applications on three nodes, with concurrent clients and faults, and counts their lost writes.
 *
 *     deno task test:applications [--save] [NAME...]
 *
 * A name selects one scenario. `--save` records the results in docs/test-results/applications.json and regenerates the
 * tables in docs/reference/applications.md, which also describes the method. Set MARMOT_PROGRAM to test an executable
 * instead of the source. CI does not run this task.
 *
 * The task needs Debian 12 with current package lists, Python 3.11 or newer with pip, Node.js 20 or 22 with npm and its
 * headers, a C++ compiler, `make`, `git` and `micromamba`. It installs Gitea from conda-forge, Optuna and huey from PyPI,
 * WordPress and Ghost from npm, and Redmine, MediaWiki, PHP and HAProxy from Debian into ~/.cache/marmot.
 * Versions are pinned in tests/applications/. All servers listen on loopback and contact no other service.
 * The scenarios with `marmot serve` need root, because each of their nodes has a network namespace.
 *
 * tests/harness/real_applications/ has one file for each application's workload, and faults.ts for what they share.
 *
 * A scenario fails if the nodes differ, `marmot doctor` omits an expected warning, or a request fails in a way that
 * neither a fault nor the application explains. A supported setup also fails on any lost write, other damage or
 * `marmot doctor` error. An unsupported setup fails if it causes no damage, which shows that the test can detect damage.
 */
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { parseArgs } from "node:util";
import { GHOST_SCENARIO } from "../tests/harness/real_applications/ghost.ts";
import { GITEA_SCENARIOS } from "../tests/harness/real_applications/gitea.ts";
import { HUEY_SCENARIO, SERVED_HUEY_SCENARIO } from "../tests/harness/real_applications/huey.ts";
import { MEDIAWIKI_SCENARIO } from "../tests/harness/real_applications/mediawiki.ts";
import { OPTUNA_SCENARIOS } from "../tests/harness/real_applications/optuna.ts";
import { RAILS_LAYOUT_SCENARIO } from "../tests/harness/real_applications/rails_layout.ts";
import { REDMINE_SCENARIO } from "../tests/harness/real_applications/redmine.ts";
import {
  APPLICATIONS_PAGE,
  readSavedResults,
  renderCompatibility,
  RESULTS_FILE,
} from "../tests/harness/real_applications/report.ts";
import { runScenario } from "../tests/harness/real_applications/run.ts";
import {
  describeAnomalies,
  listFailures,
  type Scenario,
  type ScenarioResult,
} from "../tests/harness/real_applications/scenario.ts";
import { WORDPRESS_SCENARIO } from "../tests/harness/real_applications/wordpress.ts";
import { ensureNatsServer } from "./nats_server.ts";

const SCENARIOS = [
  ...GITEA_SCENARIOS,
  REDMINE_SCENARIO,
  WORDPRESS_SCENARIO,
  MEDIAWIKI_SCENARIO,
  RAILS_LAYOUT_SCENARIO,
  GHOST_SCENARIO,
  SERVED_HUEY_SCENARIO,
  HUEY_SCENARIO,
  ...OPTUNA_SCENARIOS,
];

function log(line: string): void {
  process.stdout.write(`${line}\n`);
}

/** Returns whether the scenario passed. A result that fails is saved too, so that the table cannot hide it. */
async function runAndReport(scenario: Scenario, save: boolean, logs: string): Promise<boolean> {
  log(`${scenario.name}: running`);
  const started = performance.now();
  const logStep = (line: string) => log(`  ${Math.round((performance.now() - started) / 1_000)} s: ${line}`);
  try {
    const result = await runScenario(scenario, logStep, join(logs, `${scenario.name}.log`));
    const { confirmed, unconfirmed, lost, anomalies, sideEffects } = result;
    const counts = [`${confirmed} writes confirmed`, `${lost.length} lost`];
    const others = describeAnomalies({ ...unconfirmed, ...anomalies, ...sideEffects });
    const failures = listFailures(result);
    const verdict = failures.length > 0 ? "FAILED" : scenario.supported ? "passed" : "passed (damage is expected)";
    log(`${scenario.name}: ${verdict}: ${[...counts, ...others].join(", ")}`);
    for (const failure of failures) log(`  ${failure}`);
    if (save) saveResult(result);
    return failures.length === 0;
  } catch (error) {
    log(`${scenario.name}: FAILED: ${error instanceof Error ? error.stack : error}`);
    return false;
  }
}

function saveResult(result: ScenarioResult): void {
  const known = [result, ...readSavedResults()];
  const results = SCENARIOS.flatMap(({ name }) => known.find((saved) => saved.name === name) ?? []);
  writeFileSync(RESULTS_FILE, `${JSON.stringify(results, null, 2)}\n`);
  writeFileSync(APPLICATIONS_PAGE, renderCompatibility(readFileSync(APPLICATIONS_PAGE, "utf8"), results));
}

async function main(): Promise<number> {
  const { values, positionals } = parseArgs({ options: { save: { type: "boolean" } }, allowPositionals: true });
  const unknown = positionals.find((name) => !SCENARIOS.some((scenario) => scenario.name === name));
  if (unknown !== undefined) {
    log(`Unknown scenario "${unknown}". Use one of: ${SCENARIOS.map(({ name }) => name).join(", ")}.`);
    return 2;
  }
  await ensureNatsServer(process.env.MARMOT_NATS_SERVER, log);
  const selected = SCENARIOS.filter(({ name }) => positionals.length === 0 || positionals.includes(name));
  const logs = mkdtempSync(join(tmpdir(), "marmot-applications-"));
  log(`The nodes' logs go to ${logs}.`);
  let failed = 0;
  for (const scenario of selected) if (!await runAndReport(scenario, values.save ?? false, logs)) failed++;
  log(`${selected.length - failed} passed, ${failed} failed`);
  return failed === 0 ? 0 : 1;
}

process.exit(await main());
