/** Defines the application writes, operator commands and faults of a history, and picks among them by weight. */
import { MarmotError } from "../../../src/core/errors.ts";
import { cloneNode } from "./cloning.ts";
import { compareTables } from "./verification.ts";
import type { SimulatedNode } from "./node.ts";
import { takenBy } from "./operator.ts";
import { restore } from "./restoring.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

const MOST_NODES = 8;
/** The upper bounds from which a pause between actions is drawn. */
const PAUSES = [0, 0.5, 3, 3, 20, 20, 100, 100, 400, 1_500];
const LONG_PAUSE_MS = 20_000;
/** Longer than a lock can be held before Marmot reports it. */
const LONG_HOLD_MS = 12_000;
/**
 * The number of statements within which a lock error occurs: in general, during startup, and while detecting a commit.
 */
const STATEMENTS = 200;
const START_STATEMENTS = 40;
const NOTICING_STATEMENTS = 4;
/** A write is usually published within this time. */
const SCANNED_MS = 30;
const JUMPS_MS = [50, 2_000, 3_600_000];

type Action = (world: World, node: SimulatedNode) => void | Promise<void>;

/**
 * The actions, by name. The names are part of a history's digest. The less obvious ones are:
 * - `fuse` kills the process after a random number of statements or broker calls.
 * - `part` disconnects nodes from the network, and `mend` reconnects them.
 * - `busy` and `full` make an upcoming statement fail with a lock error or a full disk.
 * - `save` copies a database file, and `travel` rolls the file back to such a copy.
 * - `change` runs the node's next schema change.
 * - `twin` starts Marmot on a plain copy of a running node's file.
 */
const ACTIONS: Readonly<Record<string, Action>> = {
  write: (_world, { application }) => void application.write(),
  hold: ({ random }, { application }) =>
    application.hold(random.below(50) === 0 ? LONG_HOLD_MS : random.pick([1, 5, 30, 150])),
  kill: (_world, node) => node.kill(),
  fuse({ random }, node) {
    if (node.alive !== undefined) node.alive.fuse = 1 + random.below(random.pick([5, 60, 300]));
  },
  start(_world, node) {
    if (node.alive === undefined) node.start();
  },
  stop(world, node) {
    if (!node.alive?.started) return;
    world.counters.add("stops");
    node.alive.stop().catch((error) => world.violated(error));
  },
  part(world, node) {
    world.counters.add("partitions");
    const parted = world.random.below(3) === 0 ? world.nodes.filter(() => world.random.below(2) === 0) : [node];
    for (const one of parted) one.setAway(true);
  },
  mend(world) {
    for (const node of world.nodes) if (world.random.below(2) === 0) node.setAway(false);
  },
  brokerRestart(world) {
    if (!world.broker.up) return;
    world.counters.add("broker restarts");
    brokerRestarts(world);
  },
  busy({ random }, node) {
    const message = "database is locked";
    const [kind, most] = random.pick([["commit", 1], ["any", STATEMENTS], ["any", START_STATEMENTS]] as const);
    // Fail just after a commit that Marmot is about to detect.
    const after = most === START_STATEMENTS && node.application.write() ? NOTICING_STATEMENTS : most;
    node.fault = { kind, after: random.below(after), message };
  },
  full({ random }, node) {
    const [kind, most] = random.pick([["commit", 1], ["write", 1], ["create", 4]] as const);
    node.fault = { kind, after: random.below(most), message: "database or disk is full" };
  },
  jump({ random, counters }, node) {
    counters.add("clock jumps");
    node.alive?.jump(random.pick(JUMPS_MS));
  },
  save(world, node) {
    if (node.application.holding || !node.isInstalled) return;
    const path = world.path(`${node.name}.copy${world.next()}`);
    node.file.copyTo(path);
    node.copies.push({ path, ahead: node.ahead, changes: node.changes, rebuilt: node.rebuilt });
  },
  loseTail(world) {
    const stream = world.random.pick(world.broker.streams);
    if (!world.broker.up) return;
    world.counters.add("streams truncated");
    brokerRestarts(world);
    stream.loseTail(1 + world.random.below(6), world.random.below(2) === 0);
  },
  purge(world) {
    const stream = world.random.pick(world.broker.streams);
    world.counters.add("streams purged");
    stream.purge(world.random.below(2) === 0 ? stream.messages.length : world.random.below(stream.messages.length + 1));
  },
  change(world, node) {
    const sql = world.setting.later[node.changes];
    if (sql === undefined || !node.isInstalled) return;
    if (/ RENAME TO /.test(sql)) renameAmongWrites(world, node);
    else node.application.change(sql);
  },
  twin(world, node) {
    if (!node.alive?.started || node.application.holding || !world.broker.leases.has(node.alive.running.id)) return;
    world.counters.add("duplicate nodes started");
    const path = world.path(`twin${world.next()}.db`);
    node.file.copyTo(path);
    world.addTwin(path, node.changes);
  },
  travel,
  clone,
  compare: compareTables,
  restore,
};

/** Writes before and after a table rename, so that changes under both names are in flight together. */
function renameAmongWrites(world: World, node: SimulatedNode): void {
  node.application.write();
  world.time.after(world.random.below(SCANNED_MS), () => {
    const sql = world.setting.later[node.changes];
    if (world.ending || sql === undefined || !node.application.change(sql)) return;
    node.application.write();
  });
}

function brokerRestarts(world: World): void {
  world.broker.up = false;
  for (const node of [...world.nodes, ...world.twins]) node.alive?.link?.brokerEnded();
  world.time.after(world.random.pick([10, 500, 10_000]), () => brokerIsBack(world));
}

/** Performs one random action and returns its description. */
export async function act(world: World): Promise<string> {
  const { random, setting } = world;
  const { cloned } = world;
  world.cloned = undefined;
  if (cloned !== undefined && random.below(2) === 0) {
    await travel(world, cloned);
    return `travel ${cloned.name}`;
  }
  const node = random.pick(world.nodes);
  const names = Object.keys(setting.weights);
  const total = names.reduce((sum, name) => sum + setting.weights[name]!, 0);
  let x = random.next() * total;
  const name = names.find((one) => (x -= setting.weights[one]!) < 0)!;
  world.trace(node.name, () => name);
  await ACTIONS[name]!(world, node);
  return `${name} ${node.name}`;
}

export function drawPause({ random }: World): number {
  return random.below(100) === 0 ? LONG_PAUSE_MS : random.pick(PAUSES) * random.next();
}

export function brokerIsBack(world: World): void {
  if (world.broker.up) return;
  world.broker.up = true;
  for (const node of [...world.nodes, ...world.twins]) node.alive?.link?.comeBack();
}

/** Rolls a file back to an older copy: while Marmot is stopped, by replacing the open file, or in place. */
async function travel(world: World, node: SimulatedNode): Promise<void> {
  const { random, counters, setting } = world;
  // Rolling back past a rename is a known limitation (docs/guides/migrations.md).
  const copies = node.copies.filter(({ changes }) => !setting.migrations?.renames || changes === node.changes);
  if (copies.length === 0) return;
  const copy = random.pick(copies);
  const way = random.below(3);
  counters.add("file rollbacks");
  world.trace(node.name, () => `rolls back to ${copy.path}, ${["while stopped", "as a new file", "in place"][way]}`);
  if (way === 0) node.kill();
  node.application.letGo();
  if (way === 2) await node.file.restoreFrom(copy.path);
  else node.file.replaceBy(copy.path);
  node.ahead = copy.ahead;
  node.changes = copy.changes;
  node.rebuilt = copy.rebuilt;
  node.wentBack = true;
  node.must = new Set(node.file.allPending().map(({ stamp }) => stamp));
  node.endClones.abort(new Error("the source file was rolled back"));
  node.endClones = new AbortController();
  node.changed = true;
}

/** Adds a node as `marmot clone` does, once the source has read back the entries that are pending in the copy. */
async function clone(world: World, node: SimulatedNode): Promise<void> {
  if (world.nodes.length >= MOST_NODES || node.application.holding || !node.isInstalled) return;
  // A node that has not yet loaded a cluster schema would merge its tables with tables that were renamed since.
  if (world.setting.travels && takenBy(node.file) === 0) return;
  const { signal } = node.endClones;
  const to = world.path(`clone${world.next()}.db`);
  const { made, still } = cloneNode(node, to);
  made.then(
    ({ ahead, aheadTo, changes }) => {
      if (world.closed || signal.aborted) return;
      world.counters.add("clones");
      const copy = world.addNode(to, ahead, changes);
      copy.aheadTo = new Map(aheadTo);
      world.entries.copiedUnseen(node.changing, copy.changing);
      world.cloned = node;
    },
    (error) => {
      if (!(error instanceof MarmotError) && !signal.aborted) {
        world.violated(new Violation(`clone failed: ${error.stack}`));
      }
    },
  );
  // Copying takes real time, so virtual time must not advance until it is done.
  await still;
}
