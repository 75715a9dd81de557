/** Tests the answers to the operator's two questions: whether a machine can be lost, and whether the backup is current. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { test } from "node:test";
import { FilesystemStore } from "../../../src/snapshot/filesystem_store.ts";
import { findNodeByName } from "../../../src/cli/commands/connect.ts";
import { judgeRedundancy, monitorRedundancy } from "../../../src/cluster/broker_redundancy.ts";
import { removeFromDirectory } from "../../../src/cluster/node_directory.ts";
import { NODES_KEY } from "../../../src/cluster/status_poll.ts";
import type { StreamReplica } from "../../../src/core/change_stream_interface.ts";
import type { Problem } from "../../../src/core/problems.ts";
import { addFindings, DEFAULT_SETTINGS } from "../../../src/doctor/examine.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { type BackupState, findBackupStop, judgeBackup } from "../../../src/state/backup_file.ts";
import { formatStatus, readStatus } from "../../../src/state/status.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { memoryCluster, type MemoryMember } from "../../harness/in_process/memory_cluster.ts";
import { MemoryStream } from "../../harness/doubles/memory_stream.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";

const SCHEMA = "CREATE TABLE note(id TEXT PRIMARY KEY)";
const minutesAgo = (minutes: number) => new Date(Date.now() - minutes * 60_000).toISOString();

function listReplicas(...states: StreamReplica["state"][]): StreamReplica[] {
  return states.map((state, index) => ({ server: `s${index}`, state, isLeader: index === 0 }));
}

function waitForStatus({ path }: MemoryMember, pattern: RegExp): Promise<void> {
  return waitUntil(`the status matches ${pattern}`, async () => pattern.test(formatStatus(await readStatus(path))));
}

async function listFindings({ path }: MemoryMember): Promise<string[]> {
  const { findings } = addFindings(await readStatus(path), DEFAULT_SETTINGS).doctor!;
  return findings.map(({ severity, kind }) => `${severity} ${kind}`);
}

test("a machine can be lost only if the others keep a quorum of complete brokers and a node", () => {
  const on = (...hosts: string[]) => hosts.map((host, i) => ({ name: `${host}:/${i}.db`, server: `s${i}`, call: "" }));
  const three = listReplicas("current", "current", "current");
  const external = (...hosts: string[]) => on(...hosts).map((node) => ({ ...node, server: undefined }));
  const stopped = on("a", "b", "c").map((node, index) => index === 2 ? { ...node, call: null } : node);
  const cases: [StreamReplica[], Parameters<typeof judgeRedundancy>[1], boolean, RegExp][] = [
    [three, on("a", "b", "c"), true, /^3 nodes: any one machine can be lost/],
    [three, external("a", "b"), true, /^2 nodes: any one machine/],
    [listReplicas("current", "current", "current", "current", "away"), on(..."abcde"), true, /4 of 5 brokers/],
    [listReplicas("current"), on("a", "b", "c"), false, /^3 nodes: .* a:\/0\.db, which runs the only broker/],
    [listReplicas("current"), external("a", "b"), false, /the only NATS server/],
    [listReplicas("current", "current", "away"), on("a", "b", "c"), false, /only 2 of 3/],
    [listReplicas("current", "behind", "current"), on("a", "b", "c"), false, /only 2 of 3/],
    [three, stopped, false, /only 2 of 3/],
    [three, on("a", "b", "b"), false, /if the machine b is lost/],
    [three, external("a", "a"), false, /if the machine a is lost/],
  ];
  for (const [replicas, nodes, canLoseMachine, description] of cases) {
    const result = judgeRedundancy(replicas, nodes);
    assert.match(result.description, description);
    assert.equal(result.canLoseMachine, canLoseMachine, result.description);
  }
});

test("one broker is a fact, and becomes a warning while the nodes fail to form a cluster", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = [cluster.add(SCHEMA), cluster.add(SCHEMA)];
  const node = await a.start();
  await b.start();
  const topology: { obstacle?: string } = {};
  const replicas = () => Promise.resolve(listReplicas("current"));
  const broker = {
    registry: cluster.registry,
    streams: [Object.assign(new MemoryStream("changes-1"), { replicas })],
    readClusterObstacle: () => Promise.resolve(topology.obstacle),
  };
  const [runtime, stop] = [systemRuntime(createRecordingLog()), new AbortController()];
  const monitoring = monitorRedundancy(broker, node, { runtime, signal: stop.signal });
  await using _stop = { [Symbol.asyncDispose]: () => (stop.abort(), monitoring) };
  await waitForStatus(a, /^cluster +2 nodes: replication stops if .*\nbackup +no continuous backup$/m);
  assert.deepEqual(await listFindings(a), ["warning no_backup"]);
  topology.obstacle = "a cannot reach the gateway of c";
  await NODES_KEY.update(cluster.registry, (nodes) => nodes.toReversed());
  await waitForStatus(a, /^problem +broker: no broker cluster has formed: a cannot reach the gateway of c /m);
  assert.deepEqual(await listFindings(a), ["warning single_broker", "warning no_backup"]);
});

test("the other nodes report that the only node with a store has stopped, has lost it or is forgotten", async () => {
  await using cluster = await memoryCluster();
  const [a, b] = [cluster.add(SCHEMA), cluster.add(SCHEMA)];
  mkdirSync(`${b.path}.store`);
  const snapshots = { store: new FilesystemStore(`${b.path}.store`), everyMs: 3_600_000, keep: 3 };
  const current = /^backup +can restore up to \S+Z$/m;
  await a.start();
  const { id } = await b.start({ snapshots });
  await waitForStatus(a, current);
  assert.deepEqual(await listFindings(a), []);
  await b.stop();
  await waitForStatus(a, /not current, because every node with --store is stopped$/m);
  assert.deepEqual(await listFindings(a), [], "a restart is no error");
  await b.start();
  await waitForStatus(a, /no node has --store any more$/m);
  await b.stop();
  await b.start({ snapshots });
  await waitForStatus(a, current);
  await b.stop();
  await removeFromDirectory(cluster.registry, [id]);
  await waitForStatus(a, /no node has --store any more$/m);
  assert.deepEqual(await listFindings(a), ["error backup_stale"]);
});

test("a backup that has stopped becomes an error once a failover or a reboot would have ended", () => {
  const check = (changes: Partial<BackupState>, outageMinutes?: number) => {
    const [time, since] = [minutesAgo(1), minutesAgo(outageMinutes ?? 0)];
    const healthy = { everyMs: 3_600_000, snapshot: { time, store: "s" }, restorableUntil: time, advancedAt: time };
    const state = { hasStore: false, ...healthy, ...changes };
    const outage: Problem = { subject: "broker", name: null, reason: "lost", since, times: 1, stands: true };
    const problems = outageMinutes === undefined ? [] : [outage];
    const backupStop = findBackupStop(state, problems);
    return [backupStop?.cause ?? "current", judgeBackup(state, problems)?.code ?? []].flat().join();
  };
  assert.equal(check({}), "current");
  assert.equal(check({ restorableUntil: minutesAgo(600) }), "current", "the archiver's clock may be slow");
  assert.equal(check({ advancedAt: minutesAgo(5) }), "silent");
  assert.equal(check({ advancedAt: minutesAgo(20) }), "silent,backup_stale");
  assert.equal(check({ writers: "stopped", advancedAt: minutesAgo(20) }), "stopped,backup_stale");
  assert.equal(check({ writers: "none", restorableUntil: minutesAgo(8 * 24 * 60) }), "no_store,no_backup");
  assert.equal(check({ hasStore: true }, 0), "broker");
  assert.equal(check({ hasStore: true }, 2), "broker,backup_failing");
  assert.equal(check({ advancedAt: minutesAgo(60) }, 60), "broker", "the others may still be backing up");
  assert.equal(check({ snapshot: undefined, restorableUntil: undefined, writers: "none" }, 2), "current");
});

test("a command finds a node by each name that the dashboard can show, unless it is ambiguous", () => {
  const nodes = [{ id: "a1", name: "b:/srv/app.db" }, { id: "d2", name: "c:/x/app.db" }, {
    id: "e3",
    name: "c:/y/app.db",
  }, { id: "f4", name: "d:/app.db" }];
  const find = (name: string) => findNodeByName(name, nodes, "forget it").id;
  assert.deepEqual(["b", "c:y", "c:/x/app.db", "e"].map(find), ["a1", "e3", "d2", "e3"]);
  for (const name of ["c", "c:app.db", "d"]) {
    assert.throws(() => find(name), /more than one node matches.* ID \(\w+, \w+/);
  }
  assert.throws(() => find("z"), /no such node/);
});
