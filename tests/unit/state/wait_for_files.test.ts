/** Tests how a command tells a large upload that is being stored from a stalled one. */
import assert from "node:assert/strict";
import { mkdirSync, utimesSync } from "node:fs";
import { test } from "node:test";
import { BlockStore } from "../../../src/parts/uploads/block_store.ts";
import { tempFolder } from "../../harness/tmp.ts";

test("a new block shows as a change of the block store", async () => {
  await using folder = await tempFolder();
  const blocks = new BlockStore(folder.file("files.db"));
  assert.equal(blocks.readLastChange(), 0);
  mkdirSync(folder.file("blocks", "f"), { recursive: true });
  utimesSync(folder.file("blocks", "f"), 1, 1);
  assert.equal(blocks.readLastChange(), 1_000);
  await blocks.write("f".repeat(64), new Uint8Array(1));
  assert.ok(blocks.readLastChange() > 1_000);
});
