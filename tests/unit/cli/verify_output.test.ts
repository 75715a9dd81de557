/** Tests the text that `marmot verify` prints. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { formatReport } from "../../../src/cli/commands/verify.ts";
import type { VerifyReport } from "../../../src/state/verify_report.ts";

const REPORT: VerifyReport = {
  isEqual: false,
  finished: "2026-01-31T12:00:00.000Z",
  failure: null,
  nodes: [{ id: "1", name: "a:/app.db" }, { id: "2", name: "b:/app.db" }],
  silent: [],
  table: null,
  tables: 1,
  rows: 5,
  differences: 1,
  differing: [{ table: "my notes", key: { id: 7 }, nodes: { 1: "0123456789", 2: "missing" } }],
  unfinished: [],
  published: 0,
  skipped: [],
  settled: [],
};

test("the suggested repair covers only the tables that were compared, and says that it deletes rows", () => {
  assert.match(
    formatReport(REPORT, "/app.db", "my notes"),
    /delete those that it lacks, run: marmot verify --db-path \/app\.db --table 'my notes' --repair --from NODE$/,
  );
  assert.match(formatReport(REPORT, "/app.db", undefined), /marmot verify --db-path \/app\.db --repair --from NODE$/);
});

test("the summary agrees with the number of differing rows", () => {
  assert.match(formatReport(REPORT, "/app.db", undefined), /: 1 row differs\.$/m);
  assert.match(formatReport({ ...REPORT, differences: 2 }, "/app.db", undefined), /: 2 rows differ\.$/m);
});

test("suggests forgetting a silent node only if no process claims its ID", () => {
  const report = { ...REPORT, silent: ["2"] };
  assert.match(formatReport(report, "/app.db", undefined), /b:\/app\.db did not respond\. .* marmot forget /);
  const ofRunningNode = formatReport(report, "/app.db", undefined, true, ["2"]);
  assert.match(ofRunningNode, /b:\/app\.db did not respond, although it is running/);
  assert.doesNotMatch(ofRunningNode, /forget/);
});
