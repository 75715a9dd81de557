/** Tests user-defined functions, error classification and locking in the SQLite driver. */
import assert from "node:assert/strict";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { LARGE_BUFFER_BYTES } from "../../../src/runtime/buffer_collector.ts";
import { blockWriters, openDatabase, sqliteProblem, transaction } from "../../../src/sqlite/driver/connection.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

const CONNECTIONS = 300;
const HELD_BYTES = 1_000_000;

test("closing a connection releases the memory that its functions reference", () => {
  const before = process.memoryUsage().external;
  for (let i = 0; i < CONNECTIONS; i++) {
    const db = openDatabase(":memory:");
    const held = new Uint8Array(HELD_BYTES).fill(1);
    db.function("held", { varargs: false, deterministic: false }, () => BigInt(held.length));
    assert.deepEqual(db.prepare("SELECT held()").get(), [BigInt(HELD_BYTES)]);
    db.close();
  }
  assert.ok(process.memoryUsage().external - before < CONNECTIONS * HELD_BYTES / 2);
});

test("a statement is compiled again after a large parameter, because SQLite would keep its copy of that", () => {
  using db = openDatabase(":memory:");
  db.exec("CREATE TABLE t(v)");
  const insert = db.prepare("INSERT INTO t VALUES (?)");
  const { prepare } = DatabaseSync.prototype;
  using restore = new DisposableStack();
  restore.defer(() => DatabaseSync.prototype.prepare = prepare);
  let compilations = 0;
  DatabaseSync.prototype.prepare = function (sql: string) {
    compilations++;
    return prepare.call(this, sql);
  };
  const values = [new Uint8Array(1), new Uint8Array(LARGE_BUFFER_BYTES), "x".repeat(LARGE_BUFFER_BYTES), "x", "xx"];
  const counts = values.map((value) => {
    assert.equal(insert.run(value), 1);
    return compilations;
  });
  assert.deepEqual(counts, [0, 0, 1, 2, 2]);
  assert.deepEqual(db.prepare("SELECT length(v) FROM t").all().flat().map(Number), values.map(({ length }) => length));
});

test("a connection asks for the syncs that also empty a drive's cache on macOS", () => {
  const db = openDatabase(":memory:");
  assert.deepEqual(db.prepare("PRAGMA fullfsync").get(), [1n]);
  db.close();
});

test("a function replaces an earlier function with the same name", () => {
  const db = openDatabase(":memory:");
  const prepareCall = () => db.prepare("SELECT answer()");
  db.function("answer", { varargs: false, deterministic: false }, () => 1n);
  const compiled = prepareCall();
  db.function("answer", { varargs: false, deterministic: false }, () => 2n);
  assert.deepEqual([compiled.get(), prepareCall().get()], [[2n], [2n]]);
  db.close();
});

test("distinguishes malformed JSON from file corruption when the runtime provides no error code", () => {
  const kinds = ["malformed JSON", "database disk image is malformed", "malformed database schema (t)"];
  assert.deepEqual(kinds.map((message) => sqliteProblem(new Error(message))), ["other", "corrupt", "corrupt"]);
});

test("blocking writers allows nested reads and keeps other connections' snapshots current", async () => {
  await using folder = await tempFolder();
  const db = openDatabase(folder.file("app.db"));
  db.exec("PRAGMA journal_mode = WAL; CREATE TABLE t(id INTEGER PRIMARY KEY)");
  const app = new DatabaseSync(folder.file("app.db"));
  app.exec("BEGIN; SELECT * FROM t");
  blockWriters(db, () => {
    assert.deepEqual(transaction(db, "DEFERRED", () => db.prepare("SELECT count(*) FROM t").get()), [0n]);
    assert.throws(() => app.exec("INSERT INTO t VALUES (1)"), (error) => sqliteProblem(error) === "busy");
  });
  app.exec("INSERT INTO t VALUES (1); COMMIT");
  assert.deepEqual(db.prepare("SELECT count(*) FROM t").get(), [1n]);
  app.close();
  db.close();
});

test("iterating over a locked table fails instead of returning no rows, and releases its lock", async () => {
  await using folder = await tempFolder();
  using app = new DatabaseSync(folder.file("app.db"));
  app.exec("CREATE TABLE t(v); INSERT INTO t VALUES (1), (2)");
  using db = openDatabase(folder.file("app.db"));
  const select = db.prepare("SELECT v FROM t WHERE v > ?");
  assert.deepEqual([...select.iterate(2n)], []);
  const [first] = select.iterate(0n);
  assert.deepEqual(first, [1n]);
  app.exec("BEGIN EXCLUSIVE");
  assert.throws(() => [...select.iterate(0n)], (error) => sqliteProblem(error) === "busy");
  app.exec("COMMIT");
  assert.deepEqual([...select.iterate(0n)], [[1n], [2n]]);
});
