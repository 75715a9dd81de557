/** Reads a device's claim, reused node ID and ignored `user_version`, as version 0.14 wrote them. Never regenerate the fixture. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { findObjection } from "../../src/replication/payload_check.ts";
import { writeMetadata } from "../../src/sqlite/catalog/internal_tables.ts";
import { openDatabase, transaction } from "../../src/sqlite/driver/connection.ts";
import { removeIdentity } from "../../src/sqlite/install/node_identity.ts";
import { readMigrationVersion } from "../../src/sqlite/ddl/ignored_version.ts";
import { encodeMessage } from "../../src/wire/message_codec.ts";
import { DiskCluster } from "../harness/in_process/disk_cluster.ts";

const FIXTURE = JSON.parse(readFileSync(new URL("formats/device_claim.json", import.meta.url), "utf8"));
const { schema, restriction, metadata: [reusedIdKey, nodeId] } = FIXTURE;
const CLAIMED_ID = 1_064;

test("a claim passes the gateway, adds no row, and moves the next ID above the claimed one", async () => {
  await using cluster = await DiskCluster.create(schema);
  const server = await cluster.add();
  const frame = Buffer.from(FIXTURE.claim, "base64");
  const header = { kind: "changes", origin: nodeId, nonce: "0".repeat(16), epoch: 1, base: 0, part: 1 } as const;
  const marker = { ...header, number: 1, last: true, continues: false, frame: new Uint8Array() };
  const claim = { ...marker, number: 2, frame, hasPatches: true } as const;
  assert.equal(findObjection(restriction, claim), undefined);
  for (const message of [marker, claim]) await cluster.stream.publish(encodeMessage(message));
  await cluster.expectRows("SELECT * FROM note", []);
  server.write("INSERT INTO note(body) VALUES ('server')");
  assert.deepEqual(server.read(`SELECT body FROM note WHERE id > ${CLAIMED_ID}`), ["server"]);
});

test("a download starts under the node ID that it is to reuse", async () => {
  await using cluster = await DiskCluster.create(schema);
  const [, device] = [await cluster.add(), await cluster.add()];
  await device.stop();
  {
    using db = openDatabase(device.path);
    transaction(db, "IMMEDIATE", () => removeIdentity(db));
    writeMetadata(db, reusedIdKey, nodeId);
  }
  await device.start({ restriction });
  assert.equal(device.node!.id, nodeId);
});

test("a device keeps ignoring its user_version, unless the cluster has one", async () => {
  await using cluster = await DiskCluster.create(schema);
  await cluster.add();
  const device = await cluster.add({ restriction });
  await device.stop();
  using db = openDatabase(device.path);
  db.exec("PRAGMA user_version = 3");
  assert.equal(readMigrationVersion(db), 3);
  writeMetadata(db, ...FIXTURE.ignoredVersion as [string, string]);
  assert.deepEqual([readMigrationVersion(db), readMigrationVersion(db, 2)], [0, 3]);
});
