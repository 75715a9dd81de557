/**
 * Runs one history: starts a cluster, performs random actions, ends all faults and checks that the cluster converges.
 */
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { Random } from "../random.ts";
import { act, brokerIsBack, drawPause } from "./actions.ts";
import { mendDifference } from "./verification.ts";
import { Killed } from "./connection.ts";
import type { Counters } from "./counters.ts";
import { atRest, decideEmptied } from "./final_checks.ts";
import { CALM } from "./link.ts";
import { goBack } from "./restoring.ts";
import { drawSetting } from "./scenario.ts";
import { Violation } from "./violation.ts";
import { settled } from "./virtual_time.ts";
import { type Trace, World } from "./world.ts";

/** The time limit for the first start of all nodes. */
const START_MS = 60_000;
/** The time limit for the cluster to settle after the last action. */
const REST_MS = 600_000;
const REST_POLL_MS = 500;
/** One seed in this many runs verification, which needs ten times as many messages. */
const COMPARED = 8;
const COMPARISONS = 3;
/** One seed in this many restores the cluster to an earlier state. */
const RESTORED = 8;
const RESTORES = 3;
/** One seed in this many replicates the schema, if its history has migrations. */
const TRAVELLING = 12;
/** The weight of stream purges when resyncs are enabled. */
const PURGES = 4;

/**
 * Limits the application writes that are interleaved with Marmot's statements between two actions. Each write makes all
 * nodes run more statements, so without a limit a large cluster would never finish.
 */
const BETWEEN = 3;

/** The prefix of a failure that is an error in the simulation, as opposed to a violated invariant. */
export const BROKEN = "simulation error";

export interface HistoryOptions {
  readonly seed: number;
  /** The maximum number of actions. */
  readonly steps?: number;
  readonly trace?: Trace;
  /** Purges streams, and lets nodes that lack messages resync from a peer. */
  readonly heals?: boolean;
}

export interface HistoryResult {
  readonly seed: number;
  readonly steps: number;
  /** A hash of everything that happened. */
  readonly digest: string;
  readonly counters: Counters;
  readonly failure: string | undefined;
  /** The number of actions that reproduce the failure. */
  readonly failedAt: number;
}

/**
 * The running history. An unhandled rejection is a violation because it would end a real process, unless the process
 * was already killed.
 */
let current: World | undefined;
process.on("unhandledRejection", (error) => {
  if (!(error instanceof Killed)) current?.violated(new Violation(`unhandled rejection: ${(error as Error).stack}`));
});

export async function runHistory({ seed, steps, trace, heals = false }: HistoryOptions): Promise<HistoryResult> {
  const random = new Random(seed);
  const drawn = drawSetting(random, seed % TRAVELLING === 0);
  // Triggers and schema changes alter the result of a restore. The end-to-end tests cover those cases.
  const isRestored = seed % RESTORED === 1 && (drawn.kind === "rows" || drawn.kind === "stream");
  const weights = {
    ...drawn.weights,
    compare: seed % COMPARED === 0 ? COMPARISONS : 0,
    restore: isRestored ? RESTORES : 0,
  };
  const setting = { ...drawn, weights: heals ? { ...weights, loseTail: 0, purge: PURGES } : weights };
  const folder = mkdtempSync(join(existsSync("/dev/shm") ? "/dev/shm" : tmpdir(), "marmot-sim-"));
  const world = current = new World(random, setting, folder, trace, heals);
  let step = 0;
  let failure: string | undefined;
  try {
    trace?.(setting.sql.join(";\n"));
    trace?.(JSON.stringify({ ...setting, sql: undefined, tables: undefined }));
    await begin(world);
    world.begun = true;
    for (const { weather } of world.nodes) Object.assign(weather, setting.weather);
    for (; step < Math.min(steps ?? Infinity, setting.steps); step++) {
      trace?.(`--- step ${step + 1}`);
      world.between = BETWEEN;
      await world.run(world.time.now + drawPause(world));
      world.note(`${await act(world)} ${world.time.events} ${random.next()}`);
      await settled();
      world.afterEvent();
    }
    await end(world);
  } catch (error) {
    failure = error instanceof Violation ? error.message : `${BROKEN}: ${(error as Error).stack}`;
    trace?.(failure);
  } finally {
    world.counters.add("events", world.time.events);
    world.counters.add("virtual seconds", Math.round(world.time.now / 1000));
    world.close();
    await settled();
    rmSync(folder, { recursive: true, force: true });
  }
  // A failure during the pause before an action recurs only if that action is included.
  const failedAt = Math.min(step + 1, setting.steps);
  return { seed, steps: step, digest: world.digest, counters: world.counters, failure, failedAt };
}

async function begin(world: World): Promise<void> {
  const limit = world.time.now + START_MS;
  while (!world.nodes.every(({ isInstalled, process }) => isInstalled && process?.started)) {
    if (world.time.now >= limit) throw new Violation("the nodes did not start");
    await world.run(world.time.now + 10);
  }
}

/** Ends all faults and waits for the cluster to settle. Delayed messages may still arrive. */
async function end(world: World): Promise<void> {
  world.ending = true;
  for (const twin of world.twins) twin.kill();
  brokerIsBack(world);
  for (const node of world.nodes) {
    Object.assign(node.weather, CALM);
    node.setAway(false);
    node.fault = undefined;
    if (node.alive !== undefined) node.alive.fuse = undefined;
    else node.start();
  }
  const limit = world.time.now + REST_MS;
  let decision = limit - REST_MS / 2;
  for (;;) {
    await world.run(world.time.now + REST_POLL_MS);
    for (const node of world.nodes) {
      if (node.alive === undefined) node.start();
      const left = world.setting.migrations === undefined ? undefined : world.setting.later[node.changes];
      if (left !== undefined) node.application.change(left);
    }
    const unrest = atRest(world);
    if (unrest === undefined && await goBack(world)) continue;
    if (unrest === undefined && (world.isMended || !await mendDifference(world))) return;
    if (world.time.now >= decision) {
      decideEmptied(world);
      decision = Infinity;
    }
    if (world.time.now >= limit) throw new Violation(`the cluster did not settle: ${unrest}`);
  }
}
