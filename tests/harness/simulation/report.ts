/** Defines the results of simulation runs and saves them as JSON. */
import { mkdirSync, writeFileSync } from "node:fs";
import { dirname } from "node:path";

/** The result of one history, as a worker process reports it. */
export interface SeedReport {
  readonly seed: number;
  readonly digest: string;
  readonly failure: string | undefined;
  readonly isLimit?: boolean;
  readonly failedAt: number;
  readonly counters: readonly (readonly [string, number])[];
}

/** The result of `simulate --seeds`. */
export interface SimulationRun {
  readonly commit: string;
  readonly firstSeed: number;
  readonly histories: number;
  readonly failedSeeds: readonly number[];
  /** The histories that have ended at a documented limit, which a node has reported. */
  readonly limitSeeds?: readonly number[];
}

/** The result of `simulate --mutants`. */
export interface MutationRun {
  readonly commit: string;
  readonly firstSeed: number;
  /** The number of mutants at that commit, including any that --only excluded. */
  readonly total: number;
  /** For each tested mutant, the first seed or the test that detected it, or null if it survived. */
  readonly detectedBy: Readonly<Record<string, number | string | null>>;
}

/** Writes a run to `path`, replacing any previous run. */
export function saveRun(path: string, run: SimulationRun | MutationRun): void {
  mkdirSync(dirname(path), { recursive: true });
  writeFileSync(path, `${JSON.stringify(run, undefined, 2)}\n`);
}
