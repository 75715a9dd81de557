/** Two of three brokers are gone for good: the third node goes on with the cluster. */
import assert from "node:assert/strict";
import { renameSync, rmSync } from "node:fs";
import { EXIT } from "../../src/core/errors.ts";
import { isolatedClusterTests, waitForLog, waitUntil } from "../harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS, startWriting } from "../harness/autocluster.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const GROWN_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

test("a node takes over a cluster of which the other two brokers are lost, and it grows again", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  const c = await joinNode(cluster, "c");
  await a.marmot!.waitFor("Three nodes are a cluster now", { timeoutMs: GROWN_MS });
  const d = await joinNode(cluster, "d", c);
  const takeOver = async (...words: string[]) =>
    await runProgram([...marmotCommand(), "cluster", "take-over", c.path, ...words]);
  const refused = async (reason: RegExp, exitCode: number = EXIT.refused) => {
    const { code, stderr } = await takeOver();
    assert.match(stderr, reason);
    assert.equal(code, exitCode);
  };
  await refused(/a\.db and .*b\/my\.db can be reached/);
  const writers = [startWriting(c), startWriting(d)];
  await waitUntil(
    "c has rows of d",
    async () => Number(await c.app.value("SELECT count(*) FROM note WHERE id > 'd'")) > 9,
  );
  await Promise.all([a.kill(), b.kill()]);
  const away = (path: string) => `${path}.away`;
  for (const { folder } of [a, b]) renameSync(folder, away(folder));

  await refused(/Marmot runs on/, EXIT.conflict);
  await c.stop();
  await refused(/what only .*a\.db and .*b\/my\.db had stored is lost/);
  const { code, stderr, stdout } = await takeOver("--force");
  assert.equal(code, 0, stderr);
  assert.match(stdout, /goes on alone/);
  await c.start();
  const alive = [c, d];
  const before = await Promise.all(writers.map((writer) => writer.stop()));
  await cluster.converged({ nodes: alive });
  const count = before.reduce((sum, rows) => sum + rows, 0);
  assert.equal(await c.app.value("SELECT count(*) FROM note"), count);

  const e = await joinNode(cluster, "e", c);
  await waitForLog(c, /Three nodes are a cluster now/);
  await e.app.run("INSERT INTO note VALUES ('e', 'new')");
  await cluster.converged({ nodes: [c, d, e] });
  assert.equal(await d.app.value("SELECT count(*) FROM note"), count + 1);

  // they were not lost after all
  for (const { folder } of [a, b]) {
    // their brokers may have written something when they ended
    rmSync(folder, { recursive: true, force: true });
    renameSync(away(folder), folder);
  }
  await b.app.run("INSERT INTO note VALUES ('b', 'written after all')");
  await b.start();
  await cluster.converged({ nodes: [b, c, d, e] });
  const old = await runProgram([...marmotCommand(), "--db-path", a.path, ...a.args]);
  assert.equal(old.code, EXIT.refused, old.stderr);
  assert.match(old.stderr, /is from before .*c\/my\.db took over its cluster/);
});
