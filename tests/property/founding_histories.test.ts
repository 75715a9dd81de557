/**
 * Runs the founding decision of --peers on a model of machines that start at once, crash, lose their disks and are
 * partitioned, while any step can take very long. The disks must never hold two clusters, and a new cluster must
 * ignore neither the backup nor the data on a disk.
 */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { type MemberReply, WaitingNode } from "../../src/app/founding_decision.ts";
import type { Holdings, PeerAnswer } from "../../src/broker/gateway/peer_secret.ts";
import type { PeerReply } from "../../src/broker/gateway/peer_survey.ts";
import { Random } from "../harness/runner/random.ts";
import { forEachSeed } from "../harness/runner/seeds.ts";

const FAULTY_STEPS = 1_000;
const RECOVERY_STEPS = 2_000;
const MAX_DELAY_EXPONENT = 10;
const CONTENTS = ["uploads", "schema", "unreplicated data", "rows"] as const;

/** Its identity changes with each start, which cancels the steps of the previous process. */
interface Process {
  waiting?: WaitingNode | undefined;
  /** What it found before its latest survey. */
  holdings?: Holdings;
}

interface Machine {
  readonly name: string;
  /** The cluster whose membership is on the disk. */
  cluster?: string | undefined;
  contents: Holdings["contents"];
  /** It has had data from the beginning. Data that arrives later may come too late for a survey. */
  keepsFirstData: boolean;
  startsOver: boolean;
  readonly hasStore: boolean;
  process: Process;
  /** Only machines on the same side of the partition reach each other. */
  side: number;
}

class World {
  readonly machines: readonly Machine[];
  #steps: { readonly time: number; readonly run: () => void }[] = [];
  #now = 0;
  #founded = 0;
  #isStoreReadable = true;
  readonly #hasBackup: boolean;
  readonly #violations: string[] = [];

  constructor(private readonly random: Random) {
    this.#hasBackup = random.below(2) === 0;
    this.machines = [..."abcd".slice(0, 2 + random.below(3))].map((name) => ({
      name,
      contents: random.pick(["nothing", ...CONTENTS] as const),
      keepsFirstData: false,
      startsOver: false,
      hasStore: random.below(4) > 0,
      process: {},
      side: 0,
    }));
    for (const machine of this.machines) {
      machine.keepsFirstData = hasData(machine);
      this.#restart(machine);
    }
  }

  async advance(): Promise<void> {
    const step = this.#steps.sort((a, b) => a.time - b.time).shift();
    if (step === undefined) return;
    this.#now = step.time;
    step.run();
    await setImmediate();
    const clusters = new Set(this.machines.flatMap(({ cluster }) => cluster ?? []));
    assert.ok(clusters.size <= 1, `the disks hold ${[...clusters].join(" and ")}`);
    assert.deepEqual(this.#violations, []);
  }

  injectFault(): void {
    const machine = this.random.pick(this.machines);
    const fault = this.random.pick(["crash", "disk", "file", "store", "partition", "repair"] as const);
    if (fault === "partition") machine.side = 1;
    else if (fault === "repair") this.repairNetwork();
    else if (fault === "file") replaceContents(machine, this.random.pick(CONTENTS));
    else if (fault === "store") this.#isStoreReadable = false;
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
    this.#isStoreReadable = true;
  }

  /** Does what the nodes ask for if a disk competes with the backup. */
  chooseData(): void {
    const holders = this.machines.filter(hasData);
    if (!this.#hasBackup || holders.length === 0) return;
    if (this.random.below(2) === 0) this.random.pick(holders).startsOver = true;
    else for (const machine of holders) replaceContents(machine, "nothing");
  }

  #loseDisk(machine: Machine): void {
    machine.cluster = undefined;
    replaceContents(machine, "nothing");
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
      process.holdings = { contents: machine.contents, backup: this.#findBackup(machine) };
      process.waiting ??= new WaitingNode(() => process.holdings!);
      const decision = await process.waiting.decide(() => this.#survey(machine, pause));
      if (decision.action === "found") this.#checkFounder(machine, process.holdings);
      await pause();
      if (decision.action === "wait") continue;
      process.waiting = undefined;
      await pause();
      const cluster = decision.action === "join" ? this.#admit(machine, decision.members) : `${++this.#founded}`;
      await pause();
      machine.cluster = cluster;
    }
  }

  #findBackup({ startsOver, hasStore }: Machine): Holdings["backup"] {
    if (startsOver) return "declined";
    if (hasStore && !this.#isStoreReadable) return "unknown";
    return hasStore && this.#hasBackup ? "found" : "none";
  }

  #checkFounder({ name, hasStore }: Machine, holdings: Holdings): void {
    const mustRestore = this.#hasBackup && this.machines.some(({ hasStore }) => hasStore);
    if (mustRestore && holdings.backup !== "declined" && (hasData(holdings) || !hasStore)) {
      this.#violations.push(`${name} has ignored the backup`);
    }
    if (!hasData(holdings) && this.machines.some((machine) => machine.keepsFirstData)) {
      this.#violations.push(`${name} has ignored the data of another machine`);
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

function replaceContents(machine: Machine, contents: Holdings["contents"]): void {
  machine.contents = contents;
  machine.keepsFirstData &&= hasData(machine);
}

function hasData({ contents }: Pick<Holdings, "contents">): boolean {
  return contents === "rows" || contents === "unreplicated data";
}

function readAnswer({ cluster, process }: Machine): PeerAnswer | undefined {
  if (cluster !== undefined) return { state: "member", authority: "", cluster, isRevoked: false };
  return process.waiting?.answer();
}

test("machines with one list never hold two clusters or ignore their data, and all join one once the faults end", () =>
  forEachSeed(100, async (seed) => {
    const random = new Random(seed);
    const world = new World(random);
    for (let step = 0; step < FAULTY_STEPS; step++) {
      if (random.below(20) === 0) world.injectFault();
      if (random.below(2) === 0) world.loseSpareDisk();
      await world.advance();
    }
    world.repairNetwork();
    world.chooseData();
    for (let step = 0; step < RECOVERY_STEPS; step++) await world.advance();
    assert.deepEqual(world.machines.filter(({ cluster }) => cluster === undefined), []);
  }));
