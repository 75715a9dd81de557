/** Derives the results of a test file from its JUnit report, exit code and recorded skips. */
import type { Suite } from "./test_suites.ts";

export type Outcome = "passed" | "failed" | "skipped";

export interface TestCase {
  readonly name: string;
  readonly outcome: Outcome;
  readonly seconds: number;
  /** For a failed test, the start of its error message. */
  readonly error?: string;
  /** For a failed test, the line of the test file at which it failed, or else the line that declares it. */
  readonly line?: number;
}

export interface Totals {
  readonly passed: number;
  readonly failed: number;
  readonly skipped: number;
}

/** The result of one suite on one runtime, as saved in .test-results/. */
export interface RunSummary extends Totals {
  /** The slowest suite of the run, or undefined if its files were selected by path or by --program. */
  readonly suite: Suite | undefined;
  /** One line for each failed test. */
  readonly failures: readonly string[];
  /** The duration of each file. */
  readonly seconds: Readonly<Record<string, number>>;
}

export interface RunnerOutput {
  /** The path of the test file, relative to the project root. */
  readonly file: string;
  /** The runner's stdout and stderr. */
  readonly text: string;
  /** The runner's JUnit report, or undefined if it wrote none. */
  readonly junit: string | undefined;
  /** Null if the runner was terminated by a signal. */
  readonly exitCode: number | null;
  /** The names of tests that skipped themselves at run time. Deno reports these tests as passed. */
  readonly skips: readonly string[];
}

const FILE_FAILURE_NAME = "(file-level failure: a hook, an import or a leaked resource)";
const MAX_ERROR_CHARS = 240;

/** Returns a file's test cases. Adds a failure if the runner ran no tests, or failed without naming a test. */
export function testCases(output: RunnerOutput): TestCase[] {
  const cases = parseJUnit(output.junit ?? "", output.file).map((found) => ({
    ...found,
    outcome: found.outcome === "passed" && output.skips.includes(found.name) ? "skipped" as const : found.outcome,
  }));
  const hasFailedTest = cases.some((found) => found.outcome === "failed");
  const failed = output.exitCode !== 0 || cases.length === 0;
  if (failed && !hasFailedTest) {
    const error = /^(?:\w*error: |timed out after ).*/im.exec(output.text)?.[0] ?? `exit code ${output.exitCode}`;
    cases.push({ name: FILE_FAILURE_NAME, outcome: "failed", seconds: 0, error: summarizeError(error) });
  }
  return cases;
}

function parseJUnit(xml: string, file: string): TestCase[] {
  const cases: TestCase[] = [];
  for (const match of xml.matchAll(/<testcase\b([^>]*?)(?:\/>|>([\s\S]*?)<\/testcase>)/g)) {
    const [, attributes = "", body = ""] = match;
    const outcome = /<(failure|error)\b/.test(body) ? "failed" : /<skipped\b/.test(body) ? "skipped" : "passed";
    cases.push({
      name: attribute(attributes, "name"),
      outcome,
      seconds: Number(attribute(attributes, "time")) || 0,
      ...outcome === "failed" ? parseFailure(attributes, body, file) : {},
    });
  }
  return cases;
}

function parseFailure(attributes: string, body: string, file: string): Pick<TestCase, "error" | "line"> {
  const frame = body.split(`${file}:`)[1] ?? "";
  const line = parseInt(frame) || Number(attribute(attributes, "line"));
  const error = summarizeError(attribute(body, "message").replace(/^Uncaught /, ""));
  return line > 0 ? { error, line } : { error };
}

/** Returns the first line of a message. If that line only introduces the details, they are appended to it. */
function summarizeError(message: string): string {
  const [first = ""] = message.trim().split("\n");
  return (first.trimEnd().endsWith(":") ? message.trim().replace(/\s+/g, " ") : first).slice(0, MAX_ERROR_CHARS);
}

function attribute(attributes: string, name: string): string {
  const value = new RegExp(`\\b${name}="([^"]*)"`).exec(attributes)?.[1] ?? "";
  const entities: Record<string, string> = { lt: "<", gt: ">", quot: '"', apos: "'", amp: "&" };
  return value.replace(/&(?:#x([0-9a-f]+)|#(\d+)|(\w+));/gi, (whole, hex, decimal, entity) => {
    if (hex !== undefined) return String.fromCodePoint(parseInt(hex, 16));
    if (decimal !== undefined) return String.fromCodePoint(Number(decimal));
    return entities[entity] ?? whole;
  });
}

export function total(cases: readonly TestCase[]): Totals {
  const count = (outcome: Outcome) => cases.filter((found) => found.outcome === outcome).length;
  return { passed: count("passed"), failed: count("failed"), skipped: count("skipped") };
}

/** Formats totals as `3 passed, 1 failed` or `3 passed, 1 failed, 2 skipped`. */
export function describeTotals(totals: Totals): string {
  const line = `${totals.passed} passed, ${totals.failed} failed`;
  return totals.skipped === 0 ? line : `${line}, ${totals.skipped} skipped`;
}

/** Returns one line for each failed test, as in `FAILED bun tests/a.test.ts:5: NAME: ERROR`. */
export function describeFailures(runtime: string, file: string, cases: readonly TestCase[]): string[] {
  return cases.filter(({ outcome }) => outcome === "failed")
    .map(({ name, error, line }) =>
      `FAILED ${runtime} ${file}${line === undefined ? "" : `:${line}`}: ${name}: ${error}`
    );
}

/** Merges JUnit reports by concatenating their test suites. */
export function joinJUnit(name: string, reports: readonly string[]): string {
  const suites = reports.map((xml) => /<testsuites\b[^>]*>([\s\S]*)<\/testsuites>/.exec(xml)?.[1] ?? "");
  return `<?xml version="1.0" encoding="UTF-8"?>\n<testsuites name="${name}">${suites.join("")}</testsuites>\n`;
}
