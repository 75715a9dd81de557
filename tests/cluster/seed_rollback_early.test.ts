/** The machine of the first node is put back to an image from when only one other node had joined. */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { isolatedClusterTests, waitForLog, waitUntil } from "../harness/cluster.ts";
import { joinNode, SEED_NODE_OPTIONS, takeDiskImage } from "../harness/autocluster.ts";

const GROWN_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

test("a first node that knows of one other serves alone: the cluster passes it by until it is a part of it again", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  await waitForLog(b, /This node offers to run a broker/);
  await waitUntil("a has heard of it", () => Promise.resolve(existsSync(`${a.folder}/cluster/offers.json`)), {
    nodes: [a],
  });
  await a.stop();
  const putBack = await takeDiskImage(a);
  await a.start();
  const c = await joinNode(cluster, "c");
  await a.marmot!.waitFor("Three nodes are a cluster now", { timeoutMs: GROWN_MS });
  await b.app.run("INSERT INTO note VALUES ('b', 'of the cluster')");
  await cluster.converged();

  await Promise.all([b.kill(), c.kill()]);
  await a.stop();
  await putBack();
  await a.start();
  await a.app.run("INSERT INTO note VALUES ('a', 'alone')");
  await cluster.settled({ nodes: [a] });
  await Promise.all([b.start(), c.start()]);
  await c.app.run("INSERT INTO note VALUES ('c', 'of the cluster')");
  await cluster.converged({ nodes: [b, c] });
  await waitForLog(a, /is a part of it again/, 1);
  // its own broker had taken the row, which the others never see
  await waitForLog(a, /marmot-changes-1 has lost changes that this node has.*the rows here are kept as they are/);
  assert.equal(await a.app.value("SELECT count(*) FROM note WHERE id = 'a'"), 1);
  await b.app.run("INSERT INTO note VALUES ('b2', 'of the cluster')");
  await cluster.converged({ nodes: [b, c] });
});
