/** Measures how long a node takes to stop, and to resume replication after an interruption. */
import { type Cluster, startCluster } from "../cluster.ts";
import { Measurement } from "../results.ts";
import { measureSystems, type Scenario } from "../run.ts";

const POLL_INTERVAL_S = 0.002;
const TIMEOUT_S = 120;
const LOG_TABLE = "__marmot__mark_change_log";

/** Each variant prepares an interruption and returns the operation to time. */
const VARIANTS: Readonly<Record<string, (cluster: Cluster) => Promise<() => Promise<unknown>>>> = {
  "node stops": (cluster) => Promise.resolve(() => cluster.node(1).stop()),
  "broker restarts": async (cluster) => {
    await cluster.broker.server.kill();
    await cluster.broker.server.restart();
    return () => replicateRow(cluster);
  },
  "schema tool drops a change log": async (cluster) => {
    const { app, reader } = cluster.node(0);
    await app.script(`DROP TABLE ${LOG_TABLE}`);
    return async () => {
      const isRestored = `SELECT count(*) FROM sqlite_schema WHERE name = '${LOG_TABLE}'`;
      if (await reader.waitForRow(isRestored, [1], POLL_INTERVAL_S, TIMEOUT_S) === null) {
        throw new Error("The node did not recreate its change log");
      }
      // A read makes the application's connection reload the schema.
      await app.rows("SELECT count(*) FROM mark");
      await replicateRow(cluster);
    };
  },
};

export const RECOVERY: Scenario = {
  name: "recovery",
  about: "The time until a node has exited, or until a new row replicates after an interruption.",
  measure: async (run) => {
    const results: Measurement[] = [];
    for (const [variant, interrupt] of Object.entries(VARIANTS)) {
      const create = ({ name }: { readonly name: string }) => new Measurement("recovery", name, variant, 0);
      results.push(
        ...await measureSystems(run, create, async (result, system) => {
          const launchedAt = performance.now();
          await using cluster = await startCluster({ system });
          const startupMs = performance.now() - launchedAt;
          const operation = await interrupt(cluster);
          const startedAt = performance.now();
          await operation();
          const duration = performance.now() - startedAt;
          result.add({ duration, durationFactor: duration / startupMs });
          return `${duration.toFixed(0)} ms`;
        }),
      );
    }
    return results;
  },
};

async function replicateRow(cluster: Cluster): Promise<void> {
  await cluster.node(0).app.script("INSERT INTO mark VALUES (1, 1)");
  if (await cluster.node(1).reader.waitForRow("SELECT count(*) FROM mark", [1], POLL_INTERVAL_S, TIMEOUT_S) === null) {
    throw new Error("The row did not replicate");
  }
}
