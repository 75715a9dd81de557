/** Tests a five-broker cluster, which tolerates the loss of two machines. */
import assert from "node:assert/strict";
import { isolatedClusterTests, waitUntil } from "../harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS, startWriting } from "../harness/autocluster.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const GROW_TIMEOUT_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

test("grows to five brokers during writes, survives the loss of two, and returns to three", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  const marmot = async (...args: string[]) => {
    const { code, stdout, stderr } = await runProgram([...marmotCommand(), ...args, b.path]);
    assert.equal(code, 0, stderr);
    return stdout;
  };
  const hasCompleteBrokers = (count: number) => async () => {
    // The command can fail during a leader election, so its exit code is ignored.
    const { stdout } = await runProgram([...marmotCommand(), "nodes", b.path]);
    const lines = stdout.match(/^marmot-\S+ +\w{8} .*$/gm) ?? [];
    return lines.length === count && lines.every((line) => line.endsWith("complete"));
  };
  const c = await joinNode(cluster, "c");
  await a.marmot!.waitFor("broker cluster formed", { timeoutMs: GROW_TIMEOUT_MS });
  const d = await joinNode(cluster, "d");
  const e = await joinNode(cluster, "e", b);
  const writers = cluster.nodes.map((node) => startWriting(node));
  assert.match(await marmot("cluster", "grow", "--brokers", "5"), /tolerates the loss of any two/);
  await waitUntil("five brokers have complete replicas", hasCompleteBrokers(5), { timeoutMs: GROW_TIMEOUT_MS });
  await Promise.all([a.kill(), d.kill()]);
  await b.app.run("INSERT INTO note VALUES ('without', 'two machines')");
  const hasRow = async () => await e.app.value("SELECT count(*) FROM note WHERE id = 'without'") === 1;
  await waitUntil("the remaining nodes keep replicating", hasRow, { nodes: [b, c, e] });
  await Promise.all([a.start(), d.start()]);
  await waitUntil("all five brokers have caught up", hasCompleteBrokers(5), { timeoutMs: GROW_TIMEOUT_MS });

  await marmot("cluster", "grow", "--brokers", "3");
  await waitUntil("three brokers have complete replicas", hasCompleteBrokers(3), { timeoutMs: GROW_TIMEOUT_MS });
  const counts = await Promise.all(writers.map((writer) => writer.stop()));
  await cluster.converged();
  assert.equal(await c.app.value("SELECT count(*) FROM note"), counts.reduce((sum, count) => sum + count, 1));
});
