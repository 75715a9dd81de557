/** Tests the backup after a takeover from three brokers. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { joinNode, SEED_NODE_OPTIONS, waitUntilFormed } from "../harness/autocluster.ts";
import { isolatedClusterTests, waitUntil } from "../harness/cluster.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

test("a survivor that was behind the other brokers continues their backup", async (cluster) => {
  const { a, folder } = cluster;
  const b = await joinNode(cluster, "b");
  const c = await joinNode(cluster, "c");
  await waitUntilFormed(cluster);
  const [store, restored] = [folder.file("store"), folder.file("restored.db")];
  const marmot = (...args: string[]) => runProgram([...marmotCommand(), ...args, "--store", store]);
  const waitForBackup = (expected: string) =>
    waitUntil(`a restore has only the note "${expected}"`, async () => {
      if ((await marmot("restore", "--to", restored, "--force")).code !== 0) return false;
      using db = new DatabaseSync(restored);
      return db.prepare("SELECT group_concat(id) AS ids FROM note").get()!.ids === expected;
    }, { nodes: cluster.nodes });
  await Promise.all([a.stop(), c.stop()]);
  mkdirSync(store);
  await a.start("--store", store);
  await a.app.run("INSERT INTO note VALUES ('lost', '')");
  await waitForBackup("lost");
  await Promise.all([a.kill(), b.kill()]);

  await c.app.run("INSERT INTO note VALUES ('pending', '')");
  const { stdout, stderr } = await marmot("cluster", "take-over", c.path, "--force");
  assert.match(stdout, /the backup goes further/, stderr);
  await c.start("--store", store);
  await waitForBackup("pending");
});
