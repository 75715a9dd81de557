/** Runs Optuna trials on both nodes, after a schema upgrade that rebuilds a table. */
import assert from "node:assert/strict";
import { waitUntil } from "../cluster.ts";
import { type NodeName, onBothNodes } from "./deployment.ts";
import type { Fact } from "./ledger.ts";
import { startDriver } from "./python_driver.ts";
import { type Observation, repeat, type Scenario, type ScenarioContext } from "./scenario.ts";

const TRIALS_PER_PHASE = 10;
const COMMON = { application: "Optuna", warnings: { duplicate_numbers: ["trials"] } } as const;

export const OPTUNA_SCENARIOS: readonly Scenario[] = [
  {
    ...COMMON,
    name: "optuna",
    setup: "One study per node",
    supported: true,
    run: (context) => runTrials(context, { a: "study-a", b: "study-b" }),
  },
  {
    ...COMMON,
    name: "optuna-shared-study",
    setup: "Both nodes add trials to one study",
    supported: false,
    run: (context) => runTrials(context, { a: "shared", b: "shared" }),
  },
];

async function runTrials(context: ScenarioContext, studies: Record<NodeName, string>): Promise<Observation> {
  const { deployment, ledger } = context;
  const a = await startDriver("optuna", "a", context);
  const version = await a<string>("create_old_database");
  await deployment.start();
  const drivers = { a, b: await startDriver("optuna", "b", context) };

  // The rebuild drops AUTOINCREMENT, and Marmot must add it again.
  await onBothNodes(async (node) => {
    await drivers[node]("upgrade");
    await waitUntil(`IDs cannot collide on node ${node}`, async () => (await deployment.doctor(node)).errors === 0);
  });
  for (const study of new Set(Object.values(studies))) await a("create_study", { study });
  await deployment.settle();

  let count = 0;
  const runPhase = () =>
    onBothNodes((node) =>
      repeat(TRIALS_PER_PHASE, async () => {
        ledger.acknowledge(
          await drivers[node]<Fact>("run_trial", { study: studies[node], label: `${node}${++count}` }),
        );
      })
    );
  await runPhase();
  await deployment.outage("b", runPhase);
  await runPhase();
  await deployment.settle();

  // Even a shared study must keep every row. It only hides the trials whose numbers are duplicates.
  assert.deepEqual(ledger.findLost(await onBothNodes((node) => drivers[node]<Fact[]>("list_stored_trials"))), []);
  return { version, facts: await onBothNodes((node) => drivers[node]<Fact[]>("list_trials")) };
}
