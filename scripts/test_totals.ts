/**
 * Prints the totals of each run in .test-results, then every failed test, and finally `N passed, N failed`. With
 * --record, it also saves the duration of each file in the suites that ran.
 */
import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import process from "node:process";
import { readDurations, updateDurations, writeDurations } from "./test_durations.ts";
import { describeTotals, type RunSummary } from "./test_results.ts";

const RESULTS = ".test-results";

const runs = (await readdir(RESULTS)).filter((name) => name.endsWith(".json")).sort();
const sum = { passed: 0, failed: 0, skipped: 0 };
const failures: string[] = [];
const summaries: RunSummary[] = [];
for (const name of runs) {
  const totals: RunSummary = JSON.parse(await readFile(join(RESULTS, name), "utf8"));
  process.stdout.write(`${name.slice(0, -".json".length)}: ${describeTotals(totals)}\n`);
  sum.passed += totals.passed;
  sum.failed += totals.failed;
  sum.skipped += totals.skipped;
  failures.push(...totals.failures);
  summaries.push(totals);
}
if (process.argv.includes("--record")) writeDurations(updateDurations(readDurations(), summaries));
for (const failure of failures) process.stdout.write(`${failure}\n`);
process.stdout.write(`${describeTotals(sum)}\n`);
process.exitCode = sum.failed === 0 && sum.passed > 0 ? 0 : 1;
