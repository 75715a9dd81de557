/** Tests the comparison of running hashes. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { createInternalTables } from "../../../src/sqlite/catalog/internal_tables.ts";
import { openDatabase } from "../../../src/sqlite/driver/connection.ts";
import { StreamHash } from "../../../src/sqlite/metadata/stream_hash.ts";

function hashMessages(since: number, checksums: readonly number[]): StreamHash {
  using db = openDatabase(":memory:");
  createInternalTables(db, new Map());
  const hash = new StreamHash(db, 0, since);
  checksums.forEach((crc, index) => hash.add({ sequence: since + index + 1, data: Uint8Array.of(2, crc, 0, 0, 255) }));
  return hash;
}

test("the same messages in another order have another hash", () => {
  const [own, other] = [hashMessages(0, [1, 2, 3, 4]), hashMessages(0, [1, 3, 2, 4])];
  assert.deepEqual([1, 4].map((sequence) => own.compare(sequence, 0, other.at(sequence))), ["equal", "different"]);
});

test("a position that has left the memory is not compared", () => {
  const own = hashMessages(0, Array(40_000).fill(1));
  const results = [7_232, 7_233].map((end) => own.compare(end, 0, hashMessages(0, Array(end).fill(1)).at(end)));
  assert.deepEqual(results, ["unknown", "equal"]);
});

test("the hash that began later adopts the earlier one", () => {
  const [early, late] = [hashMessages(0, [1, 2, 3, 4]), hashMessages(2, [3, 4])];
  assert.equal(early.compare(3, late.since, late.at(3)), "unknown");
  late.compare(3, early.since, early.at(3));
  assert.deepEqual([late.since, late.at(4)], [0, early.at(4)]);
});
