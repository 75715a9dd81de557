/** Tests what a leaving node passes on before it stops. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { RunningNode } from "../../../src/node/node.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { Departure } from "../../../src/site/departure.ts";
import { waitUntil } from "../../harness/cluster.ts";
import { memoryCluster } from "../../harness/memory_cluster.ts";
import { createRecordingLog } from "../../harness/recording_log.ts";

const COLUMNS = "(id TEXT PRIMARY KEY, body)";
const COUNT = "SELECT count(*) FROM note";
const ROWS = 3_000;

test("a node leaves only after another one has the rows of its rebuilt table", async () => {
  await using cluster = await memoryCluster();
  const [staying, leaving] = [cluster.add(`CREATE TABLE note${COLUMNS}`), cluster.add(`CREATE TABLE note${COLUMNS}`)];
  await staying.start();
  const node = await leaving.start() as RunningNode;
  await waitUntil("both nodes are listed", async () => (await node.nodes()).length === 2);
  for (const { app, path } of [staying, leaving]) app.prepare("INSERT INTO note VALUES (?, 0)").run(path);
  await waitUntil(
    "both nodes replicate",
    () => Promise.resolve([staying, leaving].every(({ value }) => value(COUNT) === 2)),
  );
  leaving.app.exec(`BEGIN IMMEDIATE; CREATE TABLE rebuilt${COLUMNS}; INSERT INTO rebuilt SELECT * FROM note;
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${ROWS}) INSERT INTO rebuilt SELECT i, i FROM n;
    DROP TABLE note; ALTER TABLE rebuilt RENAME TO note; COMMIT`);
  const departure = new Departure(() => undefined, systemRuntime(createRecordingLog()));
  await departure.prepare([node], (signal) => node.settled(signal));
  assert.equal(staying.value(COUNT), ROWS + 2);
});
