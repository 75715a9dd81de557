/** The current source reads the backups, data directories, registry and messages that a release wrote. */
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { AddressBook } from "../../src/broker/gateway/address_book.ts";
import { ClusterPlanStore, parseTopology } from "../../src/broker/server/cluster_topology.ts";
import { readBackupFile } from "../../src/state/backup_file.ts";
import { decodeFrame } from "../../src/wire/frame_codec.ts";
import { decodePayload, isRepairRange, isRepairRequest, isRepairResponse } from "../../src/wire/gap_repair_codec.ts";
import { decodeMessage } from "../../src/wire/message_codec.ts";
import { decodeVerifyMessage } from "../../src/wire/verify_codec.ts";
import {
  type ExpectedBackup,
  extractFixture,
  readFixture,
  RELEASES,
  SELECT_NOTES,
  storeFlags,
} from "../harness/compatibility/fixtures.ts";
import { redirectInvitation } from "../harness/compatibility/join_protocol.ts";
import { moveGateway, queryDatabase, VersionedNode } from "../harness/compatibility/node.ts";
import type { SamplesByFormat } from "../harness/compatibility/samples.ts";
import { RETENTION_FLAGS } from "../harness/compatibility/scenarios.ts";
import { runProgram } from "../harness/runner/process.ts";
import { createRecordingLog } from "../harness/doubles/recording_log.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import { tempFolder } from "../harness/runner/tmp.ts";

/** The fixtures of version 0.2.0, which predate column merge and several files. */
const VERSION_0_2 = "7f7c8f1";

/** Like `deepEqual`, but objects in `actual` may have additional fields. */
function assertContains(actual: unknown, expected: unknown, path = "$"): void {
  if (typeof expected !== "object" || expected === null) return assert.equal(actual, expected, path);
  assert.ok(typeof actual === "object" && actual !== null, path);
  for (const key of Object.getOwnPropertyNames(expected)) {
    assertContains(Reflect.get(actual, key), Reflect.get(expected, key), `${path}.${key}`);
  }
}

/** Checks that a restored file has exactly the settings in which its release's cluster differs from a new one. */
function assertRestoredSettings(path: string, release: string): void {
  const isBefore = (other: string) => release === VERSION_0_2 || RELEASES.indexOf(release) < RELEASES.indexOf(other);
  if (!isBefore("0.14.0")) {
    return assert.deepEqual(queryDatabase(path, "SELECT name FROM sqlite_schema WHERE name GLOB '__marmot__*'"), []);
  }
  const [restored] = queryDatabase(path, "SELECT settings FROM __marmot__restored_settings");
  assert.deepEqual(JSON.parse(String(restored!.settings)), {
    merge: { mode: release === VERSION_0_2 ? "row" : "column", tables: [] },
    keyless: release !== VERSION_0_2,
    schema: isBefore("0.9.0") ? "local" : "auto",
  });
  const others = "SELECT name FROM sqlite_schema WHERE name GLOB '__marmot__*' AND name NOT GLOB '*_restored_settings'";
  if (!isBefore("0.8.0")) return assert.deepEqual(queryDatabase(path, others), []);
  assert.deepEqual(queryDatabase(path, others), [{ name: "__marmot__autoincrement" }]);
  const policy = "SELECT policy ->> 'all' AS automatic FROM __marmot__autoincrement";
  assert.deepEqual(queryDatabase(path, policy), [{ automatic: 0 }]);
}

/** The newest fixtures are those of the current version, and most users upgrade from the one before it. */
const ALWAYS_STARTED = [VERSION_0_2, ...RELEASES.filter((name) => name !== VERSION_0_2).slice(-2)];

for (const release of RELEASES) {
  const testProcesses = ALWAYS_STARTED.includes(release) ? test : soakOnly(test);
  for (const kind of ["plain", "encrypted"]) {
    // Deriving the key takes seconds for each command, and its format is the same in all releases.
    const testStore = kind === "plain" || release === VERSION_0_2 ? testProcesses : soakOnly(test);
    testStore(`restores the snapshot and the change archive from the ${kind} store of ${release}`, async () => {
      await using folder = await tempFolder();
      await extractFixture(release, `backup_${kind}`, folder.path);
      const { snapshots, snapshotRows, latestRows } = readFixture<ExpectedBackup>(release, `backup_${kind}`);
      const marmot = async (...args: string[]) => {
        const result = await runProgram([...marmotCommand(), ...args, ...storeFlags(folder.path, kind)]);
        assert.equal(result.code, 0, result.stderr);
        return result.stdout;
      };
      assertContains(JSON.parse(await marmot("snapshots", "--json")), { snapshots, unreadable: [] });
      await marmot("restore", "--to", folder.file("snapshot.db"), "--snapshot", snapshots[0]!.id);
      assert.deepEqual(queryDatabase(folder.file("snapshot.db"), SELECT_NOTES), snapshotRows);
      await marmot("restore", "--to", folder.file("latest.db"));
      assert.deepEqual(queryDatabase(folder.file("latest.db"), SELECT_NOTES), latestRows);
      assertRestoredSettings(folder.file("latest.db"), release);
    });
  }

  testProcesses(`resumes a cluster of ${release} and accepts its invitation`, async () => {
    await using folder = await tempFolder();
    await extractFixture(release, "nodes", folder.path);
    await using a = await VersionedNode.createSeed(marmotCommand(), folder.file("a.db"), ...RETENTION_FLAGS);
    await using b = await VersionedNode.create(marmotCommand(), folder.file("b.db"), "--broker", "never");
    await using c = await VersionedNode.create(marmotCommand(), folder.file("c.db"), "--broker", "never");
    moveGateway(a, b);
    // Node b has one change that it has not published yet.
    const notes = b.query(SELECT_NOTES);
    const samples = readFixture<SamplesByFormat>(release, "replication");
    assertContains(await b.json(["conflicts"]), samples["cli/conflicts"]!.at(-1));
    assertContains(await b.json(["status"]), { verified: b.readJson<{ last: object }>("verify.json")!.last });

    await a.start();
    await b.start();
    await c.start("--join", redirectInvitation(readFileSync(folder.file("invitation"), "utf8"), a.gatewayPort));
    for (const policy of samples["cli/merge"] ?? []) assertContains(await a.json(["merge", "note"]), policy);
    // These rows survive only if the nodes still have separate ID partitions.
    for (const node of [a, b]) node.exec(`INSERT INTO account(address) VALUES ('${node.gatewayPort}@example.org')`);
    b.exec("CREATE TABLE added(id TEXT PRIMARY KEY)");
    for (const node of [a, b, c]) {
      await node.untilRow("SELECT 1 FROM sqlite_schema WHERE name = 'added' AND (SELECT count(*) FROM account) = 3");
      assert.deepEqual(node.query(SELECT_NOTES), notes);
    }
  });

  if (release !== VERSION_0_2) {
    testProcesses(`reads the gateway addresses, backup state and store settings of ${release}`, async () => {
      await using folder = await tempFolder();
      await extractFixture(release, "nodes", folder.path);
      await extractFixture(release, "backup_plain", folder.path);
      await using b = await VersionedNode.create(marmotCommand(), folder.file("b.db"));
      const gateways = new AddressBook(b.directory, createRecordingLog()).read();
      assertContains(gateways, b.readJson("gateways.json") ?? assert.fail("no gateways"));
      assertContains(readBackupFile({ folder: b.directory }), { ...b.readJson<object>("backup.json"), hasStore: true });
      // The store's path in the fixture does not exist here.
      const path = `${b.directory}/settings.json`;
      const { store } = b.readJson<{ store: string }>("settings.json")!;
      writeFileSync(path, readFileSync(path, "utf8").replace(store, folder.file("plain")));
      const { snapshots } = readFixture<ExpectedBackup>(release, "backup_plain");
      assertContains(await b.json(["snapshots"]), { snapshots });
    });
  }

  test(`reads the broker cluster configuration of ${release}`, async () => {
    const samples = readFixture<SamplesByFormat>(release, "cluster");
    for (const entry of samples["registry/brokers"]!) assertContains(parseTopology(JSON.stringify(entry)), entry);
    await using folder = await tempFolder();
    mkdirSync(folder.file("cluster"));
    const expected = ["plan.json", "offers.json", "ports.json"].map((name) => {
      const sample = samples[`file/cluster/${name}`]!.at(-1);
      writeFileSync(folder.file("cluster", name), JSON.stringify(sample));
      return sample;
    });
    const files = new ClusterPlanStore(folder.path);
    assertContains([files.read(), files.candidates, await files.ports()], expected);
  });

  test(`decodes the verify and gap repair messages of ${release}`, () => {
    type Sample = { header: object; base64: string; isBare?: true };
    const samples = readFixture<Record<string, Sample[]>>(release, "replication");
    const check = (format: string, decode: (frame: Uint8Array) => unknown) => {
      for (const { header, base64, isBare } of samples[`message/${format}`]!) {
        const data = new Uint8Array(Buffer.from(base64, "base64"));
        assertContains(decode(isBare ? data : decodeMessage(data).frame), header, format);
      }
    };
    for (const kind of ["sums", "keys", "rows", "answer", "publish", "restored"]) {
      check(`verify-${kind}`, (frame) => decodeVerifyMessage(decodeFrame(frame)[0]!.changes[0]!));
    }
    check("gap-question", (frame) => decodePayload(frame, isRepairRequest).head);
    check("gap-answer", (frame) => decodePayload(frame, isRepairResponse).head);
    check("gap-range", (frame) => decodePayload(frame, isRepairRange).head);
  });
}
