/** `marmot clone`, and what a healing node gets: a copy of a node's file, made in real time, while nothing else moves. */
import { cloneDatabase } from "../../../src/backup/snapshot/clone.ts";
import { isHalfApplied } from "./checks.ts";
import type { Position } from "./cluster_broker.ts";
import type { SimulatedNode } from "./node.ts";

const SILENT = { debug() {}, info() {}, warn() {}, error() {} };

/** What a copy holds of its source that the streams have only behind its cursors. */
export interface Cloned {
  /** stamps of entries */
  readonly ahead: ReadonlySet<string>;
  readonly aheadTo: ReadonlyMap<number, Position>;
  readonly changes: number;
}

/** Copies once what is pending in the copy was read back by its source. `still` resolves when only virtual time is left to pass. */
export function cloneNode(
  node: SimulatedNode,
  to: string,
  isAble = () => true,
): { readonly made: Promise<Cloned>; readonly still: Promise<unknown> } {
  const { time } = node.world;
  const asleep = Promise.withResolvers<void>();
  const ahead = new Set(node.ahead);
  let [isCopied, hasPending, changes] = [false, false, 0];
  // of a batch that is there by half no clone is made: then it is copied again
  const copying = () => {
    if (isCopied) return;
    const pending = node.file.allPending();
    for (const { stamp } of pending) ahead.add(stamp);
    hasPending ||= pending.length > 0;
    changes = node.changes;
    isCopied = !isHalfApplied(node);
  };
  copying();
  const { signal } = node.endClones;
  const sleep = (ms: number) => {
    asleep.resolve();
    return new Promise<void>((resolve, reject) =>
      void time.after(ms, () => {
        if (signal.aborted) return reject(signal.reason);
        if (!isAble()) return reject(new Error("the other node stands still"));
        copying();
        resolve();
      })
    );
  };
  const made = cloneDatabase({ from: node.path, to, log: SILENT, signal, clock: { now: () => time.now, sleep } })
    .then((): Cloned => {
      const aheadTo = new Map(node.aheadTo);
      for (const [shard, cursor] of hasPending ? node.file.cursors() : []) {
        if (cursor.sequence > (aheadTo.get(shard)?.sequence ?? 0)) aheadTo.set(shard, cursor);
      }
      return { ahead, aheadTo, changes };
    });
  return { made, still: Promise.race([made.catch(() => {}), asleep.promise]) };
}

/** A node that the streams have left behind gets the database of one that runs. Rejects when there is none. */
export async function cloneOther(node: SimulatedNode, to: string): Promise<void> {
  const { world } = node;
  const able = world.nodes.filter((other) => other !== node && !other.application.holding && goesOn(other));
  if (able.length === 0) throw new Error("no other node runs");
  const other = world.random.pick(able);
  const { made, still } = cloneNode(other, to, () => goesOn(other));
  world.time.outside = still;
  const { ahead, aheadTo } = await made;
  node.ahead = new Set([...node.ahead, ...ahead]);
  node.aheadTo = new Map(aheadTo);
  world.entries.copiedUnseen(other.changing, node.changing);
  world.counters.add("copies for nodes that were left behind");
}

function goesOn({ alive }: SimulatedNode): boolean {
  if (!alive?.started) return false;
  const { connected, shards } = alive.running.status();
  return connected && shards.length > 0 && shards.every(({ stopped }) => stopped === null);
}
