/** Reads the reused IDs of a republication, as version 0.14.0 stores them. Never regenerate the fixture. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { omitIds, SPLITS_KEY } from "../../src/cluster/splits.ts";
import type { Registry } from "../../src/core/broker_interface.ts";
import { createMemoryRegistry, MemoryKeyValueStore } from "../harness/doubles/memory_registry.ts";

const { splits } = JSON.parse(readFileSync(new URL("formats/reused_ids.json", import.meta.url), "utf8"));

test("a stored republication lists its reused IDs until a later one replaces it", async () => {
  const store = new MemoryKeyValueStore();
  store.values.set("splits", splits);
  const { republished: [record] } = await SPLITS_KEY.get(createMemoryRegistry(store) as Registry);
  assert.deepEqual(record!.reused, [["book", "4"], ["review", "1"]]);
  assert.deepEqual(Object.keys(omitIds(record!)), ["time", "seen", "by", "at", "moved", "isDone"]);
});
