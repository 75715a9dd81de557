/** Tests the conflicts between the changes that a restored broker has lost and those that followed the restore. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { listConflicts } from "../../../../src/node/admin/conflicts.ts";
import { stageCluster } from "../../../harness/simulation/sidecar/staged_cluster.ts";

const SCHEMA = `CREATE TABLE item(name TEXT PRIMARY KEY, code TEXT UNIQUE, title);
  INSERT INTO item VALUES ('old', 'a', '');
  CREATE TABLE schema_migrations(version TEXT PRIMARY KEY); INSERT INTO schema_migrations VALUES ('1')`;

test("logs the lost values that newer writes have replaced or displaced", async () => {
  await using cluster = await stageCluster(SCHEMA);
  const { nodes: [server, device, other], nodes: [{ world }], settle } = cluster;
  world.stream.clock = () => Math.trunc(world.time.now);
  await other.stop();
  await server.stop();
  const restore = world.broker.backUp();
  device.app.exec("UPDATE item SET title = 'replaced'; INSERT INTO item VALUES ('lost', 'b', 'displaced')");
  await settle();
  await device.stop();

  restore();
  server.start();
  await settle();
  server.app.exec("UPDATE item SET title = 'newer'; INSERT INTO item VALUES ('new', 'b', 'newer')");
  await settle();
  device.start();
  await settle();

  assert.deepEqual(device.column("SELECT title FROM item"), ["newer", "newer"]);
  const losers = (await listConflicts(server.path, { table: "item" })).map(({ loser }) => loser.row?.title);
  assert.deepEqual(losers.sort(), ["displaced", "replaced"]);
});
