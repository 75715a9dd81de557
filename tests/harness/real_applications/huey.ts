/** Enqueues huey jobs on both nodes, and checks that each one runs exactly once and has a result. */
import { existsSync, readFileSync } from "node:fs";
import { ensurePython } from "../../../scripts/applications.ts";
import { waitUntil } from "../cluster.ts";
import { type Program, startProgram } from "../process.ts";
import { type NodeName, NODES, onBothNodes } from "./deployment.ts";
import { applicationFile } from "./install.ts";
import { startDriver } from "./python_driver.ts";
import { type Observation, repeat, type Scenario, type ScenarioContext } from "./scenario.ts";

const JOBS_PER_PHASE = 20;
/** Delayed jobs pass through the table `schedule`. */
const DELAYED_EVERY = 5;
const COMMON = { application: "huey", warnings: { queue_tables: ["task", "schedule"] } } as const;

export const HUEY_SCENARIOS: readonly Scenario[] = [
  {
    ...COMMON,
    name: "huey",
    setup: "Both nodes enqueue; one consumer",
    supported: true,
    run: (context) => runJobs(context, ["a"]),
  },
  {
    ...COMMON,
    name: "huey-two-consumers",
    setup: "A consumer on each node",
    supported: false,
    run: (context) => runJobs(context, NODES),
  },
];

async function runJobs(context: ScenarioContext, consumerNodes: readonly NodeName[]): Promise<Observation> {
  const { deployment, ledger } = context;
  const a = await startDriver("huey", "a", context);
  const version = await a<string>("version");
  await deployment.start();
  const drivers = { a, b: await startDriver("huey", "b", context) };

  const ids: string[] = [];
  let count = 0;
  const enqueue = () =>
    onBothNodes((node) =>
      repeat(JOBS_PER_PHASE, async () => {
        const label = `${node}${++count}`;
        const id = await drivers[node]<string>("enqueue", { label, delay: count % DELAYED_EVERY === 0 ? 1 : 0 });
        ids.push(id);
        ledger.acknowledge(`job ${id} returned ${label}`);
      })
    );
  const drain = (node: NodeName) =>
    waitUntil(`the queue on node ${node} is empty`, async () => await drivers[node]<number>("count_waiting") === 0);

  // The outage begins with a backlog that both nodes have.
  await enqueue();
  const consumers: Program[] = [];
  await deployment.outage("b", async () => {
    for (const node of consumerNodes) consumers.push(await startConsumer(node, context));
    await enqueue();
    for (const node of consumerNodes) await drain(node);
  });
  await enqueue();
  await deployment.settle();
  await onBothNodes(drain);
  await stopConsumers(consumers);
  await deployment.settle();

  const facts = await onBothNodes(async (node) => {
    const results = await drivers[node]<(string | null)[]>("read_results", { ids });
    return results.map((label, index) => `job ${ids[index]} returned ${label}`);
  });
  const executions = NODES.map((node) => `${deployment.database(node)}.executions`).filter((file) => existsSync(file))
    .flatMap((file) => readFileSync(file, "utf8").trim().split("\n"));
  const repeated = new Set(executions.filter((label, index) => executions.indexOf(label) !== index));
  return { version, facts, anomalies: { "jobs ran more than once": repeated.size } };
}

async function startConsumer(node: NodeName, { deployment, log }: ScenarioContext): Promise<Program> {
  const { program, env } = await ensurePython("huey", log);
  const command = [program, applicationFile("huey/driver.py"), deployment.database(node)];
  return deployment.own(await startProgram(command, { env }));
}

/** SIGINT lets the workers finish their current jobs. */
async function stopConsumers(consumers: readonly Program[]): Promise<void> {
  for (const consumer of consumers) consumer.signal("SIGINT");
  for (const consumer of consumers) await consumer.exited;
}
