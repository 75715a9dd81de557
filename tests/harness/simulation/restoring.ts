/**
 * Restores a running cluster to an earlier state during a history, and checks that no older write overrides a final
 * restore.
 */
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

/** The time limit for all nodes to apply a restore and settle. */
const REST_MS = 600_000;
const STEP_MS = 500;

/** The longest that a restore may wait. No events run during the wait, and the node that it waits for may be dead. */
const PATIENCE_MS = 20_000;

/** Abandons a restore that has waited too long. */
class WaitsError extends Error {}

/**
 * Runs `marmot restore --cluster` without its final wait for the other nodes.
 * @returns false if the restore could not run, for example because of a lock or parked changes
 */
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
  // The restore never reads messages, because no events run while it is in progress.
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
  world.trace(node.name, () => `restores the cluster to ${path}`);
  world.counters.add("cluster restores");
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

/**
 * Returns true while a restore lacks its barrier on some shard. The command waits for that, so restores never overlap.
 */
function isGoingBack({ file }: SimulatedNode): boolean {
  const [own] = file.rows("SELECT value FROM __marmot__node WHERE name = 'restores'");
  const restores: { places: unknown[] }[] = own === undefined ? [] : JSON.parse(String(own[0]));
  return restores.some(({ places }) => places.includes(null));
}

/**
 * Restores the cluster once at the end of a history, and checks that every node returns to the saved state.
 * @returns false if the history has no final restore, or it has already run
 */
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
    if (world.time.now > limit) throw new Violation("the cluster restore did not succeed in time");
    await world.run(world.time.now + STEP_MS);
  }
  write(others);
  await world.run(world.time.now + random.pick([0, 20, 2_000]));
  // Offline nodes have not reached the barrier, so the restore must override these writes too.
  write(others.filter(({ away }) => away));
  if (world.heals && random.below(2) === 0) leaveBehind(world, first);
  for (const node of others) node.setAway(false);
  for (let unrest: string | undefined = "";;) {
    await world.run(world.time.now + STEP_MS);
    unrest = atRest(world);
    if (unrest === undefined) break;
    if (world.time.now > limit) throw new Violation(`the cluster did not settle after a restore: ${unrest}`);
  }
  for (const node of nodes) {
    if (rowsOf(node) !== wanted) {
      throw new Violation(`${node.name} differs from the restored state\n${difference(wanted, rowsOf(node))}`);
    }
  }
  world.counters.add("final restores verified");
  return true;
}

/** Purges every message that the node has applied, so that nodes behind it must resync. */
function leaveBehind({ broker, counters }: World, { file }: SimulatedNode): void {
  counters.add("restores followed by a purge");
  for (const [shard, { sequence }] of file.cursors()) {
    const stream = broker.streams[shard]!;
    stream.purge(Math.max(0, sequence + 1 - stream.state().firstSequence));
  }
}

function rowsOf({ file }: SimulatedNode): string {
  return file.dump(true).split("\n").filter((row) => row !== "" && !row.startsWith(`${LEDGER.name} `)).join("\n");
}
