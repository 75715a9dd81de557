/** Keeps the durations of earlier runs, by which the runner orders the files and divides them among shards. */
import { readFileSync, writeFileSync } from "node:fs";
import type { RunSummary } from "./test_results.ts";
import type { Suite } from "./test_suites.ts";

const FILE = new URL("test_durations.json", import.meta.url);
const UNRECORDED_SECONDS = 30;

/** The seconds of each file by suite. A file takes longer in the soak suite if it has `soakOnly` tests. */
export type Durations = Readonly<Record<Suite, RunSummary["seconds"]>>;

export function readDurations(): Durations {
  return JSON.parse(readFileSync(FILE, "utf8"));
}

export function writeDurations(durations: Durations): void {
  writeFileSync(FILE, `${JSON.stringify(durations, null, 2)}\n`);
}

export function estimateDuration(durations: Durations, suite: Suite, file: string): number {
  return durations[suite][file] ?? durations.integration[file] ?? durations.fast[file] ?? UNRECORDED_SECONDS;
}

/** Replaces the durations of the suites that have run. A file that ran on several runtimes gets its longest time. */
export function updateDurations(
  durations: Durations,
  runs: readonly Pick<RunSummary, "suite" | "seconds">[],
): Durations {
  const updated = { ...durations };
  for (const [suite, ofSuite] of Map.groupBy(runs, ({ suite }) => suite)) {
    if (suite === undefined) continue;
    const longest = new Map<string, number>();
    for (const [file, seconds] of ofSuite.flatMap((run) => Object.entries(run.seconds))) {
      longest.set(file, Math.max(seconds, longest.get(file) ?? 0));
    }
    updated[suite] = Object.fromEntries([...longest].sort());
  }
  return updated;
}
