/**
 * Restores a running cluster to an earlier state during a history, and checks that no older write overrides a final
 * restore.
 */
import { ClusterRestore } from "../../../src/parts/backup/restore/cluster_restore.ts";
import type { ChangeStream } from "../../../src/core/change_stream_interface.ts";
import { MarmotError } from "../../../src/core/errors.ts";
import { openDatabase, sqliteProblem } from "../../../src/sqlite/driver/connection.ts";
import { diffLines, isPartiallyApplied } from "./checks.ts";
import { wrapConnection } from "./connection.ts";
import { checkSettled } from "./final_checks.ts";
import type { SimulatedNode } from "./node.ts";
import { LEDGER } from "./tables.ts";
import { Violation } from "./violation.ts";
import type { World } from "./world.ts";
import { INTENT } from "./intent.ts";

/** The time limit for all nodes to apply a restore and settle. */
const SETTLE_TIMEOUT_MS = 600_000;
const STEP_MS = 500;

/** The longest that a restore may wait. No events run during the wait, and the node that it waits for may be dead. */
const RESTORE_TIMEOUT_MS = 20_000;

/** Abandons a restore that has waited too long. */
class RestoreTimeoutError extends Error {}

/**
 * Runs `marmot restore --cluster` without its final wait for the other nodes.
 * @returns false if the restore could not run, for example because of a lock or parked changes
 */
async function restoreCluster(world: World, node: SimulatedNode, path: string): Promise<boolean> {
  if (!node.alive?.started || node.application.isHoldingLock || isPartiallyApplied(node)) return false;
  const opened = openDatabase(node.path, { busyTimeoutMs: 0 });
  opened.exec("PRAGMA synchronous = OFF");
  const db = wrapConnection(opened, {
    before() {},
    committed() {},
    holder: () => undefined,
    random: () => world.stamp(),
  });
  const past = openDatabase(path);
  let waited = 0;
  const clock = {
    now: () => world.time.now + waited,
    sleep: (ms: number) =>
      (waited += ms) > RESTORE_TIMEOUT_MS ? Promise.reject(new RestoreTimeoutError()) : Promise.resolve(),
  };
  // The restore never reads messages, because no events run while it is in progress.
  const streams = world.broker.streams as unknown as readonly ChangeStream[];
  const only = world.scenario.tables.filter((table) => table !== LEDGER && table !== INTENT).map(({ name }) => name);
  try {
    const { signal } = new AbortController();
    await new ClusterRestore({ id: `${world.next()}`, db, past, streams, only, clock, signal }).run();
  } catch (error) {
    if (error instanceof RestoreTimeoutError || error instanceof MarmotError || sqliteProblem(error) !== "other") {
      return false;
    }
    throw error;
  } finally {
    past.close();
    db.close();
  }
  world.trace(node.name, () => `restores the cluster to ${path}`);
  world.counters.add("cluster restores");
  node.changed = true;
  world.recordTransaction(node);
  node.alive?.fileChanged(false);
  return true;
}

export async function saveOrRestore(world: World, node: SimulatedNode): Promise<void> {
  const { random, restorePoints } = world;
  if (restorePoints.length > 0 && random.below(3) > 0) {
    await restoreCluster(world, node, random.pick(restorePoints));
  } else if (!node.application.isHoldingLock && node.isInstalled && !isPartiallyApplied(node)) {
    const path = world.path(`past${world.next()}.db`);
    node.file.copyTo(path);
    restorePoints.push(path);
  }
}

/**
 * Returns true while a restore lacks its barrier on some shard. The command waits for that, so restores never overlap.
 */
function isRestoring({ file }: SimulatedNode): boolean {
  const [own] = file.rows("SELECT value FROM __marmot__node WHERE name = 'restores'");
  const restores: { places: unknown[] }[] = own === undefined ? [] : JSON.parse(String(own[0]));
  return restores.some(({ places }) => places.includes(null));
}

/**
 * Restores the cluster once at the end of a history, and checks that every node returns to the saved state.
 * @returns false if the history has no final restore, or it has already run
 */
export async function checkFinalRestore(world: World): Promise<boolean> {
  const { random, scenario, nodes } = world;
  const hasStoppedShard = nodes.some(({ alive }) =>
    alive?.running.status().shards.some(({ stopped }) => stopped !== null)
  );
  if (scenario.weights.restore === 0 || world.hasFinalRestore || hasStoppedShard || nodes.length < 2) return false;
  world.hasFinalRestore = true;
  for (const limit = world.time.now + SETTLE_TIMEOUT_MS; nodes.some(isRestoring) && world.time.now < limit;) {
    await world.run(world.time.now + STEP_MS);
  }
  const first = random.pick(nodes);
  const path = world.path("past.db");
  first.file.copyTo(path);
  const expected = dumpRestoredTables(first);
  const others = nodes.filter((node) => node !== first);
  const write = (writers: readonly SimulatedNode[]) => {
    for (const { application } of writers) for (let left = random.below(4); left > 0; left--) application.write();
  };
  for (const node of others) if (random.below(2) === 0) node.setOffline(true);
  write(nodes);
  await world.run(world.time.now + random.pick([0, 20, 2_000]));
  write(others);
  const limit = world.time.now + SETTLE_TIMEOUT_MS;
  while (!await restoreCluster(world, first, path)) {
    if (world.time.now > limit) throw new Violation("the cluster restore did not succeed in time");
    await world.run(world.time.now + STEP_MS);
  }
  write(others);
  await world.run(world.time.now + random.pick([0, 20, 2_000]));
  // Offline nodes have not reached the barrier, so the restore must override these writes too.
  write(others.filter(({ isOffline }) => isOffline));
  if (world.resyncs && random.below(2) === 0) purgeApplied(world, first);
  for (const node of others) node.setOffline(false);
  for (let reason: string | undefined = "";;) {
    await world.run(world.time.now + STEP_MS);
    reason = checkSettled(world);
    if (reason === undefined) break;
    if (world.time.now > limit) throw new Violation(`the cluster did not settle after a restore: ${reason}`);
  }
  for (const node of nodes) {
    if (dumpRestoredTables(node) !== expected) {
      throw new Violation(
        `${node.name} differs from the restored state\n${diffLines(expected, dumpRestoredTables(node))}`,
      );
    }
  }
  world.counters.add("final restores verified");
  return true;
}

/** Purges every message that the node has applied, so that nodes behind it must resync. */
function purgeApplied({ broker, counters }: World, { file }: SimulatedNode): void {
  counters.add("restores followed by a purge");
  for (const [shard, { sequence }] of file.cursors()) {
    const stream = broker.streams[shard]!;
    stream.purge(Math.max(0, sequence + 1 - stream.state().firstSequence));
  }
}

function dumpRestoredTables({ file }: SimulatedNode): string {
  const isRestored = (row: string) => row !== "" && ![LEDGER, INTENT].some(({ name }) => row.startsWith(`${name} `));
  return file.dump(true).split("\n").filter(isRestored).join("\n");
}
