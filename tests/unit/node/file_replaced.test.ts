/** Tests a running node whose database file is replaced, restored or deleted. */
import assert from "node:assert/strict";
import { copyFileSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { backup, DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { type Node, startNode } from "../../../src/node/node.ts";
import type { Log, LogFields } from "../../../src/core/runtime_interface.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { memoryBroker, MemoryStream } from "../../harness/doubles/memory_stream.ts";
import { countPending } from "../../../src/sqlite/changelog/change_log.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { readMetadata } from "../../../src/sqlite/catalog/internal_tables.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const TIMEOUT_MS = 20_000;

/** A log that records its lines and lets a test wait for a line. */
class WaitableLog implements Log {
  private readonly lines: string[] = [];
  private nextLine = Promise.withResolvers<void>();

  async until(text: string, from = 0): Promise<number> {
    const deadline = AbortSignal.timeout(TIMEOUT_MS);
    for (;;) {
      const index = this.lines.findIndex((line, i) => i >= from && line.includes(text));
      if (index >= 0) return index;
      const timeout = Promise.withResolvers<never>();
      deadline.onabort = () => timeout.reject(new Error(`not logged: ${text}\n${this.lines.join("\n")}`));
      await Promise.race([this.nextLine.promise, timeout.promise]);
    }
  }

  debug = (message: string, fields?: LogFields) => this.record(message, fields);
  info = this.debug;
  warn = this.debug;
  error = this.debug;

  private record(message: string, fields: LogFields = {}): void {
    this.lines.push(
      `${message} ${JSON.stringify(fields, (_, value) => typeof value === "bigint" ? `${value}` : value)}`,
    );
    this.nextLine.resolve();
    this.nextLine = Promise.withResolvers();
  }
}

function write(path: string, sql: string): void {
  const app = new DatabaseSync(path, { timeout: TIMEOUT_MS });
  app.exec(sql);
  app.close();
}

interface Fixture {
  readonly node: Node;
  readonly log: WaitableLog;
  readonly path: string;
  readonly leased: string[];
  readonly stream: MemoryStream;
  /** Atomically replaces the database with the file that `make` creates. */
  replaceFile(make: (path: string) => void): void;
}

async function withNode(body: (fixture: Fixture) => Promise<void>): Promise<void> {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  write(path, "CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
  const log = new WaitableLog();
  const stream = new MemoryStream("changes-1");
  const leased: string[] = [];
  const connect = () => Promise.resolve(memoryBroker(stream, leased));
  const node = await startNode({ dbPath: path, connect, runtime: systemRuntime(log) });
  const failure = node.failed.then((error) => assert.fail(error));
  const replaceFile = (make: (path: string) => void) => {
    make(folder.file("other.db"));
    for (const suffix of ["-wal", "-shm", "-journal"]) rmSync(path + suffix, { force: true });
    renameSync(folder.file("other.db"), path);
  };
  try {
    await Promise.race([body({ node, log, path, leased, stream, replaceFile }), failure]);
  } finally {
    await node.stop();
  }
}

test("waits while the file is partially restored, and resumes once it is complete", () =>
  withNode(async ({ node, log, path, replaceFile }) => {
    write(path, "INSERT INTO t VALUES (1, 'a')");
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    copyFileSync(path, `${path}.backup`);
    write(path, "INSERT INTO t VALUES (2, 'b')");
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    replaceFile((other) => writeFileSync(other, "half of a file, or less ".repeat(400)));
    await log.until("database is unusable; will retry");
    replaceFile((other) => copyFileSync(`${path}.backup`, other));
    const lineIndex = await log.until("database is unusable");
    await log.until("capturing", lineIndex);
    write(path, "INSERT INTO t VALUES (3, 'c')");
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    const app = new DatabaseSync(path);
    assert.deepEqual(app.prepare("SELECT id FROM t").all().map(({ id }) => id), [1, 2, 3]);
    app.close();
  }));

test("detects an older copy by its cursor, and applies the remote changes again", () =>
  withNode(async ({ node, log, path, stream }) => {
    const dbPath = `${path}.remote`;
    write(dbPath, "CREATE TABLE t(id INTEGER PRIMARY KEY, v)");
    const connect = () => Promise.resolve(memoryBroker(stream));
    const remote = await startNode({ dbPath, connect, runtime: systemRuntime(new WaitableLog()) });
    const app = new DatabaseSync(path, { timeout: TIMEOUT_MS });
    const hasRow = () => Promise.resolve(app.prepare("SELECT id FROM t").all().length === 1);
    try {
      await node.settled(AbortSignal.timeout(TIMEOUT_MS));
      await backup(app, `${path}.backup`);
      write(dbPath, "INSERT INTO t VALUES (1, 'a')");
      await waitUntil("the row arrives", hasRow);
      const older = new DatabaseSync(`${path}.backup`);
      await backup(older, path);
      older.close();
      await log.until("reopening the database");
      await waitUntil("the row is applied again", hasRow);
    } finally {
      app.close();
      await remote.stop();
    }
  }));

test("detects an older copy with the same cursor by its missing change log entries", () =>
  withNode(async ({ node, log, path, stream }) => {
    write(path, "INSERT INTO t VALUES (1, 'a')");
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    copyFileSync(path, `${path}.backup`);
    stream.autoDeliver = false;
    write(path, "INSERT INTO t VALUES (2, 'b')");
    const deadline = AbortSignal.timeout(TIMEOUT_MS);
    while (stream.inFlight.length === 0) {
      await new Promise((resolve) => setTimeout(resolve, 5, deadline.throwIfAborted()));
    }
    const older = new DatabaseSync(`${path}.backup`);
    await backup(older, path);
    older.close();
    write(path, "INSERT INTO t VALUES (3, 'c')");
    await log.until("reopening the database");
    stream.flush();
    stream.autoDeliver = true;
    await log.until("capturing", await log.until("reopening the database"));
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    const app = new DatabaseSync(path);
    assert.deepEqual(app.prepare("SELECT id FROM t").all().map(({ id }) => id), [1, 2, 3]);
    app.close();
  }));

test("gets a new node ID and lease when the file is replaced by one that was never replicated", () =>
  withNode(async ({ node, log, replaceFile, leased }) => {
    const before = node.id;
    replaceFile((other) => write(other, "CREATE TABLE t(id INTEGER PRIMARY KEY, v)"));
    const lineIndex = await log.until("reopening the database");
    await log.until("capturing", lineIndex);
    assert.notEqual(node.id, before);
    await log.until("connected");
    // The lease is exchanged after capture resumes, and settled() does not wait for it when nothing is pending.
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    while (leased.length < 2) await sleep(5, undefined, { signal });
    await node.settled(signal);
    assert.deepEqual(leased, [before, node.id]);
  }));

for (const mode of ["WAL", "DELETE"]) {
  test(`uses the new file if a database in ${mode} mode is replaced while startup waits for a lock`, async () => {
    await using folder = await tempFolder();
    const path = folder.file("app.db");
    const schema = `PRAGMA journal_mode = ${mode}; CREATE TABLE t(id INTEGER PRIMARY KEY, v)`;
    write(path, schema);
    const busy = new DatabaseSync(path);
    busy.exec("BEGIN IMMEDIATE");
    const log = new WaitableLog();
    const connect = () => Promise.resolve(memoryBroker(new MemoryStream("changes-1")));
    const starting = startNode({ dbPath: path, connect, runtime: systemRuntime(log) });
    await log.until("database is locked by another process");
    write(folder.file("other.db"), schema);
    for (const suffix of ["-wal", "-shm"]) rmSync(path + suffix, { force: true });
    renameSync(folder.file("other.db"), path);
    busy.exec("ROLLBACK");
    busy.close();
    const node = await starting;
    try {
      await log.until("capturing", await log.until("reopening the database"));
      write(path, "INSERT INTO t VALUES (1, 'a')");
      await node.settled(AbortSignal.timeout(TIMEOUT_MS));
      const marmot = openDatabase(path);
      assert.deepEqual(countPending(marmot), []);
      assert.deepEqual(node.status().shards.map(({ cursor }) => cursor > 1), [true]);
      assert.equal(readMetadata(marmot, "shards"), "1");
      marmot.close();
    } finally {
      await node.stop();
    }
  });
}

test("stops while waiting for a missing database file", () =>
  withNode(async ({ node, log, path }) => {
    rmSync(path);
    await log.until("database is unusable; will retry");
    await node.stop();
  }));

test("subscribes only once, for the new file, if the database is replaced while waiting for the lease", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const schema = "CREATE TABLE t(id INTEGER PRIMARY KEY, v)";
  write(path, schema);
  const log = new WaitableLog();
  const stream = new MemoryStream("changes-1");
  const listeners = new Set<(connected: boolean) => void>();
  const broker = memoryBroker(stream, [], listeners);
  const leaseRequested = Promise.withResolvers<void>();
  const leaseGranted = Promise.withResolvers<void>();
  const leased: string[] = [];
  const lease: typeof broker.registry.lease = async (id, ...rest) => {
    leaseRequested.resolve();
    await leaseGranted.promise;
    leased.push(id);
    return await broker.registry.lease(id, ...rest);
  };
  let subscriptions = 0;
  const subscribe = stream.subscribe.bind(stream);
  stream.subscribe = (sequence) => {
    subscriptions++;
    return subscribe(sequence);
  };
  const connect = () => Promise.resolve({ ...broker, registry: { ...broker.registry, lease } });
  const starting = startNode({ dbPath: path, connect, runtime: systemRuntime(log) });
  await leaseRequested.promise;
  await log.until("capturing");
  write(folder.file("other.db"), schema);
  for (const suffix of ["-wal", "-shm", "-journal"]) rmSync(path + suffix, { force: true });
  renameSync(folder.file("other.db"), path);
  await log.until("capturing", await log.until("reopening the database"));
  leaseGranted.resolve();
  const node = await starting;
  try {
    write(path, "INSERT INTO t VALUES (1, 'a')");
    await node.settled(AbortSignal.timeout(TIMEOUT_MS));
    assert.equal(leased.at(-1), node.id);
    assert.deepEqual([subscriptions, listeners.size], [1, 1]);
  } finally {
    await node.stop();
  }
});
