/** Tests what a start does with its surroundings, and what commands see before it has finished. */
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { startFromOptions } from "../../../src/app/start.ts";
import { openStore } from "../../../src/parts/backup/stores/open_store.ts";
import { BrokerUnreachableError } from "../../../src/core/errors.ts";
import { pollUntil } from "../../../src/core/retry.ts";
import { DEFAULT_SETTINGS, examine } from "../../../src/doctor/examine.ts";
import { cleanUp } from "../../../src/node/admin/cleanup.ts";
import { systemRuntime } from "../../../src/runtime/system_runtime.ts";
import { checkHealth } from "../../../src/state/health_check.ts";
import { waitUntilInstalled, waitUntilPublished } from "../../../src/state/position.ts";
import { saveAuxiliaries } from "../../../src/state/site_file.ts";
import { formatStatus, readStatus } from "../../../src/state/status.ts";
import { memoryCluster } from "../../harness/in_process/memory_cluster.ts";
import { memoryBroker } from "../../harness/doubles/memory_stream.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";

const SCHEMA = "CREATE TABLE books(id TEXT PRIMARY KEY)";
const COUNT_INTERNAL = "SELECT count(*) FROM sqlite_schema WHERE name GLOB '__marmot__*'";
const runtime = systemRuntime(createRecordingLog());
const { signal } = new AbortController();

test("commands say what a starting node waits for, and continue once it has started", async () => {
  await using cluster = await memoryCluster();
  const { path, value } = cluster.add(SCHEMA);
  let isUp = false;
  const connect = () =>
    isUp ? Promise.resolve(memoryBroker(cluster.stream)) : Promise.reject(new BrokerUnreachableError("no route"));
  const starting = startFromOptions({ dbPath: path, connect, runtime, waitsForBroker: true });
  try {
    const reason = /starting.*waiting for the broker: no route/;
    const readText = async () => formatStatus(await readStatus(path));
    assert.ok(await pollUntil(async () => reason.test(await readText()), 10, runtime.clock, signal, 60_000));
    assert.doesNotMatch(await readText(), /unreachable|never replicated|^behind/m);
    let now = 0;
    const clock = { now: () => now, sleep: () => Promise.resolve(void (now += 5_000)) };
    assert.match((await checkHealth(path, clock, signal)).failure!, reason);
    await assert.rejects(waitUntilInstalled(path, clock), reason);
    await assert.rejects(waitUntilPublished(path, { clock, signal, timeoutMs: 1 }), reason);
    isUp = true;
    await waitUntilInstalled(path, { ...runtime.clock, now: () => 0 });
    assert.notEqual(value(COUNT_INTERNAL), 0);
    await starting;
    assert.equal((await readStatus(path)).starting, undefined);
  } finally {
    isUp = true;
    await (await starting).node.stop();
  }
});

test("the change feed accepts a table that was just created, and rejects an unknown one", async () => {
  await using cluster = await memoryCluster();
  const { app, start } = cluster.add(SCHEMA);
  const node = await start();
  const open = (table: string) => node.changes({ tables: [table], heartbeatMs: 10 })[Symbol.asyncIterator]().next();
  app.exec("CREATE TABLE notes(id TEXT PRIMARY KEY)");
  assert.deepEqual((await open("notes")).value.changes, []);
  await assert.rejects(open("nodes"), /does not exist/);
});

test("empty tables do not start a cluster until the store is known to have no backup", async () => {
  await using cluster = await memoryCluster();
  const { path, value } = cluster.add(SCHEMA);
  const snapshots = { store: openStore(`${path}.store`, { variables: {} }), everyMs: 3_600_000, keep: 2 };
  const options = { dbPath: path, connect: () => Promise.resolve(memoryBroker(cluster.stream)), runtime, snapshots };
  await assert.rejects(startFromOptions(options), /Cannot read the store.*--start-over/);
  mkdirSync(`${path}.store/snapshots`, { recursive: true });
  writeFileSync(`${path}.store/snapshots/20260101t000000000z-abcdef.json`, "damaged");
  await assert.rejects(startFromOptions(options), /Cannot select a backup.*--start-over/);
  assert.equal(value(COUNT_INTERNAL), 0);
  await (await startFromOptions({ ...options, startOver: true })).node.stop();
});

test("doctor names the patterns that match no table in any database of the site", async () => {
  await using cluster = await memoryCluster();
  const [main, queue] = [cluster.add(SCHEMA), cluster.add("CREATE TABLE jobs(id)")];
  await main.start({ include: ["BOOK*", "books,authors"], exclude: ["jobs", "cahce"] });
  await main.stop();
  saveAuxiliaries(main.path, [{ name: "queue.db", dbPath: queue.path }]);
  const { findings } = await examine(main.path, DEFAULT_SETTINGS, { runtime, signal });
  assert.deepEqual(findings.find(({ kind }) => kind === "unmatched_patterns")?.items, [
    { detail: '--include "books,authors" matches no table; repeat the option instead of using commas' },
    { detail: '--exclude "cahce" matches no table' },
  ]);
});

test("a database of the Go Marmot starts after a cleanup, which waits for its unpublished changes", async () => {
  await using cluster = await memoryCluster();
  const { path, app, start, value } = cluster.add(`${SCHEMA};
    CREATE TABLE __marmot___change_log_global(id INTEGER PRIMARY KEY AUTOINCREMENT, table_name);
    CREATE TABLE __marmot__books_change_log(id INTEGER PRIMARY KEY AUTOINCREMENT, val_id, state);
    CREATE INDEX __marmot__books_change_log_state_index ON __marmot__books_change_log(state);
    CREATE TRIGGER __marmot__books_change_log_on_insert AFTER INSERT ON books
      BEGIN INSERT INTO __marmot__books_change_log VALUES (NULL, new.id, 0); END;
    INSERT INTO books VALUES ('Emma')`);
  await assert.rejects(start(), /Go Marmot.*marmot cleanup/);
  assert.throws(() => cleanUp({ dbPath: path, force: false }), /books 1.*Run the Go Marmot/);
  app.exec("UPDATE __marmot__books_change_log SET state = 1");
  await cleanUp({ dbPath: path, force: false });
  assert.equal(value(COUNT_INTERNAL), 0);
  await start();
  assert.equal(value("SELECT id FROM books"), "Emma");
});
