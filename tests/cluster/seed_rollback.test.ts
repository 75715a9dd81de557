/** The machine of the first node is put back to an image from before three brokers became a cluster. */
import assert from "node:assert/strict";
import { isolatedClusterTests, waitForLog, waitUntil } from "../harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS, takeDiskImage } from "../harness/autocluster.ts";

const GROWN_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

test("a first node that has forgotten its cluster, and reaches nobody, captures, and is a part of it again", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  const c = await joinNode(cluster, "c");
  await a.marmot!.waitFor("The brokers of three nodes become a cluster", { timeoutMs: GROWN_MS });
  await a.stop();
  const putBack = await takeDiskImage(a);
  await a.start();
  await a.marmot!.waitFor("Three nodes are a cluster now", { timeoutMs: GROWN_MS });
  const d = await joinNode(cluster, "d");
  await b.app.run("INSERT INTO note VALUES ('b', 'of the cluster')");
  await cluster.converged();

  await Promise.all([b, c, d].map((node) => node.kill()));
  await a.stop();
  await putBack();
  await a.start();
  // the first node's door is the only one that it reaches
  await d.start();
  await waitForLog(
    a,
    /The brokers of \S+b\/my\.db and \S+c\/my\.db and this node were about to become a cluster, and none/,
  );
  await a.app.run("INSERT INTO note VALUES ('a', 'alone')");
  await d.app.run("INSERT INTO note VALUES ('d', 'alone')");
  assert.equal(await a.app.value("SELECT count(*) FROM note"), 1);

  await Promise.all([b.start(), c.start()]);
  await waitForLog(a, /is a part of it again/, 1);
  const count = async () => await d.app.value("SELECT count(*) FROM note");
  await waitUntil("d goes on, too", async () => await count() === 3, { nodes: [a, b, c, d] });
  await cluster.converged();
  assert.equal(await count(), 3);
});
