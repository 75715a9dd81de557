/** Copies a node's file for a clone or a resync. Virtual time is paused during the copy, which takes real time. */
import { attemptClone } from "../../../src/snapshot/clone.ts";
import { isPartiallyApplied } from "./checks.ts";
import type { Position } from "./cluster_broker.ts";
import type { SimulatedNode } from "./node.ts";

export const SILENT = { debug() {}, info() {}, warn() {}, error() {} };

/** Describes the changes that a copy contains although they come after its cursors in the streams. */
export interface CloneState {
  /** The stamps of those changes. */
  readonly ahead: ReadonlySet<string>;
  /** The source's cursors when the copy was released, by shard. */
  readonly aheadTo: ReadonlyMap<number, Position>;
  /** The number of schema changes that the copy has. */
  readonly changes: number;
}

/**
 * Copies a node's file. `result` resolves once the source has read back the entries that are pending in the copy.
 * `idle` resolves when the remaining work only waits for virtual time.
 */
export function cloneNode(
  node: SimulatedNode,
  to: string,
  isSourceHealthy = () => true,
): { readonly result: Promise<CloneState>; readonly idle: Promise<unknown> } {
  const { time } = node.world;
  const asleep = Promise.withResolvers<void>();
  const ahead = new Set(node.ahead);
  let [isCopied, hasPending, changes] = [false, false, 0];
  // A copy with a partially applied batch or a migration is taken again, so record the state of each attempt.
  const recordAttempt = () => {
    if (isCopied) return;
    const pending = node.file.allPending();
    for (const { stamp } of pending) ahead.add(stamp);
    hasPending ||= pending.length > 0;
    changes = node.changes;
    isCopied = !isPartiallyApplied(node) && !isMigrating(node);
  };
  recordAttempt();
  const { signal } = node.cloneAbort;
  const sleep = (ms: number) => {
    asleep.resolve();
    return new Promise<void>((resolve, reject) =>
      void time.after(ms, () => {
        if (signal.aborted) return reject(signal.reason);
        if (!isSourceHealthy()) return reject(new Error("the source node is stalled"));
        recordAttempt();
        resolve();
      })
    );
  };
  const result = attemptClone({ from: node.path, to, log: SILENT, signal, clock: { now: () => time.now, sleep } })
    .then((): CloneState => {
      const aheadTo = new Map(node.aheadTo);
      for (const [shard, cursor] of hasPending ? node.file.cursors() : []) {
        if (cursor.sequence > (aheadTo.get(shard)?.sequence ?? 0)) aheadTo.set(shard, cursor);
      }
      return { ahead, aheadTo, changes };
    });
  return { result, idle: Promise.race([result.catch(() => {}), asleep.promise]) };
}

/** Fetches the database of a healthy peer for a resync. Rejects if there is no such peer. */
export async function clonePeer(node: SimulatedNode, to: string): Promise<void> {
  const { world } = node;
  const candidates = world.nodes.filter((other) =>
    other !== node && !other.application.isHoldingLock && isHealthy(other)
  );
  if (candidates.length === 0) throw new Error("no healthy peer is running");
  const other = world.random.pick(candidates);
  const { result, idle } = cloneNode(other, to, () => isHealthy(other));
  world.time.realTimeWork = idle;
  const { ahead, aheadTo } = await result;
  node.ahead = new Set([...node.ahead, ...ahead]);
  node.aheadTo = new Map(aheadTo);
  node.wasResynced = true;
  world.entries.copyUncaptured(other.migrationModel, node.migrationModel);
  world.counters.add("resync copies");
}

function isMigrating({ world: { scenario }, file }: SimulatedNode): boolean {
  const sql = `SELECT 1 FROM __marmot__node, pragma_schema_version WHERE name = 'pending migration'
    OR name GLOB 'lease *' AND value GLOB '*isMigrating*' OR name = 'schema' AND value + 0 < schema_version`;
  return scenario.hasLeases === true && scenario.replicatesSchema && file.rows(sql).length > 0;
}

export function isHealthy({ alive }: Pick<SimulatedNode, "alive">): boolean {
  if (!alive?.started) return false;
  const { connected, shards } = alive.running.status();
  return connected && shards.length > 0 && shards.every(({ stopped }) => stopped === null);
}
