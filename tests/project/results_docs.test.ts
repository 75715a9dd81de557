/** Tests the table of saved test runs in docs/internals/testing.md. */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { readSavedRuns, renderResults, TESTING_PAGE } from "../../scripts/results_docs.ts";

const PAGE = "<!-- results -->\n<!-- end -->";
const simulation = { commit: "abc1234", firstSeed: 7, histories: 2_000, failedSeeds: [9] };
const mutants = { commit: "abc1234", firstSeed: 1, total: 3, detectedBy: { detected: 4, survived: null } };
const torture = {
  commit: "abc1234",
  seed: 5,
  seconds: 600,
  nodes: ["a (deno)", "b (bun)", "c (deno)"],
  commits: 40_000,
  faults: { partition: 2, "broker killed": 1, "copy taken": 4, "disk full: skipped": 1 },
  keys: 900,
  lost: 6,
  violations: ["rows were lost"],
};

/** Removes the padding that `deno fmt` adds to tables. */
function unpadded(page: string): string {
  return page.replace(/ {2,}/g, " ").replace(/-{3,}/g, "---");
}

test("the testing page matches the saved runs", () => {
  const page = readFileSync(TESTING_PAGE, "utf8");
  assert.equal(unpadded(renderResults(page, readSavedRuns())), unpadded(page), "run deno task docs:results");
});

test("a saved mutation run covers and detects every mutant of its commit", () => {
  const { total = 0, detectedBy = {} } = readSavedRuns().mutants ?? {};
  assert.equal(Object.keys(detectedBy).length, total);
  for (const [name, histories] of Object.entries(detectedBy)) assert.notEqual(histories, null, name);
});

test("the results table reports the commit and all failures", () => {
  const page = renderResults(PAGE, { simulation, mutants, torture });
  assert.match(page, /on commit abc1234:/);
  assert.match(page, /2,000 histories from seed 7 \| 1 failed/);
  assert.match(page, /2 of 3 mutants from seed 1 \| 1 detected by histories, 0 by unit tests/);
  assert.match(page, /3 nodes, 40,000 commits, 3 faults \| 6 rows lost, 1 violations/);
});

test("claims no results without a saved run", () => {
  assert.match(renderResults(PAGE, {}), /No run has been recorded/);
});

test("rejects a torture run that compared no rows", () => {
  assert.throws(() => renderResults(PAGE, { torture: { ...torture, keys: 0, lost: 0 } }), /compared no rows/);
});

test("rejects runs from different commits", () => {
  const runs = { simulation, mutants: { ...mutants, commit: "def5678" } };
  assert.throws(() => renderResults(PAGE, runs), /different commits \(abc1234, def5678\)/);
});
