/** Tests the detection of transactions that other processes have open on the database. */
import assert from "node:assert/strict";
import { rmSync } from "node:fs";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { createProcLocks } from "../../../src/runtime/proc_locks.ts";
import { createDetectorFactory, openTransactions } from "../../../src/runtime/open_transactions.ts";
import type { OpenTransactions } from "../../../src/core/runtime_interface.ts";
import { App } from "../../harness/applications/app.ts";
import { waitUntil } from "../../harness/processes/cluster.ts";
import { skipTest } from "../../harness/runner/skip.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

/** Longer than the interval at which the detector resolves the database's path again. */
const PATH_REFRESH_MS = 300;

/** Opens a connection in this process, as Marmot does, and a detector for the transactions of other processes. */
function openWithDetector(path: string, createDetector = openTransactions) {
  const own = new DatabaseSync(path);
  own.exec("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS t(v); INSERT INTO t VALUES (1)");
  return { own, others: createDetector(path)! };
}

function requireLinux(context: TestContext): boolean {
  if (process.platform !== "linux") skipTest(context, "only Linux reports which process holds a lock");
  return process.platform === "linux";
}

test("detects only readers that can still upgrade to a write transaction", async (context) => {
  if (requireLinux(context)) await assertDetectsReaders(openTransactions);
});

test("the /proc fallback used on Node detects the same readers once it has found the process", async (context) => {
  if (!requireLinux(context)) return;
  await assertDetectsReaders(createDetectorFactory(createProcLocks()), async (app, others) => {
    await app.run("BEGIN");
    await app.run("SELECT * FROM t");
    await waitUntil("the process is detected", () => Promise.resolve(others.reading() !== undefined));
    await app.run("COMMIT");
  });
});

test("the /proc fallback keeps this process's locks on one database when it inspects another", async (context) => {
  if (!requireLinux(context)) return;
  await using folder = await tempFolder();
  const createDetector = createDetectorFactory(createProcLocks());
  const first = openWithDetector(folder.file("first.db"), createDetector);
  const second = openWithDetector(folder.file("second.db"), createDetector);
  first.own.exec("BEGIN IMMEDIATE");
  for (const { others } of [first, second]) others.hasConnections!();
  await using app = await App.start(folder.file("first.db"));
  await app.run("PRAGMA busy_timeout = 0");
  await assert.rejects(app.run("INSERT INTO t VALUES (2)"), /locked/);
  for (const { own } of [first, second]) own.close();
});

async function assertDetectsReaders(
  createDetector: typeof openTransactions,
  discoverProcess: (app: App, others: OpenTransactions) => Promise<void> = () => Promise.resolve(),
): Promise<void> {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const { own, others } = openWithDetector(path, createDetector);
  await using app = await App.start(path);
  assert.equal(others.reading(), undefined);
  await discoverProcess(app, others);
  await app.run("BEGIN");
  assert.equal(others.reading(), undefined);
  await app.run("SELECT * FROM t");
  const first = others.reading();
  assert.notEqual(first, undefined);
  own.exec("INSERT INTO t VALUES (2)");
  assert.equal(others.reading(), undefined, "a reader with a stale snapshot cannot write");
  await assert.rejects(app.run("INSERT INTO t VALUES (3)"), /locked/);
  await app.run("ROLLBACK");
  await app.run("BEGIN");
  await app.run("SELECT * FROM t");
  assert.notEqual(others.reading(), undefined);
  assert.notEqual(others.reading(), first);
  assert.ok(!others.writing());
  await app.run("INSERT INTO t VALUES (3)");
  assert.ok(others.writing());
  assert.equal(others.reading(), undefined, "a writer is not reported as a reader");
  await app.run("COMMIT");
  assert.ok(!others.writing());
  own.close();
}

test("counts transactions that overlap, but not the consecutive ones of one connection", async (context) => {
  if (!requireLinux(context)) return;
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const { own, others } = openWithDetector(path);
  await using first = await App.start(path);
  await using second = await App.start(path);
  const run = async (app: App, ...statements: string[]) => {
    for (const sql of statements) await app.run(sql);
    others.reading();
    return others.overlaps;
  };
  const begin = ["BEGIN", "SELECT * FROM t"];
  await run(first, ...begin);
  assert.equal(await run(first, "INSERT INTO t VALUES (2)", "COMMIT", ...begin), 0);
  await run(second, ...begin);
  assert.equal(await run(first, "COMMIT"), 1, "another process has taken over the same read lock");
  own.exec("INSERT INTO t VALUES (3)");
  assert.equal(await run(first, ...begin), 2, "a reader of the previous commit is still open");
  assert.equal(await run(first, "INSERT INTO t VALUES (4)", "COMMIT", ...begin), 2, "an old reader counts once");
  own.close();
});

test("reports a free write lock only if no process holds it, including this one", async (context) => {
  if (!requireLinux(context)) return;
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  assert.equal(openTransactions(path)!.isWriteLockFree!(), false, "nothing is known without a -shm file");
  const { own, others } = openWithDetector(path);
  await using app = await App.start(path);
  assert.equal(others.isWriteLockFree!(), true);
  await app.run("BEGIN IMMEDIATE");
  assert.equal(others.isWriteLockFree!(), false);
  await app.run("COMMIT");
  own.exec("BEGIN IMMEDIATE");
  assert.equal(others.isWriteLockFree!(), false);
  own.exec("COMMIT");
  assert.equal(others.isWriteLockFree!(), true);
  assert.equal(createDetectorFactory(createProcLocks())(path)!.isWriteLockFree!(), false, "/proc can miss a lock");
  own.close();
});

test("ignores the transactions of this process", async (context) => {
  if (!requireLinux(context)) return;
  await using folder = await tempFolder();
  const { own, others } = openWithDetector(folder.file("app.db"));
  own.exec("BEGIN; SELECT * FROM t; INSERT INTO t VALUES (2)");
  assert.equal(others.reading(), undefined);
  assert.ok(!others.writing());
  own.close();
});

test("detection never releases this process's locks, even if the database is recreated at the same path", async (context) => {
  if (!requireLinux(context)) return;
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  for (let round = 0; round < 3; round++) {
    const { own, others } = openWithDetector(path);
    const secondDetector = openTransactions(path)!;
    await using app = await App.start(path);
    own.exec("BEGIN IMMEDIATE; INSERT INTO t VALUES (2)");
    for (const detector of [others, secondDetector]) assert.equal(detector.reading(), undefined);
    await sleep(PATH_REFRESH_MS);
    for (const detector of [others, secondDetector]) assert.equal(detector.reading(), undefined);
    await app.run("PRAGMA busy_timeout = 0");
    await assert.rejects(app.run("INSERT INTO t VALUES (3)"), /locked/);
    own.exec("COMMIT");
    await app.run("BEGIN");
    await app.run("SELECT * FROM t");
    for (const detector of [others, secondDetector]) assert.notEqual(detector.reading(), undefined);
    await app.run("COMMIT");
    own.close();
    for (const suffix of ["", "-wal", "-shm"]) rmSync(`${path}${suffix}`, { force: true });
  }
});

test("detects no readers in rollback journal mode", async () => {
  await using folder = await tempFolder();
  const path = folder.file("app.db");
  const own = new DatabaseSync(path);
  own.exec("CREATE TABLE t(v)");
  await using app = await App.start(path);
  await app.run("BEGIN");
  await app.run("SELECT * FROM t");
  assert.equal(openTransactions(path)?.reading(), undefined);
  own.close();
});
