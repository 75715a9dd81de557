/** Runs one scenario on a new deployment and counts its lost writes. */
import assert from "node:assert/strict";
import type { Findings } from "../../../src/doctor/findings.ts";
import { describeRevision } from "../commit.ts";
import { Deployment, onBothNodes } from "./deployment.ts";
import { Ledger } from "./ledger.ts";
import type { Scenario, ScenarioResult } from "./scenario.ts";

/** @throws Error if a request fails unexpectedly, the nodes differ, or `marmot doctor` omits a warning. */
export async function runScenario(scenario: Scenario, log: (line: string) => void): Promise<ScenarioResult> {
  const commit = describeRevision("src", "tests", "scripts");
  await using deployment = await Deployment.create();
  const ledger = new Ledger();
  const { version, facts, anomalies = {} } = await scenario.run({ deployment, ledger, log });
  await deployment.settle();
  await deployment.marmot("a", "verify");
  const reports = await onBothNodes((node) => deployment.doctor(node));
  for (const report of reports) assertWarnings(scenario, report);
  const errors = reports.flatMap(({ findings }) => findings).filter(({ severity }) => severity === "error");
  const { name, application, setup, supported } = scenario;
  return {
    name,
    application,
    version,
    setup,
    supported,
    commit,
    acknowledged: ledger.acknowledged,
    rejected: ledger.rejected,
    lost: ledger.findLost(facts),
    anomalies,
    doctorErrors: [...new Set(errors.map(({ kind }) => kind))],
  };
}

function assertWarnings({ warnings }: Scenario, { findings }: Findings): void {
  const listTables = (kind: string) => findings.find((found) => found.kind === kind)?.items.map(({ table }) => table);
  assert.equal(listTables("unreplicated_tables"), undefined, `Not replicated: ${listTables("unreplicated_tables")}`);
  for (const [kind, tables] of Object.entries(warnings)) {
    for (const table of tables) {
      assert.ok(listTables(kind)?.includes(table), `marmot doctor does not report ${kind} for the table ${table}.`);
    }
  }
}
