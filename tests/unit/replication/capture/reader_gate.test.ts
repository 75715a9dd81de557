/** Tests the reader gate against a second process that uses deferred transactions. */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import process from "node:process";
import { test } from "node:test";
import { ReaderGate } from "../../../../src/replication/capture/reader_gate.ts";
import { systemClock, systemRuntime } from "../../../../src/runtime/system_runtime.ts";
import { openDatabase, sqliteProblem, transaction } from "../../../../src/sqlite/driver/connection.ts";
import { App } from "../../../harness/app.ts";
import { createRecordingLog } from "../../../harness/recording_log.ts";
import { tempFolder } from "../../../harness/tmp.ts";

/** Tests whether a read has to sleep. A WAL's reader ignores the busy timeout, so this counts its context switches. */
const PROBE = `
import os, re, sqlite3, sys, threading, time
def read():
    sqlite3.connect(sys.argv[1], timeout=60).execute("SELECT * FROM note").fetchall()
    os.write(1, b"reads"); os._exit(0)
reader = threading.Thread(target=read); reader.start()
while int(re.search(r"\\nvoluntary_ctxt_switches:\\s+(\\d+)", open(f"/proc/self/task/{reader.native_id}/status").read())[1]) < 30:
    time.sleep(0.05)
os.write(1, b"waits"); os._exit(0)`;
const INSERT = "INSERT INTO note VALUES (1)";
const STATES = {
  "a rollback journal": "PRAGMA journal_mode = DELETE",
  "a WAL with new pages": "",
  "a checkpointed WAL": "PRAGMA wal_checkpoint",
  "an empty WAL": "PRAGMA wal_checkpoint(TRUNCATE)",
};
const LINUX = { skip: process.platform !== "linux" };

async function openGatedDatabase(sql = "") {
  await using stack = new AsyncDisposableStack();
  const path = stack.use(await tempFolder()).file("app.db");
  const db = stack.use(openDatabase(path));
  db.exec(`PRAGMA journal_mode = WAL; CREATE TABLE note(text); ${sql}`);
  const state = { now: 0, isUrgent: false, isInstalling: false };
  const runtime = { ...systemRuntime(createRecordingLog()), clock: { ...systemClock, now: () => state.now } };
  const gate = new ReaderGate(db, runtime, {
    isAllowed: () => true,
    isUrgent: () => state.isUrgent,
    isInstalling: () => state.isInstalling,
  });
  gate.recordStep();
  const tool = stack.use(await App.start(path));
  const probe = () => execFileSync("python3", ["-S", "-c", PROBE, path], { encoding: "utf8" });
  const write = (body = () => {}) => transaction(db, "IMMEDIATE", () => (db.exec(INSERT), body()));
  return Object.assign(stack.move(), { db, gate, state, tool, probe, write });
}

const isBusy = (error: unknown) => sqliteProblem(error) === "busy";

for (const [name, sql] of Object.entries(STATES)) {
  test(`makes a reader wait during a write, and leaves no lock behind, with ${name}`, LINUX, async () => {
    await using setup = await openGatedDatabase(sql);
    const { db, tool, probe, write } = setup;
    assert.throws(() => write(() => db.exec("DROP TABLE missing")), /no such table/);
    assert.equal(probe(), "reads");
    write(() => assert.equal(probe(), "waits"));
    await tool.script(`BEGIN; SELECT * FROM note; ${INSERT}; COMMIT`);
    assert.equal(await tool.value("PRAGMA wal_checkpoint(TRUNCATE)"), 0);
    assert.equal(await tool.value("SELECT count(*) FROM note"), 2);
  });

  test(`does not look like a transaction of the application, with ${name}`, LINUX, async () => {
    await using setup = await openGatedDatabase(sql);
    const transactions = systemRuntime(createRecordingLog()).openTransactions!(setup.db.path)!;
    setup.write(() => assert.equal(transactions.reading(), undefined));
  });

  test(`begins no write while a transaction has only read, with ${name}`, LINUX, async () => {
    await using setup = await openGatedDatabase(sql);
    const { tool, write } = setup;
    await tool.script("BEGIN; SELECT * FROM note");
    assert.throws(() => write(() => assert.fail("the write has begun")), isBusy);
    await tool.run(INSERT);
    await tool.run("COMMIT");
    write();
    assert.equal(await tool.value("SELECT count(*) FROM note"), 2);
  });
}

for (const [name, change] of [["after a second", { now: 1_000 }], ["if it is urgent", { isUrgent: true }]] as const) {
  test(`lets a write pass an open transaction ${name}`, LINUX, async () => {
    await using setup = await openGatedDatabase();
    const { db, gate, state, tool, write } = setup;
    await tool.script("BEGIN; SELECT * FROM note");
    assert.throws(write, isBusy);
    Object.assign(state, change);
    write();
    // The reader has now outlasted a commit, so waiting would not help it.
    state.isUrgent = false;
    gate.recordStep();
    write();
    assert.deepEqual(db.prepare("SELECT count(*) FROM note").get(), [2n]);
  });
}

test("lets triggers queue for the lock of a rollback journal without waiting for a gap", LINUX, async () => {
  await using setup = await openGatedDatabase("PRAGMA journal_mode = DELETE");
  const { db, state, tool, write } = setup;
  await tool.script("BEGIN; SELECT * FROM note");
  let attempts = 0;
  db.beginWrite = () => (attempts++, db.beginExclusive!(1));
  assert.throws(write, isBusy);
  assert.equal(attempts, 0);
  state.isInstalling = true;
  assert.throws(write, isBusy);
  assert.equal(attempts, 1);
});

test("admits readers during a long write", LINUX, async () => {
  await using setup = await openGatedDatabase();
  const { db, tool, probe, write } = setup;
  write(() => {
    while (probe() === "waits") db.exec("SELECT 1");
  });
  assert.equal(await tool.value("SELECT count(*) FROM note"), 1);
});

test("delays no reader after a long pause, or once the application serves", LINUX, async () => {
  await using setup = await openGatedDatabase();
  const { gate, state, probe, write } = setup;
  state.now = 10_000;
  write(() => assert.equal(probe(), "waits"));
  state.now = 15_000;
  write(() => assert.equal(probe(), "reads"));
  gate.recordStep();
  for (let commit = 0; commit < 50; commit++) gate.recordApplicationCommit();
  write(() => assert.equal(probe(), "reads"));
});
