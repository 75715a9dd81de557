/** Defines a scenario for a real application, its saved result, and the rule that decides whether it passed. */
import type { FindingKind } from "../../../src/doctor/findings.ts";
import type { Deployment } from "./deployment.ts";
import type { Fact, Ledger } from "./ledger.ts";

export interface ScenarioContext {
  readonly deployment: Deployment;
  readonly ledger: Ledger;
  readonly log: (line: string) => void;
}

/** What the application shows after the nodes have converged. */
export interface Observation {
  readonly version: string;
  /** The facts that each node's API confirms. */
  readonly facts: readonly (readonly Fact[])[];
  /** Damage other than lost writes. A key completes a count, as in "3 jobs ran twice". */
  readonly anomalies?: Readonly<Record<string, number>>;
}

export interface Scenario {
  readonly name: string;
  readonly application: string;
  /** How the application is deployed, for the compatibility table. */
  readonly setup: string;
  /**
   * A supported setup must lose nothing. An unsupported one must cause damage, which proves both that the recipe is
   * needed and that the workload detects damage.
   */
  readonly supported: boolean;
  /** The tables that `marmot doctor` must report at the end, on both nodes. */
  readonly warnings: Readonly<Partial<Record<FindingKind, readonly string[]>>>;
  run(context: ScenarioContext): Promise<Observation>;
}

/** Its keys are stored in docs/test-results/applications.json. */
export interface ScenarioResult extends Pick<Scenario, "name" | "application" | "setup" | "supported"> {
  readonly commit: string;
  readonly version: string;
  readonly acknowledged: number;
  readonly rejected: number;
  readonly lost: readonly Fact[];
  readonly anomalies: Readonly<Record<string, number>>;
  /** The kinds of errors that `marmot doctor` reports at the end. */
  readonly doctorErrors: readonly string[];
}

/** Returns the reasons why a result does not meet its scenario's expectation. */
export function listFailures({ supported, acknowledged, lost, anomalies, doctorErrors }: ScenarioResult): string[] {
  if (acknowledged === 0) return ["the application acknowledged no write"];
  const damage = [...lost.map((fact) => `lost: ${fact}`), ...describeAnomalies(anomalies)];
  if (supported) return [...damage, ...doctorErrors.map((kind) => `marmot doctor reports ${kind}`)];
  return damage.length > 0 ? [] : ["the setup is documented as unsupported, but the workload found no damage"];
}

export function describeAnomalies(anomalies: ScenarioResult["anomalies"]): string[] {
  return Object.entries(anomalies).filter(([, count]) => count > 0).map(([text, count]) => `${count} ${text}`);
}

/** Runs `step` the given number of times, one after another. */
export async function repeat(times: number, step: () => Promise<unknown>): Promise<void> {
  for (let done = 0; done < times; done++) await step();
}
