/** Defines a scenario for a real application, its saved result, and the rule that decides whether it passed. */
import type { FindingKind } from "../../../src/doctor/findings.ts";
import type { Deployment } from "./deployment.ts";
import type { Fact, Ledger, Unconfirmed } from "./ledger.ts";

export interface ScenarioContext {
  readonly deployment: Deployment;
  readonly ledger: Ledger;
  readonly log: (line: string) => void;
}

/** What the application shows after the nodes have converged. */
export interface Observation {
  readonly version: string;
  /** The facts that each node shows. */
  readonly facts: readonly (readonly Fact[])[];
  /** Damage other than lost writes. A key completes a count, as in "3 jobs ran twice". */
  readonly anomalies?: Readonly<Record<string, number>>;
  /** Effects of a fault that the guide documents as a limit. They are reported, but fail no scenario. */
  readonly sideEffects?: Readonly<Record<string, number>>;
}

export interface Scenario {
  readonly name: string;
  readonly application: string;
  /** How the application is deployed, for the compatibility table. */
  readonly setup: string;
  /**
   * A supported setup must lose nothing. An unsupported one must cause damage, which proves that the workload detects
   * damage.
   */
  readonly supported: boolean;
  /** Runs `marmot serve` on three machines that join by invitation and have their own brokers. This requires root. */
  readonly isServed?: boolean;
  /** Runs `marmot run` without the proxy on such machines, as the sidecar's production guide does. */
  readonly isSidecar?: boolean;
  /** The tables that `marmot doctor` must report at the end, on every node. */
  readonly warnings?: Readonly<Partial<Record<FindingKind, readonly string[]>>>;
  run(context: ScenarioContext): Promise<Observation>;
}

/** Its keys are stored in docs/test-results/applications.json. */
export interface ScenarioResult extends Pick<Scenario, "name" | "application" | "setup" | "supported"> {
  readonly commit: string;
  readonly version: string;
  readonly confirmed: number;
  readonly unconfirmed: Readonly<Unconfirmed>;
  readonly lost: readonly Fact[];
  readonly anomalies: Readonly<Record<string, number>>;
  readonly sideEffects: Readonly<Record<string, number>>;
  /** The kinds of errors that `marmot doctor` reports at the end. */
  readonly doctorErrors: readonly string[];
}

/** Returns the reasons why a result does not meet its scenario's expectation. */
export function listFailures({ supported, confirmed, lost, anomalies, doctorErrors }: ScenarioResult): string[] {
  if (confirmed === 0) return ["no write was confirmed"];
  const damage = [...lost.map((fact) => `lost: ${fact}`), ...describeAnomalies(anomalies)];
  if (supported) return [...damage, ...doctorErrors.map((kind) => `marmot doctor reports ${kind}`)];
  return damage.length > 0 ? [] : ["the setup is documented as unsupported, but the workload found no damage"];
}

export function describeAnomalies(anomalies: ScenarioResult["anomalies"]): string[] {
  return Object.entries(anomalies).filter(([, count]) => count > 0).map(([text, count]) => `${text}: ${count}`);
}

/** Runs `step` the given number of times, one after another. */
export async function repeat(times: number, step: () => Promise<unknown>): Promise<void> {
  for (let done = 0; done < times; done++) await step();
}
