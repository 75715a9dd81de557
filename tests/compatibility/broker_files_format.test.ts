/** Reads the files that version 0.14 adds to the data directory of a node with a clustered broker. */
import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { chooseCredentialsFile } from "../../src/broker/autocluster/clustered_server.ts";
import { ClusterPlanStore } from "../../src/broker/server/cluster_topology.ts";
import { loadOrCreatePublicKey } from "../../src/broker/server/files.ts";
import { readBrokerWait } from "../../src/state/broker_wait.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

const { brokerWait, first, broker } = JSON.parse(
  readFileSync(new URL("formats/broker_files.json", import.meta.url), "utf8"),
);

test("reads why a new node is not ready", async () => {
  await using folder = await tempFolder();
  writeFileSync(folder.file("broker-wait"), brokerWait);
  assert.equal(readBrokerWait(folder.path), brokerWait);
});

test("a broker has a separate key only if its credentials are a copy of the first node's", async () => {
  await using folder = await tempFolder();
  mkdirSync(folder.file("cluster"));
  writeFileSync(folder.file("cluster", "credentials"), `${first.seed}\n`);
  writeFileSync(folder.file("cluster", "broker-credentials"), `${broker.seed}\n`);
  const readKey = async (nodeKey: string) =>
    await loadOrCreatePublicKey(await chooseCredentialsFile(new ClusterPlanStore(folder.path), nodeKey));
  assert.equal(await readKey(first.key), broker.key);
  assert.equal(await readKey("another node's key"), first.key);
});
