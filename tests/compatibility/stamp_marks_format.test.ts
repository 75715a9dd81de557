/** Reads the marked stamps of entries and changes, as version 0.14.0 writes them. Never regenerate the fixture. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { hasCorrectionMark, hasMark } from "../../src/sqlite/changelog/stamp_marks.ts";

const stamps = JSON.parse(readFileSync(new URL("formats/stamp_marks.json", import.meta.url), "utf8"));
const MARKS = ["merge", "patch", "payment"] as const;

test("each stored stamp has exactly its mark, and a payment is no correction", () => {
  for (const mark of MARKS) {
    const entry = { stamp: BigInt(stamps[mark]) };
    assert.deepEqual(MARKS.filter((one) => hasMark(entry, one)), [mark]);
    assert.equal(hasCorrectionMark(entry), mark !== "payment");
  }
});
