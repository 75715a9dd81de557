/** A running cluster is brought back to what it was, while all else happens; in the end nothing of before comes over that. */
import { ClusterRestore } from "../../../src/backup/restore/cluster_restore.ts";
import type { ChangeStream } from "../../../src/core/change_stream_interface.ts";
import { MarmotError } from "../../../src/core/errors.ts";
import { openDatabase, sqliteProblem } from "../../../src/sqlite/driver/connection.ts";
import { difference, isHalfApplied } from "./checks.ts";
import { surrounded } from "./connection.ts";
import { atRest } from "./final_checks.ts";
import type { SimulatedNode } from "./node.ts";
import { LEDGER } from "./tables.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";

/** All nodes have it, and are at rest, within this, ms */
const REST_MS = 600_000;
const STEP_MS = 500;

/** It waits for so long, in which nothing else happens: a node may have died */
const PATIENCE_MS = 20_000;

/** The command would have to wait: it is left. */
class WaitsError extends Error {}

/** `marmot restore --cluster`, but for its last step. @returns whether it was done: a lock, or changes that wait, may be in the way */
async function bringBack(world: World, node: SimulatedNode, path: string): Promise<boolean> {
  if (!node.alive?.started || node.application.holding || isHalfApplied(node)) return false;
  const opened = openDatabase(node.path, { busyTimeoutMs: 0 });
  opened.exec("PRAGMA synchronous = OFF");
  const db = surrounded(opened, {
    before() {},
    committed() {},
    holder: () => undefined,
    random: () => world.stamp(),
  });
  const past = openDatabase(path);
  let waited = 0;
  const clock = {
    now: () => world.time.now + waited,
    sleep: (ms: number) => (waited += ms) > PATIENCE_MS ? Promise.reject(new WaitsError()) : Promise.resolve(),
  };
  // what they hold is not read: nothing else happens meanwhile
  const streams = world.broker.streams as unknown as readonly ChangeStream[];
  const only = world.setting.tables.filter((table) => table !== LEDGER).map(({ name }) => name);
  try {
    const { signal } = new AbortController();
    await new ClusterRestore({ id: `${world.next()}`, db, past, streams, only, clock, signal }).run();
  } catch (error) {
    if (error instanceof WaitsError || error instanceof MarmotError || sqliteProblem(error) !== "other") return false;
    throw error;
  } finally {
    past.close();
    db.close();
  }
  world.trace(node.name, () => `the cluster goes back to ${path}`);
  world.counters.add("restores of the cluster");
  node.changed = true;
  world.record(node);
  node.alive?.fileChanged(false);
  return true;
}

export async function restore(world: World, node: SimulatedNode): Promise<void> {
  const { random, pasts } = world;
  if (pasts.length > 0 && random.below(3) > 0) {
    await bringBack(world, node, random.pick(pasts));
  } else if (!node.application.holding && node.isInstalled && !isHalfApplied(node)) {
    const path = world.path(`past${world.next()}.db`);
    node.file.copyTo(path);
    pasts.push(path);
  }
}

/** The command ends when the restore has its place on all shards: the next one comes after that. */
function isGoingBack({ file }: SimulatedNode): boolean {
  const [own] = file.rows("SELECT value FROM __marmot__node WHERE name = 'restores'");
  const restores: { places: unknown[] }[] = own === undefined ? [] : JSON.parse(String(own[0]));
  return restores.some(({ places }) => places.includes(null));
}

/** @returns whether it was tried */
export async function goBack(world: World): Promise<boolean> {
  const { random, setting, nodes } = world;
  const stands = nodes.some(({ alive }) => alive?.running.status().shards.some(({ stopped }) => stopped !== null));
  if (setting.weights.restore === 0 || world.isBack || stands || nodes.length < 2) return false;
  world.isBack = true;
  for (const limit = world.time.now + REST_MS; nodes.some(isGoingBack) && world.time.now < limit;) {
    await world.run(world.time.now + STEP_MS);
  }
  const first = random.pick(nodes);
  const path = world.path("past.db");
  first.file.copyTo(path);
  const wanted = rowsOf(first);
  const others = nodes.filter((node) => node !== first);
  const write = (some: readonly SimulatedNode[]) => {
    for (const { application } of some) for (let left = random.below(4); left > 0; left--) application.write();
  };
  for (const node of others) if (random.below(2) === 0) node.setAway(true);
  write(nodes);
  await world.run(world.time.now + random.pick([0, 20, 2_000]));
  write(others);
  const limit = world.time.now + REST_MS;
  while (!await bringBack(world, first, path)) {
    if (world.time.now > limit) throw new Violation("the cluster can't be brought back");
    await world.run(world.time.now + STEP_MS);
  }
  write(others);
  await world.run(world.time.now + random.pick([0, 20, 2_000]));
  // those that are away have not passed it
  write(others.filter(({ away }) => away));
  if (world.heals && random.below(2) === 0) leaveBehind(world, first);
  for (const node of others) node.setAway(false);
  for (let unrest: string | undefined = "";;) {
    await world.run(world.time.now + STEP_MS);
    unrest = atRest(world);
    if (unrest === undefined) break;
    if (world.time.now > limit) throw new Violation(`it does not come to rest after a restore: ${unrest}`);
  }
  for (const node of nodes) {
    if (rowsOf(node) !== wanted) {
      throw new Violation(`${node.name} is not what it was\n${difference(wanted, rowsOf(node))}`);
    }
  }
  world.counters.add("clusters that were what they had been");
  return true;
}

/** The streams keep only what a node has not read: whoever is behind it gets its state. */
function leaveBehind({ broker, counters }: World, { file }: SimulatedNode): void {
  counters.add("restores that the streams do not lead through");
  for (const [shard, { sequence }] of file.cursors()) {
    const stream = broker.streams[shard]!;
    stream.purge(Math.max(0, sequence + 1 - stream.state().firstSequence));
  }
}

function rowsOf({ file }: SimulatedNode): string {
  return file.dump(true).split("\n").filter((row) => row !== "" && !row.startsWith(`${LEDGER.name} `)).join("\n");
}
