/** Defines a mutant: an edit to a copy of src/ that injects a bug, to verify that the simulation detects it. */
import type { Focus } from "./focus.ts";
import type { Feature } from "./sidecar/scenario.ts";

export interface Mutant {
  readonly name: string;
  /** The rule that the edit breaks. */
  readonly rule: string;
  readonly file: string;
  /** The text to replace. It must occur exactly once in the file. */
  readonly from: string;
  readonly to: string;
  /** Restricts the search to the histories that exercise the rule. */
  readonly focus?: Focus;
  /** The flag of the only histories that exercise the rule. */
  readonly mode?: "--lease" | "--site" | "--sidecar";
  /** The features that every sidecar history of the search has. */
  readonly features?: readonly Feature[];
  /** The unit test, such as "unit/replication/stream/publish", that must detect the mutant because random histories rarely do. */
  readonly test?: string;
}

export function mutant(name: string, rule: string, file: string, from: string, to: string): Mutant {
  return { name, rule, file: `src/${file}.ts`, from, to };
}
