/** One node becomes three, and its broker a cluster, while all of them write. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { cpSync, readFileSync, renameSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { basename } from "node:path";
import { isolatedClusterTests, waitForLog, waitUntil } from "../harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS, startWriting } from "../harness/autocluster.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const GROWN_MS = 90_000;

const test = isolatedClusterTests({ ...SEED_NODE_OPTIONS, args: ["--replace-after", "5s"] });

// scripts/growth.ts tries other moments
test("with the third node the brokers become a cluster, whoever dies meanwhile, and the first may be lost", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  const writers = [startWriting(a), startWriting(b)];
  const c = await joinNode(cluster, "c");
  writers.push(startWriting(c));
  await a.marmot!.waitFor("The three brokers have found each other", { timeoutMs: GROWN_MS });
  await a.kill();
  // as a backup of the machine would have it, but for the streams
  const backup = `${a.folder}.backup`;
  cpSync(a.folder, backup, { recursive: true, filter: (path) => basename(path) !== "nats" });
  await a.start();
  await a.marmot!.waitFor("The streams have moved to the cluster", { timeoutMs: GROWN_MS });
  await c.stop();
  const nodes = async (node = c) => (await runProgram([...marmotCommand(), "nodes", node.path])).stdout;
  await waitUntil("b knows that it is in a cluster", async () => /^marmot-/m.test(await nodes(b)), { nodes: [a, b] });
  await a.kill();
  const { clients } = JSON.parse(readFileSync(`${c.folder}/cluster/ports.json`, "utf8"));
  const other = createServer().listen(clients.port, clients.host);
  await once(other, "listening");
  await c.start();
  await b.app.run("INSERT INTO note VALUES ('by b', 'without the first node')");
  const hasRow = async () => await c.app.value("SELECT count(*) FROM note WHERE id = 'by b'") === 1;
  await waitUntil("c finds the cluster, and its broker another port", hasRow, { nodes: [b, c] });
  other.close();
  await a.start();
  await a.marmot!.waitFor("Three nodes are a cluster now", { timeoutMs: GROWN_MS });
  const counts = await Promise.all(writers.map((writer) => writer.stop()));
  await cluster.converged();
  const all = counts.reduce((sum, count) => sum + count, 1);
  assert.equal(await c.app.value("SELECT count(*) FROM note"), all);
  const complete = /^marmot-\S+ +\w{8} +runs +\d +\d +complete$/gm;
  await waitUntil("three brokers have everything", async () => (await nodes()).match(complete)?.length === 3);

  const marmot = async (words: string, node = a) => {
    const { code, stderr } = await runProgram([...marmotCommand(), ...words.split(" "), node.path]);
    assert.equal(code, 0, stderr);
  };
  await marmot("cluster shrink", c);
  await waitForLog(a, /The broker of this node is the only one now/);
  await c.app.run("INSERT INTO note VALUES ('one', 'broker')");
  await cluster.converged();
  assert.equal(await a.app.value("SELECT count(*) FROM note"), all + 1);
  await marmot("cluster grow");
  await waitForLog(a, /Three nodes are a cluster now/, 2);

  await a.kill();
  await b.app.run("INSERT INTO note VALUES ('without', 'the first node')");
  await cluster.converged({ nodes: [b, c] });
  const d = await joinNode(cluster, "d", b);
  const place = /Another node's broker takes the place/;
  await waitUntil("the new node has its place", () => Promise.resolve(place.test(b.log + c.log)), { nodes: [b, c, d] });
  await waitUntil("three brokers have everything", async () => (await nodes()).match(complete)?.length === 3);
  await a.start("--replicas", "1", "--update-streams");
  await cluster.converged();
  await waitForLog(a, /--replicas changes nothing/);
  assert.doesNotMatch(a.log, /Stream updated|Registry updated/);
  assert.equal(await a.app.value("SELECT count(*) FROM note"), all + 2);

  await a.stop();
  rmSync(a.folder, { recursive: true });
  renameSync(backup, a.folder);
  await a.start();
  await waitForLog(
    a,
    /was put back to a state from before three brokers became a cluster: its broker is a part of it again/,
  );
  await a.app.run("INSERT INTO note VALUES ('back', 'again')");
  await cluster.converged();
});
