/** Five nodes run a broker each, if that is wanted: two machines may be lost then. */
import assert from "node:assert/strict";
import { isolatedClusterTests, waitUntil } from "../harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS, startWriting } from "../harness/autocluster.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const GROWN_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

test("three brokers become five while all write, two of them are lost at once, and three do again", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  const marmot = async (...words: string[]) => {
    const { code, stdout, stderr } = await runProgram([...marmotCommand(), ...words, b.path]);
    assert.equal(code, 0, stderr);
    return stdout;
  };
  const haveAll = (count: number) => async () => {
    // while the brokers elect a leader, nobody answers
    const { stdout } = await runProgram([...marmotCommand(), "nodes", b.path]);
    const lines = stdout.match(/^marmot-\S+ +\w{8} .*$/gm) ?? [];
    return lines.length === count && lines.every((line) => line.endsWith("complete"));
  };
  const c = await joinNode(cluster, "c");
  await a.marmot!.waitFor("Three nodes are a cluster now", { timeoutMs: GROWN_MS });
  const d = await joinNode(cluster, "d");
  const e = await joinNode(cluster, "e", b);
  const writers = cluster.nodes.map(startWriting);
  assert.match(await marmot("cluster", "grow", "--brokers", "5"), /any two of them may be lost/);
  await waitUntil("five brokers have everything", haveAll(5), { timeoutMs: GROWN_MS });
  await Promise.all([a.kill(), d.kill()]);
  await b.app.run("INSERT INTO note VALUES ('without', 'two machines')");
  const hasRow = async () => await e.app.value("SELECT count(*) FROM note WHERE id = 'without'") === 1;
  await waitUntil("the others go on", hasRow, { nodes: [b, c, e] });
  await Promise.all([a.start(), d.start()]);
  await waitUntil("all are back", haveAll(5), { timeoutMs: GROWN_MS });

  await marmot("cluster", "grow", "--brokers", "3");
  await waitUntil("three brokers have everything", haveAll(3), { timeoutMs: GROWN_MS });
  const counts = await Promise.all(writers.map((writer) => writer.stop()));
  await cluster.converged();
  assert.equal(await c.app.value("SELECT count(*) FROM note"), counts.reduce((sum, count) => sum + count, 1));
});
