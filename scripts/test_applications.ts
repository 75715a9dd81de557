/**
 * Runs real applications on two nodes, with concurrent use and an outage, and counts lost writes through their APIs.
 *
 *     deno task test:applications [--save] [NAME...]
 *
 * A name selects one scenario. `--save` records the results in docs/test-results/applications.json
 * and regenerates the table in docs/guides/applications.md. CI does not run this task.
 */
import { readFileSync, writeFileSync } from "node:fs";
import process from "node:process";
import { parseArgs } from "node:util";
import { GITEA_SCENARIOS } from "../tests/harness/real_applications/gitea.ts";
import { HUEY_SCENARIOS } from "../tests/harness/real_applications/huey.ts";
import { OPTUNA_SCENARIOS } from "../tests/harness/real_applications/optuna.ts";
import { REDMINE_SCENARIOS } from "../tests/harness/real_applications/redmine.ts";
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
import { ensureNatsServer } from "./nats_server.ts";

const SCENARIOS = [...GITEA_SCENARIOS, ...REDMINE_SCENARIOS, ...OPTUNA_SCENARIOS, ...HUEY_SCENARIOS];

function log(line: string): void {
  process.stdout.write(`${line}\n`);
}

/** Returns whether the scenario passed. A result that fails is saved too, so that the table cannot hide it. */
async function runAndReport(scenario: Scenario, save: boolean): Promise<boolean> {
  log(`${scenario.name}: running`);
  try {
    const result = await runScenario(scenario, log);
    const { acknowledged, rejected, lost, anomalies } = result;
    const counts = [`${acknowledged} writes acknowledged`, `${rejected} rejected`, `${lost.length} lost`];
    const failures = listFailures(result);
    const verdict = failures.length > 0 ? "FAILED" : scenario.supported ? "passed" : "passed (damage is expected)";
    log(`${scenario.name}: ${verdict}: ${[...counts, ...describeAnomalies(anomalies)].join(", ")}`);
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
  let failed = 0;
  for (const scenario of selected) if (!await runAndReport(scenario, values.save ?? false)) failed++;
  log(`${selected.length - failed} passed, ${failed} failed`);
  return failed === 0 ? 0 : 1;
}

process.exit(await main());
