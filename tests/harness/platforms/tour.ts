/** Runs the tour of everyday tasks, and prints one line for each step. As a program, it takes the path of a JSON plan. */
import { readFileSync } from "node:fs";
import process from "node:process";
import { errorMessage } from "../../../src/core/errors.ts";
import { WAIT_TIMEOUT_MS } from "../runner/process.ts";
import { tempFolder } from "../runner/tmp.ts";
import { Machine, type Platform } from "./machine.ts";
import { type Step, STEPS, type Tour } from "./tour_steps.ts";

const EMULATED_TIMEOUT_MS = 900_000;

export interface TourPlan extends Pick<Tour, "role" | "isEmulated"> {
  readonly server: Platform;
  readonly node: Platform;
  /** The names of the steps to run, by default all. */
  readonly steps?: readonly string[] | undefined;
}

/** Returns true if all steps have passed. */
export async function runTour({ role, isEmulated, steps = Object.keys(STEPS), ...plan }: TourPlan): Promise<boolean> {
  const unknown = steps.find((name) => !(name in STEPS));
  if (unknown !== undefined) throw new Error(`Unknown step ${unknown}. Use ${Object.keys(STEPS).join(", ")}.`);
  await using folder = await tempFolder();
  await using stack = new AsyncDisposableStack();
  const machines: Machine[] = [];
  const addMachine = (name: string, platform = plan.node) => {
    const machine = new Machine(folder.file(name), platform, isEmulated ? EMULATED_TIMEOUT_MS : WAIT_TIMEOUT_MS);
    machines.push(stack.use(machine));
    return machine;
  };
  const [server, node] = [addMachine("server", plan.server), addMachine("node")];
  const tour: Tour = { server, node, role, isEmulated, items: [], addMachine };
  const failed: Step[] = [];
  for (const [name, step] of Object.entries(STEPS)) {
    if (!steps.includes(name) || step.appliesTo?.(tour) === false) continue;
    // After a failure, the cluster's state is unknown.
    if (!step.isAlone && failed.some(({ isAlone }) => !isAlone)) continue;
    // The cluster's steps come first. Even its idle nodes would slow down an emulated machine.
    if (step.isAlone) await Promise.all([server, node].map((machine) => machine[Symbol.asyncDispose]()));
    const known = machines.length;
    try {
      await step.run(tour);
      console.log(`ok   ${name}`);
    } catch (error) {
      failed.push(step);
      console.log(`FAIL ${name}: ${errorMessage(error)}`);
      const involved = step.isAlone ? machines.slice(known) : [server, node];
      for (const { folder, log } of involved) console.log(`--- ${folder}\n${log}`);
    }
  }
  return failed.length === 0;
}

if (import.meta.main) process.exit(await runTour(JSON.parse(readFileSync(process.argv[2]!, "utf8"))) ? 0 : 1);
