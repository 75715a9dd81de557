/** Defines the faults that the torture test injects into nodes, brokers and network links. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Random } from "../random.ts";
import { BROKERS, type HurtBrokers } from "./brokers.ts";
import type { Link, Way } from "./link.ts";
import type { Restore, TortureNode } from "./node.ts";

/** The components that faults can target. `pause` returns early when the fault phase ends. */
export interface Victims {
  readonly nodes: readonly TortureNode[];
  readonly brokers: HurtBrokers;
  pause(ms: number): Promise<void>;
}

export interface Fault {
  /** The name under which the fault is counted. It is a key in docs/test-results/torture.json. */
  readonly kind: string;
  /** The resources that the fault needs exclusively. */
  readonly needs: readonly string[];
  /** Injects the fault, waits, and reverts it. */
  run(): Promise<void>;
}

type Draw = (victims: Victims, random: Random) => Fault;

const SHORT_MS = 1_500;
const LONG_MS = 7_000;
const LOSS_STEPS = 12;
const WHOLE_MS = 90_000;
const LOOK_MS = 500;

function between(random: Random, low: number, high: number): number {
  return low + random.below(high - low);
}

function linkNeeds(links: readonly Link[]): string[] {
  return links.map(({ name }) => `link ${name}`);
}

function drawNode({ nodes }: Victims, random: Random): TortureNode {
  return random.pick(nodes);
}

/**
 * Picks links that fail together: a node's links to one or all brokers, a broker's routes, or all of a broker's links.
 */
function drawLinks({ nodes, brokers }: Victims, random: Random): Link[] {
  const broker = random.below(BROKERS);
  const routes = brokers.routes.filter(({ name }) => name.includes(`n${broker + 1}`));
  const clients = nodes.map(({ setup }) => setup.links[broker]!);
  const node = random.pick(nodes);
  return random.pick([[...node.setup.links], [...node.setup.links], [node.setup.links[broker]!], routes, [
    ...routes,
    ...clients,
  ]]);
}

function killMarmot(victims: Victims, random: Random): Fault {
  const node = drawNode(victims, random);
  const [ms, how] = [random.below(SHORT_MS), random.pick(["kill", "kill", "kill", "stop"] as const)];
  return {
    kind: how === "kill" ? "Marmot killed" : "Marmot stopped",
    needs: [`marmot ${node.name}`],
    async run() {
      await node.endMarmot(how);
      await victims.pause(ms);
      await node.startMarmot();
    },
  };
}

function freezeMarmot(victims: Victims, random: Random): Fault {
  const [node, ms] = [drawNode(victims, random), between(random, 200, LONG_MS)];
  return {
    kind: "Marmot frozen",
    needs: [`marmot ${node.name}`],
    async run() {
      node.freeze();
      await victims.pause(ms);
      node.thaw();
    },
  };
}

function killApplications(victims: Victims, random: Random): Fault {
  const [node, ms] = [drawNode(victims, random), random.below(SHORT_MS)];
  return {
    kind: "application killed",
    needs: [`applications ${node.name}`],
    async run() {
      await node.killApplications();
      await victims.pause(ms);
      if (node.isBehind && await node.caughtUp()) node.trust();
      await node.startApplications();
    },
  };
}

/** The freeze may happen inside a transaction, which blocks all other writers until it ends. */
function freezeApplications(victims: Victims, random: Random): Fault {
  const [node, ms] = [drawNode(victims, random), between(random, 200, LONG_MS)];
  return {
    kind: "application frozen",
    needs: [`applications ${node.name}`],
    async run() {
      node.signalApplications("SIGSTOP");
      await victims.pause(ms);
      node.signalApplications("SIGCONT");
    },
  };
}

function restore(victims: Victims, random: Random): Fault {
  const [node, choice, ms] = [drawNode(victims, random), random.below(100), random.below(SHORT_MS)];
  const how = random.pick<Restore>(["down", "file", "backup"]);
  const everything = [`marmot ${node.name}`, `applications ${node.name}`, `database ${node.name}`];
  if (!node.hasCopy) return copy(victims, random);
  return {
    kind: how === "down" ? "older copy put back" : `older copy put back under Marmot (${how})`,
    needs: everything,
    async run() {
      if (how === "down") await node.endMarmot(choice % 2 === 0 ? "kill" : "stop");
      await node.killApplications();
      await node.restore(how, choice);
      await victims.pause(ms);
      // Start Marmot and the applications in either order.
      if (how === "down" && choice % 3 === 0) await node.startMarmot();
      await node.startApplications();
      if (how === "down" && choice % 3 !== 0) await node.startMarmot();
    },
  };
}

/** Replaces a node with a fresh clone. Only one replacement runs at a time, so that a source for the clone remains. */
function replace(victims: Victims, random: Random): Fault {
  const [node, ms] = [drawNode(victims, random), random.below(SHORT_MS)];
  return {
    kind: "thrown away and replaced",
    needs: ["replacement", `marmot ${node.name}`, `applications ${node.name}`, `database ${node.name}`],
    async run() {
      await node.share();
      await victims.pause(ms);
      await node.replace();
      await node.startApplications();
    },
  };
}

function copy(victims: Victims, random: Random): Fault {
  const node = drawNode(victims, random);
  return { kind: "copy taken", needs: [`database ${node.name}`], run: () => node.copy() };
}

/** Creates a fault that takes down one broker, or two, which loses the quorum. */
function brokersAway(
  how: "killed" | "frozen",
  count: 1 | 2,
  leave: (brokers: HurtBrokers, place: number) => unknown,
  comeBack: (brokers: HurtBrokers, place: number) => unknown,
): Draw {
  return (victims, random) => {
    const { brokers } = victims;
    const first = random.below(BROKERS);
    const places = Array.from({ length: count }, (_, i) => (first + i) % BROKERS);
    const ms = between(random, 500, LONG_MS);
    return {
      kind: `${count === 1 ? "broker" : "two brokers"} ${how}`,
      needs: places.map((place) => `broker ${place}`),
      async run() {
        await Promise.all(places.map((place) => leave(brokers, place)));
        await victims.pause(ms);
        await Promise.all(places.map((place) => comeBack(brokers, place)));
      },
    };
  };
}

const killBrokers = (count: 1 | 2): Draw =>
  brokersAway(
    "killed",
    count,
    (brokers, place) => brokers.kill(place),
    (brokers, place) => brokers.restart(place),
  );

const freezeBrokers = (count: 1 | 2): Draw =>
  brokersAway(
    "frozen",
    count,
    (brokers, place) => brokers.freeze(place),
    (brokers, place) => brokers.thaw(place),
  );

function partition(victims: Victims, random: Random): Fault {
  const links = drawLinks(victims, random);
  const [ms, stalls, cuts] = [between(random, 500, LONG_MS), random.below(2) === 0, random.below(2) === 0];
  return {
    kind: "partition",
    needs: linkNeeds(links),
    async run() {
      for (const link of links) {
        if (!stalls) link.refuse();
        else for (const way of ["forward", "backward"] as const) link.stall(way);
      }
      await victims.pause(ms);
      heal(links, cuts);
    },
  };
}

function oneWay(victims: Victims, random: Random): Fault {
  const links = drawLinks(victims, random);
  const [ms, way] = [between(random, 500, LONG_MS), random.pick<Way>(["forward", "backward"])];
  const cuts = random.below(2) === 0;
  return {
    kind: "one-way partition",
    needs: linkNeeds(links),
    async run() {
      for (const link of links) link.stall(way);
      await victims.pause(ms);
      heal(links, cuts);
    },
  };
}

function delay(victims: Victims, random: Random): Fault {
  const links = drawLinks(victims, random);
  const [ms, most] = [between(random, 1_000, LONG_MS), between(random, 20, 400)];
  return {
    kind: "delay",
    needs: linkNeeds(links),
    async run() {
      for (const link of links) link.delay(most / 2, most / 2);
      await victims.pause(ms);
      heal(links, false);
    },
  };
}

/** Simulates packet loss as TCP exposes it: delayed data and dropped connections. */
function loss(victims: Victims, random: Random): Fault {
  const links = drawLinks(victims, random);
  const steps = Array.from({ length: LOSS_STEPS }, () => ({ ms: random.below(600), what: random.below(4) }));
  return {
    kind: "loss",
    needs: linkNeeds(links),
    async run() {
      for (const { ms, what } of steps) {
        if (what === 0) { for (const link of links) link.cut(); }
        else if (what === 1) { for (const link of links) link.stall("forward"); }
        else if (what === 2) { for (const link of links) link.stall("backward"); }
        else heal(links, false);
        await victims.pause(ms);
      }
      heal(links, false);
    },
  };
}

function heal(links: readonly Link[], cuts: boolean): void {
  for (const link of links) {
    // Buffered data is either lost with its connection or delivered late.
    if (cuts) link.cut();
    link.heal();
  }
}

/**
 * Destroys a node once it has published all of its changes, and joins a new node to replace it. Use this fault only
 * with embedded brokers and while no other fault is active.
 */
export function replaceMember(victims: Victims, random: Random): Fault {
  const node = drawNode(victims, random);
  return {
    kind: "member thrown away and replaced",
    needs: [`node ${node.name}`],
    async run() {
      const others = victims.nodes.filter((other) => other !== node);
      // Query all other nodes, because a node without a broker does not report the brokers.
      const isWhole = async () => (await Promise.all(others.map((other) => other.hasBrokers(BROKERS)))).includes(true);
      await node.killApplications();
      // Do not remove another broker until the previous one has been replaced.
      const started = performance.now();
      while (!await node.caughtUp() || !await isWhole()) {
        if (performance.now() - started > WHOLE_MS) {
          const nodes = await Promise.all(others.map((other) => other.nodes()));
          throw new Error(`The broker cluster did not recover although no fault is active:\n${nodes.join("\n")}`);
        }
        await sleep(LOOK_MS);
      }
      await node.throwAway();
      await node.join(random.pick(others));
      await node.startApplications();
    },
  };
}

function fullDisk(victims: Victims, random: Random): Fault {
  const ms = between(random, 500, LONG_MS);
  const node = victims.nodes.find(({ setup }) => setup.disk !== undefined);
  if (node === undefined) return { kind: "disk full: skipped", needs: [], run: () => Promise.resolve() };
  const { disk } = node.setup;
  return {
    kind: "disk full",
    needs: [`database ${node.name}`],
    async run() {
      await node.emptyWal();
      await disk!.fill();
      await victims.pause(ms);
      await disk!.free();
    },
  };
}

/** The faults that require external brokers. In these lists, repeating a fault increases its probability. */
const LINKED_DRAWS: readonly Draw[] = [replace, partition, partition, oneWay, oneWay, delay, loss];
const DRAWS: readonly Draw[] = [
  ...[killMarmot, killMarmot, killMarmot, freezeMarmot, freezeMarmot],
  ...[killApplications, killApplications, killApplications, freezeApplications, freezeApplications],
  ...[copy, copy, restore, restore],
  ...[killBrokers(1), killBrokers(1), killBrokers(2), freezeBrokers(1), freezeBrokers(2)],
  ...LINKED_DRAWS,
  fullDisk,
];
/** Embedded brokers discover each other's addresses, so their connections cannot be routed through links. */
const OWN_DRAWS: readonly Draw[] = DRAWS.filter((draw) => !LINKED_DRAWS.includes(draw));

export function drawFault(victims: Victims, random: Random): Fault {
  return random.pick(victims.brokers.routes.length > 0 ? DRAWS : OWN_DRAWS)(victims, random);
}
