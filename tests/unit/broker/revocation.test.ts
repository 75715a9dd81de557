/** Tests stored revocations and the conditions under which `marmot forget` reports success. */
import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { test } from "node:test";
import {
  type GatewayReport,
  publishReport,
  publishRevocation,
  readAccess,
} from "../../../src/broker/gateway/access_registry.ts";
import { computeRevocationProgress, type RevocationContext } from "../../../src/broker/gateway/revocation_progress.ts";
import { RevocationSync } from "../../../src/broker/gateway/revocation_sync.ts";
import { computeInvitationId, GatewayStore } from "../../../src/broker/gateway/store.ts";
import { readMemberKeys } from "../../../src/broker/server/authorized_keys.ts";
import { parseTopology } from "../../../src/broker/server/cluster_topology.ts";
import { parseArguments } from "../../../src/cli/parse.ts";
import { brokerObstacle } from "../../../src/cli/commands/forget.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { createMemoryRegistry, MemoryKeyValueStore } from "../../harness/doubles/memory_registry.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const createKey = (letter: string) => `U${letter.repeat(55)}`;
const [LOST, KEPT, NEW] = [createKey("L"), createKey("K"), createKey("N")];
const NOW = new Date(0);

function report(name: string, applied: string[], admitted: string[] = []): GatewayReport {
  return { name, isSeed: name === "a", admitted, applied, invitations: [] };
}

function threeBrokers(users: string[]) {
  const members = ["a", "b", "c"].map((name) => ({ key: name, name, addresses: [], authority: "" }));
  return { ...parseTopology(undefined), cluster: { id: "", digest: "", members, users, ready: true } };
}

function progress(reports: GatewayReport[], context: Partial<RevocationContext> = {}) {
  const access = { revoked: [LOST], gateways: Object.fromEntries(reports.map((report) => [report.name, report])) };
  return computeRevocationProgress(LOST, {
    access,
    brokers: threeBrokers([LOST]),
    running: [],
    isRemovedAtSeed: false,
    ...context,
  });
}

test("revoking a key voids its invitation and keeps other members and invitations", async () => {
  await using folder = await tempFolder();
  const store = new GatewayStore(folder.path);
  const [shared, unused] = [store.createInvitation(5, 1), store.createInvitation(1, 1)];
  for (const key of [LOST, KEPT]) assert.equal(store.admit(shared, key, "", NOW), undefined);
  store.revoke([LOST]);
  assert.deepEqual(store.admit(shared, NEW, "", NOW), { refusal: "the invitation was revoked" });
  assert.equal(store.admit(shared, KEPT, "", NOW), undefined);
  assert.equal(store.admit(unused, LOST, "", NOW)?.code, "key-revoked");
  assert.deepEqual(store.activeInvitations(0).map(({ id }) => id), [computeInvitationId(unused)]);
  // A shrink or takeover imports the cluster's user list, which may still contain the key.
  store.importMembers([[LOST, undefined]], NOW);
  assert.deepEqual(readMemberKeys(folder.path), [KEPT]);
});

test("a gateway does not store an imported key that is a path", async () => {
  await using folder = await tempFolder();
  new GatewayStore(folder.path).importMembers([["../../outside", undefined], [KEPT, undefined]], NOW);
  assert.deepEqual(readMemberKeys(folder.path), [KEPT]);
  assert.deepEqual(readdirSync(folder.path).filter((name) => name.startsWith("outside")), []);
});

test("a gateway's report restores revocations that the registry lost", async () => {
  const store = new MemoryKeyValueStore();
  const registry = {
    change: (...args: Parameters<MemoryKeyValueStore["change"]>) => Promise.resolve(store.change(...args)),
  };
  await publishRevocation(registry, NEW);
  await publishReport(registry, "a", report("a", [LOST]));
  assert.deepEqual((await readAccess(registry)).revoked, [LOST, NEW]);
});

test("a revocation needs the confirmation of every running gateway, and of at least one", () => {
  const [b, c] = [report("b", []), report("c", [], [LOST])];
  assert.deepEqual(progress([report("a", [LOST]), b, c], { running: [b] }), { unconfirmed: ["b"], offline: ["c"] });
  assert.deepEqual(progress([report("a", []), b, c]).unconfirmed, ["a", "b", "c"]);
});

test("a revocation does not wait for a lost gateway whose name another node has taken", () => {
  const reports = [report("a", []), report("b", [LOST]), report("c", [LOST])];
  assert.deepEqual(progress(reports, { running: [{ key: NEW, name: "a" }] }), { unconfirmed: [], offline: ["a"] });
});

test("a gateway of an older version is unconfirmed until the inviter has removed the key", () => {
  const reports = [report("a", [LOST]), report("b", [LOST])];
  assert.deepEqual(progress(reports).unconfirmed, ["c"]);
  assert.deepEqual(progress(reports, { brokers: threeBrokers([]) }).unconfirmed, []);
  const brokers = parseTopology(undefined);
  assert.equal(progress([], { brokers }).unconfirmed.length, 1);
  assert.deepEqual(progress([], { brokers, isRemovedAtSeed: true }).unconfirmed, []);
});

test("forget rejects a node that knows the brokers' shared secret", () => {
  const brokers = { ...threeBrokers([]), servers: { replaced: "marmot-1" } };
  assert.match(brokerObstacle({ key: "b", name: "b" }, brokers, true)!, /cluster shrink/);
  for (const node of [{ key: "replaced", name: "d" }, { name: "a" }]) {
    assert.match(brokerObstacle(node, brokers, false)!, /shared secret/);
    assert.equal(brokerObstacle(node, brokers, true), undefined);
  }
  assert.equal(brokerObstacle({ key: LOST, name: "laptop" }, brokers, false), undefined);
});

test("invite rejects --list or --revoke combined with another option", () => {
  assert.throws(() => parseArguments(["invite", "--list", "--revoke", "1"]), /--list with --revoke/);
  assert.throws(() => parseArguments(["invite", "--revoke", "1", "--uses", "2"]), /--revoke with --uses/);
});

test("a gateway applies a revocation from the registry and reports an invitation from its files", async () => {
  await using folder = await tempFolder();
  const store = new GatewayStore(folder.path);
  const registry = createMemoryRegistry(new MemoryKeyValueStore());
  const readReport = async () => (await readAccess(registry)).gateways[KEPT];
  const invite = () => store.createInvitation(1, Number.MAX_SAFE_INTEGER);
  const stop = new AbortController();
  try {
    invite();
    const sync = new RevocationSync(folder.path, () => Promise.resolve(), createRecordingLog(), stop.signal);
    sync.follow({ registry, key: KEPT, name: "a", isSeed: true });
    await waitUntil("the gateway has synced", () => Promise.resolve(sync.hasSynced));
    await publishRevocation(registry, LOST);
    await waitUntil("the revocation is applied", async () => (await readReport())?.applied.includes(LOST) === true);
    invite();
    await waitUntil("the invitation is reported", async () => (await readReport())?.invitations.length === 2);
  } finally {
    stop.abort();
  }
});
