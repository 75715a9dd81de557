/** Tests the lease's home: when it takes and keeps the lease without work, and that its stay costs no write. */
import assert from "node:assert/strict";
import { copyFileSync, existsSync } from "node:fs";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { startNode } from "../../../../src/node/node.ts";
import { type LinkedFiles, SiteLink } from "../../../../src/replication/lease/site_link.ts";
import type { NodeWriteLease } from "../../../../src/replication/lease/write_lease.ts";
import { systemClock, systemRuntime } from "../../../../src/runtime/system_runtime.ts";
import { readMetadata } from "../../../../src/sqlite/catalog/internal_tables.ts";
import { encodeJson } from "../../../../src/wire/bytes.ts";
import { decodeWriteReport, type WriteReport } from "../../../../src/wire/lease_home.ts";
import { decodeMessage } from "../../../../src/wire/message_codec.ts";
import { memoryBroker, MemoryStream } from "../../../harness/doubles/memory_stream.ts";
import { createRecordingLog } from "../../../harness/doubles/recording_log.ts";
import { createMessenger } from "../../../harness/in_process/file_sites.ts";
import { memoryRegistry } from "../../../harness/in_process/schema_pair.ts";
import { waitUntil } from "../../../harness/processes/cluster.ts";
import { tempFolder } from "../../../harness/runner/tmp.ts";

const REQUEST = { use: "request", mayForward: true } as const;
const NEVER = new AbortController().signal;

/** Starts two nodes on a fast clock that stands still while the process is busy. Node a's broker leads the stream. */
async function startRegions(otherServer = "b") {
  await using setup = new AsyncDisposableStack();
  const stack = setup.use(new AsyncDisposableStack());
  const folder = stack.use(await tempFolder());
  const [stream, registry, bus] = [new MemoryStream("changes-1"), memoryRegistry(), createMessenger()];
  const reports: WriteReport[] = [];
  bus.subscribe("writes", (data) => reports.push(decodeWriteReport(data!)!));
  let now = 0;
  stack.adopt(setInterval(() => now += 25, 2), clearInterval);
  const sleep = async (ms: number, signal = NEVER) => {
    const end = now + ms;
    do await systemClock.sleep(1, signal); while (now < end);
  };
  const start = async (name: string, server: string) => {
    const path = folder.file(name);
    const app = stack.adopt(new DatabaseSync(path, { timeout: 10_000 }), (db) => db.close());
    app.exec("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS t(id TEXT PRIMARY KEY)");
    /** While a node is cut off, it does not notice that nothing it sends arrives. */
    const link = { isCut: false, sent: [] as string[], broadcasts: [] as string[] };
    const publish = (data: Uint8Array) => {
      const { frame, lease } = decodeMessage(data);
      link.sent.push([frame.length > 0 && "rows", lease?.kind].filter(Boolean).join("+"));
      return link.isCut ? sleep(5_000).then(() => Promise.reject(new Error("timeout"))) : stream.publish(data);
    };
    const ownStream = new Proxy(stream, { get: (_, key) => key === "publish" ? publish : Reflect.get(stream, key) });
    const broadcast = (subject: string, data: Uint8Array) => {
      link.broadcasts.push(subject);
      return link.isCut || bus.publish(subject, data);
    };
    const messenger = { ...bus, server, localServer: server === name[0] ? server : undefined, publish: broadcast };
    const change: typeof registry.change = (...args) =>
      link.isCut ? Promise.reject(new Error("timeout")) : registry.change!(...args);
    const broker = { ...memoryBroker(stream), streams: [ownStream], registry: { ...registry, change }, messenger };
    const runtime = { ...systemRuntime(createRecordingLog()), clock: { now: () => now, sleep } };
    const node = await startNode({ dbPath: path, runtime, connect: () => Promise.resolve(broker), schema: "local" });
    stack.defer(() => node.stop());
    await waitUntil("the node can publish", () => node.status().shards[0]?.publisher === "ready");
    const lease = node.writeLease;
    const address = name[0]!.repeat(16);
    lease.forwarding.openMailbox(address, { onMessage() {}, onUndelivered() {} }).setAccepting(true);
    const listRows = () => app.prepare("SELECT id FROM t ORDER BY id").all().map(({ id }) => id).join();
    return { node, app, path, lease, link, listRows };
  };
  const [a, b] = [await start("a.db", "a"), await start("b.db", otherServer)];
  for (const { lease } of [a, b]) await (await lease.acquire({ use: "request" })).release();
  const waitUntilFree = () => waitUntil("the lease is free", () => !a.lease.holder && !b.lease.holder);
  await waitUntilFree();
  /** Does what the brokers do when they receive a report of writes. */
  const announceHome = (mayStay = true) => bus.publish("home", encodeJson({ server: "a", mayStay }));
  const waitUntilIdle = async () => {
    await waitUntil("the home is idle", () => a.lease.holder?.isLocal === true && a.lease.session.isIdle);
    await sleep(3_000);
    a.link.sent.length = 0;
  };
  /** Cuts node a off. Returns a function that restarts it from its present files, after `sql` has run on them. */
  const restartCopy = (sql: string) => {
    const copy = folder.file("a2.db");
    for (const suffix of ["", "-wal"]) if (existsSync(a.path + suffix)) copyFileSync(a.path + suffix, copy + suffix);
    a.link.isCut = true;
    return async () => {
      await a.node.stop();
      a.app.exec(`ATTACH '${copy}' AS copy; ${sql}; DETACH copy`);
      return await start("a2.db", "a");
    };
  };
  const cluster = { a, b, reports, sleep, now: () => now, announceHome, waitUntilIdle, waitUntilFree, restartCopy };
  return Object.assign(setup.move(), cluster);
}

async function startIdleHome(otherServer?: string) {
  const cluster = await startRegions(otherServer);
  cluster.announceHome();
  await cluster.waitUntilIdle();
  return cluster;
}

/** Runs work as the holder's proxy does for another node. */
function acquireForwarded({ a, b }: Awaited<ReturnType<typeof startRegions>>) {
  return a.lease.acquire({ use: "request", ticket: b.lease.forwarding.offer!.ticket });
}

test("the home keeps the lease for 30 seconds, and a forwarded write then costs one message", async () => {
  await using cluster = await startRegions();
  const { a, b } = cluster;
  const announcedAt = cluster.now();
  cluster.announceHome();
  await cluster.waitUntilIdle();
  await assert.rejects(b.lease.acquire(REQUEST), { reason: "moved" });
  const hold = await acquireForwarded(cluster);
  a.app.exec("INSERT INTO t VALUES ('forwarded')");
  await hold.release();
  assert.deepEqual(a.link.sent, ["rows"]);
  await cluster.waitUntilFree();
  assert.ok(cluster.now() >= announcedAt + 30_000);
  assert.equal(b.listRows(), "forwarded");
});

test("a node reports only its own visitors' writes", async () => {
  await using cluster = await startIdleHome();
  const { a } = cluster;
  await (await acquireForwarded(cluster)).release();
  await (await a.lease.acquire({ use: "command" })).release();
  assert.ok(!a.link.broadcasts.includes("writes"));
  await (await a.lease.acquire(REQUEST)).release();
  await waitUntil("the write is reported", () => a.link.broadcasts.includes("writes"));
});

test("among five brokers, the home does not keep an idle lease", async () => {
  await using cluster = await startRegions();
  cluster.announceHome(false);
  await cluster.sleep(5_000);
  assert.equal(cluster.a.lease.holder, undefined);
});

test("an idle home that is cut off starts no request of its own, and keeps its writes without the lease", async () => {
  await using cluster = await startIdleHome();
  const { a, b } = cluster;
  a.link.isCut = true;
  const abort = new AbortController();
  const rejected = assert.rejects(a.lease.acquire({ ...REQUEST, signal: abort.signal }), {
    name: "LeaseUnavailableError",
  });
  await cluster.sleep(500);
  abort.abort();
  await rejected;
  a.app.exec("INSERT INTO t VALUES ('job')");
  await waitUntil("the other node has revoked the lease without having work", () => b.lease.holder === undefined);
  a.link.isCut = false;
  await waitUntil("the job's row has arrived", () => b.listRows() === "job");
  assert.equal(a.node.status().lease!.rewinds, 0);
});

test("a node on the idle home's broker requests the lease instead of forwarding", async () => {
  await using cluster = await startIdleHome("a");
  await (await cluster.b.lease.acquire(REQUEST)).release();
  assert.deepEqual(cluster.a.link.sent, ["release"]);
});

test("a home that crashes while idle keeps what its application writes until the restart", async () => {
  await using cluster = await startIdleHome();
  const { b } = cluster;
  await (await acquireForwarded(cluster)).release();
  await cluster.waitUntilIdle();
  const restart = cluster.restartCopy("INSERT INTO copy.t VALUES ('job')");
  await (await b.lease.acquire({ use: "command" })).release();
  const restarted = await restart();
  await waitUntil("the job's row has arrived", () => b.listRows() === "job");
  assert.equal(restarted.node.status().lease!.rewinds, 0);
});

test("the idle record names the present epoch, and one of an earlier epoch prevents no rewind", async () => {
  await using cluster = await startIdleHome();
  const { a, b } = cluster;
  const { db, engine } = a.node["replication"]["parts"];
  const outdated = `${a.node.id} ${engine.publishers[0]!.epoch}`;
  assert.equal(readMetadata(db, "idle holder"), outdated);
  engine.restartPublishers("a test");
  await waitUntil(
    "the record is renewed",
    () => (cluster.announceHome(), readMetadata(db, "idle holder") !== outdated),
  );
  await cluster.waitUntilIdle();
  assert.equal(readMetadata(db, "idle holder"), `${a.node.id} ${engine.publishers[0]!.epoch}`);
  // Version 0.13 would leave the record in place while it runs work.
  const restart = cluster.restartCopy(`INSERT INTO copy.t VALUES ('unconfirmed');
    UPDATE copy.__marmot__node SET value = '${outdated}' WHERE name = 'idle holder'`);
  await waitUntil("the lease is revoked", () => b.lease.holder === undefined);
  const restarted = await restart();
  await waitUntil("the node has rewound", () => restarted.node.status().lease?.rewinds === 1);
});

test("the idle record is synced, and so is its removal before work can write an upload", async () => {
  await using cluster = await startIdleHome();
  const { a } = cluster;
  const { db, durability } = a.node["replication"]["parts"];
  const [syncs, readRecord] = [[] as string[], () => readMetadata(db, "idle holder") ? "idle" : "busy"];
  durability!.makeDurable = () => Promise.resolve(void syncs.push(readRecord()));
  db.walGuard!.syncWal = () => void syncs.push(readRecord());
  a.lease.site.attachFiles({ findFault: () => undefined, wake() {} } as LinkedFiles);
  const hold = await acquireForwarded(cluster);
  assert.deepEqual(syncs, ["busy"]);
  await hold.release();
  await cluster.waitUntilIdle();
  assert.equal(syncs.at(-1), "idle");
});

test("a home that crashes during work after an idle time rewinds that work", async () => {
  await using cluster = await startIdleHome();
  const { b } = cluster;
  const hold = await acquireForwarded(cluster);
  const restart = cluster.restartCopy("INSERT INTO copy.t VALUES ('unconfirmed')");
  const failed = assert.rejects(hold.release(), { name: "OutcomeUnknownError" });
  await (await b.lease.acquire({ use: "command" })).release();
  await failed;
  const restarted = await restart();
  await waitUntil("the node has rewound", () => restarted.node.status().lease?.rewinds === 1);
  assert.deepEqual([restarted.listRows(), b.listRows()], ["", ""]);
});

test("an idle home releases the lease before it publishes a write without the lease", async () => {
  await using cluster = await startIdleHome();
  cluster.a.app.exec("INSERT INTO t VALUES ('job')");
  await waitUntil("the job's row has arrived", () => cluster.b.listRows() === "job");
  assert.deepEqual(cluster.a.link.sent, ["release", "rows"]);
});

test("a node with a job is no home, and attracts no leaders, until the job has ended", async () => {
  await using cluster = await startRegions();
  const { a, b } = cluster;
  a.app.exec("INSERT INTO t VALUES ('job')");
  await waitUntil("the job's row has arrived", () => b.listRows() === "job");
  a.link.sent.length = 0;
  cluster.announceHome();
  await cluster.sleep(3_000);
  assert.deepEqual(a.link.sent, []);
  for (const { lease } of [a, b]) {
    await (await lease.acquire(REQUEST)).release();
    await cluster.waitUntilFree();
  }
  assert.deepEqual(cluster.reports.map(({ server, canHold }) => [server, canHold]), [["a", false], ["b", true]]);
  await cluster.sleep(120_000);
  cluster.announceHome();
  await cluster.waitUntilIdle();
});

test("a job in another database of the site also keeps the lease from its home", async () => {
  await using cluster = await startRegions();
  const auxiliary = new SiteLink({} as NodeWriteLease);
  auxiliary.follow(cluster.a.lease.site, "queue.db");
  auxiliary.jobs.recordWrite(cluster.now());
  auxiliary.leave();
  cluster.announceHome();
  await cluster.sleep(3_000);
  assert.equal(cluster.a.lease.holder, undefined);
});

test("an idle home passes a request on at once while a job has locked another database of the site", async () => {
  await using cluster = await startIdleHome();
  const { a, b } = cluster;
  const session = {
    isLocked: false,
    findLocalObstacle() {},
    findLocalFault() {},
    wake() {},
    migrations: a.lease.session.migrations,
  };
  const auxiliary = new SiteLink({ session, waiters: new Set() } as unknown as NodeWriteLease);
  auxiliary.follow(a.lease.site, "queue.db");
  session.isLocked = true;
  await assert.rejects(acquireForwarded(cluster), { reason: "moved" });
  await cluster.waitUntilFree();
  await (await b.lease.acquire(REQUEST)).release();
  auxiliary.leave();
});

test("an idle home releases the lease for a command before the stream has stored its request", async () => {
  await using cluster = await startIdleHome();
  const { a, b } = cluster;
  const publish = b.node["replication"].engine.publishers[0]!;
  const [send, held] = [publish.send.bind(publish), [] as (() => void)[]];
  publish.send = (...args) => void held.push(() => send(...args));
  const acquired = b.lease.acquire({ use: "command" });
  await cluster.sleep(2_000);
  assert.deepEqual(a.link.sent, ["release"]);
  publish.send = send;
  for (const sendNow of held) sendNow();
  await (await acquired).release();
});

test("the home takes the lease from a holder that offers, but not from its slow request", async () => {
  await using cluster = await startRegions();
  const { a, b } = cluster;
  const slow = await b.lease.acquire({ ...REQUEST, holdLimitMs: 4_000 });
  for (let count = 0; count < 8; count++) await cluster.sleep(1_000).then(() => cluster.announceHome());
  assert.equal(slow.lost.aborted, false);
  await slow.release();
  cluster.announceHome();
  await waitUntil("the lease is at home", () => a.lease.holder?.isLocal === true);
});
