/**
 * Generates the results table in docs/internals/testing.md from the runs saved in docs/test-results/.
 *
 *     deno task docs:results
 */
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import type { MutationRun, SimulationRun } from "../tests/harness/simulation/report.ts";
import type { TortureResult } from "../tests/harness/torture/run.ts";

export const TESTING_PAGE = fileURLToPath(new URL("../docs/internals/testing.md", import.meta.url));
const BLOCK = /<!-- results -->\n.*?<!-- end -->/s;

type TortureRun =
  & Pick<TortureResult, "seed" | "seconds" | "nodes" | "commits" | "faults" | "keys" | "lost" | "violations">
  & {
    readonly commit: string;
  };

/** The saved run of each kind, if there is one. */
export interface SavedRuns {
  readonly simulation?: SimulationRun;
  readonly mutants?: MutationRun;
  readonly torture?: TortureRun;
}

export function readSavedRuns(): SavedRuns {
  const read = (name: keyof SavedRuns) => {
    const file = new URL(`../docs/test-results/${name}.json`, import.meta.url);
    return existsSync(file) ? JSON.parse(readFileSync(file, "utf8")) : undefined;
  };
  return { simulation: read("simulation"), mutants: read("mutants"), torture: read("torture") };
}

/**
 * Returns the page with its results block rendered from `runs`.
 * @throws Error if the page has no results block, the runs are from different commits, or one compared no rows.
 */
export function renderResults(page: string, runs: SavedRuns): string {
  if (!BLOCK.test(page)) throw new Error("Cannot generate the results table: the page has no <!-- results --> block.");
  return page.replace(BLOCK, () => `<!-- results -->\n\n${renderTable(runs)}\n\n<!-- end -->`);
}

function renderTable({ simulation, mutants, torture }: SavedRuns): string {
  const commits = [...new Set([simulation, mutants, torture].flatMap((run) => run?.commit ?? []))];
  if (commits.length === 0) return "No run has been recorded.";
  if (commits.length > 1) {
    throw new Error(`Cannot combine runs from different commits (${commits.join(", ")}). Repeat them on one commit.`);
  }
  const rows = [
    ["Test", "Size", "Result"],
    ["---", "---", "---"],
    ...(simulation === undefined ? [] : [simulationRow(simulation)]),
    ...(mutants === undefined ? [] : [mutationRow(mutants)]),
    ...(torture === undefined ? [] : [tortureRow(torture)]),
  ];
  return `One run of each test on commit ${commits[0]}:\n\n${rows.map((row) => `| ${row.join(" | ")} |`).join("\n")}`;
}

function simulationRow({ histories, firstSeed, failedSeeds, limitSeeds }: SimulationRun): string[] {
  const limits = limitSeeds === undefined ? "" : `, ${count(limitSeeds.length)} met a reported limit`;
  return [
    "Simulation",
    `${count(histories)} histories from seed ${firstSeed}`,
    `${count(failedSeeds.length)} failed${limits}`,
  ];
}

function mutationRow({ total, firstSeed, detectedBy }: MutationRun): string[] {
  const tested = Object.values(detectedBy);
  const bySeed = tested.filter((by) => typeof by === "number").length;
  const byTest = tested.filter((by) => typeof by === "string").length;
  return [
    "Mutation",
    `${tested.length} of ${total} mutants from seed ${firstSeed}`,
    `${bySeed} detected by histories, ${byTest} by unit tests`,
  ];
}

function tortureRow({ seed, seconds, nodes, commits, faults, keys, lost, violations }: TortureRun): string[] {
  if (!keys) throw new Error("Cannot report a torture run that compared no rows. Repeat it on an idle machine.");
  // The fault counters also record copies taken for a later rollback, and faults that the machine did not support.
  const injected = Object.entries(faults).filter(([kind]) => kind !== "copy taken" && !kind.endsWith("skipped"));
  const faultCount = injected.reduce((sum, [, times]) => sum + times, 0);
  return [
    "Torture",
    `${count(seconds)} s with seed ${seed}: ${nodes.length} nodes, ${count(commits)} commits, ${
      count(faultCount)
    } faults`,
    `${count(lost)} rows lost, ${count(violations.length)} violations`,
  ];
}

function count(value: number): string {
  return value.toLocaleString("en-US");
}

if (import.meta.main) writeFileSync(TESTING_PAGE, renderResults(readFileSync(TESTING_PAGE, "utf8"), readSavedRuns()));
