/** Tests user-defined functions and error classification in the SQLite driver. */
import assert from "node:assert/strict";
import process from "node:process";
import { test } from "node:test";
import { openDatabase, sqliteProblem } from "../../src/sqlite/driver/connection.ts";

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
