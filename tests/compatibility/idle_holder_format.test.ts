/** Tests the idle record of the lease's home, as version 0.14.0 stores it. Never regenerate the fixture. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { createInternalTables, readMetadata, writeMetadata } from "../../src/sqlite/catalog/internal_tables.ts";
import { openDatabase } from "../../src/sqlite/driver/connection.ts";
import { hasIdleRecord, writeIdleRecord } from "../../src/sqlite/metadata/rewind_state.ts";

const KEY = "idle holder";
const { metadata, record } = JSON.parse(readFileSync(new URL("formats/idle_holder.json", import.meta.url), "utf8"));

test("a stored idle record applies only to its node and its epoch", () => {
  using db = openDatabase(":memory:");
  createInternalTables(db, new Set());
  writeMetadata(db, KEY, metadata[KEY]);
  const candidates = [record, { ...record, epoch: record.epoch + 1 }, { ...record, nodeId: "0".repeat(32) }];
  assert.deepEqual(candidates.map((candidate) => hasIdleRecord(db, candidate)), [true, false, false]);
});

test("an idle record is written in the stored form", () => {
  using db = openDatabase(":memory:");
  createInternalTables(db, new Set());
  writeIdleRecord(db, record);
  assert.equal(readMetadata(db, KEY), metadata[KEY]);
});
