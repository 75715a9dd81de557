/**
 * Runs the founding decision of --peers on a model of machines that start at once, crash, lose their disks and are
 * partitioned, while any step can take very long. The disks must never hold two clusters.
 */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { type MemberReply, WaitingNode } from "../../src/app/founding_decision.ts";
import type { PeerAnswer } from "../../src/broker/gateway/peer_secret.ts";
import type { PeerReply } from "../../src/broker/gateway/peer_survey.ts";
import { Random } from "../harness/runner/random.ts";
import { forEachSeed } from "../harness/runner/seeds.ts";

const FAULTY_STEPS = 1_000;
const RECOVERY_STEPS = 2_000;
const MAX_DELAY_EXPONENT = 10;

/** Its identity changes with each start, which cancels the steps of the previous process. */
interface Process {
  waiting?: WaitingNode | undefined;
}

interface Machine {
  readonly name: string;
  /** The cluster whose membership is on the disk. */
  cluster?: string | undefined;
  hasRows: boolean;
  process: Process;
  /** Only machines on the same side of the partition reach each other. */
  side: number;
}

class World {
  readonly machines: readonly Machine[];
  #steps: { readonly time: number; readonly run: () => void }[] = [];
  #now = 0;
  #founded = 0;

  constructor(private readonly random: Random) {
    this.machines = [..."abcd".slice(0, 2 + random.below(3))].map((name) => ({
      name,
      hasRows: false,
      process: {},
      side: 0,
    }));
    for (const machine of this.machines) this.#restart(machine);
  }

  async advance(): Promise<void> {
    const step = this.#steps.sort((a, b) => a.time - b.time).shift();
    if (step === undefined) return;
    this.#now = step.time;
    step.run();
    await setImmediate();
    const clusters = new Set(this.machines.flatMap(({ cluster }) => cluster ?? []));
    assert.ok(clusters.size <= 1, `the disks hold ${[...clusters].join(" and ")}`);
  }

  injectFault(): void {
    const machine = this.random.pick(this.machines);
    const fault = this.random.pick(["crash", "disk", "rows", "partition", "repair"] as const);
    if (fault === "partition") machine.side = 1;
    else if (fault === "repair") this.repairNetwork();
    else if (fault === "rows") machine.hasRows = true;
    else if (fault === "crash") this.#restart(machine);
    else this.#loseDisk(machine);
  }

  /** Moves the cluster towards a single member, which a survey in progress may have found empty. */
  loseSpareDisk(): void {
    const members = this.machines.filter(({ cluster }) => cluster !== undefined);
    if (members.length > 1) this.#loseDisk(this.random.pick(members));
  }

  repairNetwork(): void {
    for (const machine of this.machines) machine.side = 0;
  }

  #loseDisk(machine: Machine): void {
    machine.cluster = undefined;
    machine.hasRows = false;
    this.#restart(machine);
  }

  #restart(machine: Machine): void {
    machine.process = {};
    void this.#run(machine);
  }

  /** Follows `resolvePeerMembership`. */
  async #run(machine: Machine): Promise<void> {
    const { process } = machine;
    const pause = () => this.#pause(() => machine.process === process);
    await pause();
    while (machine.cluster === undefined) {
      process.waiting ??= new WaitingNode(() => machine.hasRows);
      const decision = await process.waiting.decide(() => this.#survey(machine, pause));
      await pause();
      if (decision.action === "wait") continue;
      process.waiting = undefined;
      await pause();
      const cluster = decision.action === "join" ? this.#admit(machine, decision.members) : `${++this.#founded}`;
      await pause();
      machine.cluster = cluster;
    }
  }

  #survey(from: Machine, pause: () => Promise<void>): Promise<PeerReply[]> {
    return Promise.all(this.machines.map(async (to): Promise<PeerReply> => {
      await pause();
      const answer = from.side === to.side ? readAnswer(to) : undefined;
      await pause();
      return { ...answer ?? { state: "unknown", reason: "no answer" }, name: to.name, address: to.name };
    }));
  }

  #admit(machine: Machine, [member]: readonly MemberReply[]): string | undefined {
    const { side, cluster } = this.machines.find(({ name }) => name === member!.name)!;
    return side === machine.side ? cluster : undefined;
  }

  /** Never returns to a process that has ended. */
  #pause(isAlive: () => boolean): Promise<void> {
    const time = this.#now + 2 ** (this.random.next() ** 3 * MAX_DELAY_EXPONENT);
    return new Promise((resolve) => this.#steps.push({ time, run: () => isAlive() && resolve() }));
  }
}

function readAnswer({ cluster, process }: Machine): PeerAnswer | undefined {
  if (cluster !== undefined) return { state: "member", authority: "", cluster, isRevoked: false };
  return process.waiting?.answer();
}

test("machines with one list never hold two clusters, and all join one once the faults end", () =>
  forEachSeed(100, async (seed) => {
    const random = new Random(seed);
    const world = new World(random);
    for (let step = 0; step < FAULTY_STEPS; step++) {
      if (random.below(20) === 0) world.injectFault();
      if (random.below(2) === 0) world.loseSpareDisk();
      await world.advance();
    }
    world.repairNetwork();
    for (let step = 0; step < RECOVERY_STEPS; step++) await world.advance();
    assert.deepEqual(world.machines.filter(({ cluster }) => cluster === undefined), []);
  }));
