/**
 * Assigns each node a partition of the row IDs. See docs/internals/ids.md.
 *
 * The registry lists every node's partition and keeps one unassigned. After a new node claims that partition, a running
 * node splits its own and releases one half. The partition of a lost node is never reclaimed.
 */
import type { Registry } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Log, Runtime } from "../core/runtime_interface.ts";
import { openDatabase, transaction } from "../sqlite/driver/connection.ts";
import { BATCH_PAUSE_MS } from "../sqlite/driver/retry.ts";
import {
  type Highest,
  IdLanes,
  isAutoincrement,
  type Lane,
  readCaptured,
  sameLane,
} from "../sqlite/metadata/id_partitions.ts";
import { Alarm, sleepUnless } from "../core/async.ts";
import { pollUntil } from "../core/retry.ts";
import { jsonKey, supportsKeys, supportsWatch } from "../core/registry_client.ts";

const KEY = jsonKey<Lanes | undefined>("lanes", undefined);
export const DEFAULT_ID_BLOCK = 64;
/** Poll interval while no partition is unassigned, or if the registry cannot be watched. */
const LOOK_MS = 1_000;
/** Poll interval otherwise. Polling is still needed because a watcher misses writes made during a broker outage. */
const LOOK_AGAIN_MS = 10_000;
/** The node with the largest partition splits it immediately. Each further node waits this much longer. */
const NEXT_GIVER_MS = 3_000;
/** How long a new node waits for an unassigned partition before it continues without one. */
const OFFER_WAIT_MS = 15_000;
/** A clone's partition is registered under a name with this prefix until the clone first starts. */
const CLONE = "clone-";

/** A partition as stored in the registry. Of every `of` consecutive ID blocks, it contains the one at index `place`. */
interface Grant {
  readonly place: number;
  readonly of: number;
  /** The highest IDs that may have been used in this partition before it was assigned. */
  readonly floor: Highest;
}

/** The registry entry that lists all partitions. */
interface Lanes {
  /** The number of IDs in a block. */
  readonly block: number;
  readonly nodes: Readonly<Record<string, Grant>>;
  /** The unassigned partition, or null if it has been claimed and not yet replaced. */
  readonly offer: Grant | null;
}

/** The operations that the allocator needs from the local node. */
export interface LaneHolder {
  readonly nodeId: string;
  readonly ids: IdLanes;
  /**
   * Runs `action`, which makes one transaction.
   * @throws BusyError if the application has a transaction open
   */
  between<T>(action: () => T): T;
  /**
   * Updates the ID triggers and counters for a partition.
   * @returns false if only one batch of triggers was replaced, so that another call is needed
   * @throws BusyError if the application has a transaction open or is changing the schema. The database is unchanged.
   */
  useLane(lane: Lane, floor: Highest): boolean;
}

/** A node's partition, and the highest IDs that may already have been used in it. */
export interface Taken {
  readonly lane: Lane;
  readonly floor: Highest;
}

/** Acquires the local node's partition and helps to keep one partition unassigned for the next new node. */
export class LaneKeeper {
  private holder: LaneHolder | undefined;
  private running: Promise<void> | undefined;
  private missingSince: number | undefined;

  /** @param retryDatabase runs a database operation, retrying while the database is locked */
  constructor(
    private readonly block: number | undefined,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
    private readonly possible: <T>(action: () => T) => Promise<T>,
  ) {}

  /**
   * Acquires this node's partition and starts maintaining an unassigned one in the background. The registry takes
   * precedence over the database, which may be an older copy from before its partition was split.
   */
  async take(registry: Registry, holder: LaneHolder): Promise<void> {
    if (!supportsKeys(registry)) return;
    if (this.block !== undefined && (this.block < 2 || this.block % 2 !== 0)) {
      throw new MarmotError(
        `Cannot use an ID block size of ${this.block}: --id-block must be an even number of at least 2.`,
        EXIT.usage,
      );
    }
    this.holder = holder;
    const { ids, nodeId } = holder;
    const taken = await takeLane(registry, {
      name: nodeId,
      formerly: ids.lane?.holder,
      block: this.block,
      floor: () => ids.floor(),
      runtime: this.runtime,
      signal: this.signal,
    });
    if (taken === undefined) {
      this.runtime.log.warn(
        "no ID partition available; row IDs may collide with other nodes until one is assigned",
        {},
      );
    } else await this.adopt(holder, taken);
    this.running ??= this.keep(registry);
  }

  private async adopt(holder: LaneHolder, { lane, floor }: Taken): Promise<void> {
    if (holder.ids.lane !== undefined && sameLane(holder.ids.lane, lane)) return;
    const installBatch = () => {
      this.signal.throwIfAborted();
      return holder.useLane(lane, floor);
    };
    await pollUntil(() => this.possible(installBatch), BATCH_PAUSE_MS, this.runtime.clock, this.signal);
    this.runtime.log.debug("ID partition assigned", { place: lane.place, of: lane.of, block: lane.block });
  }

  private async keep(registry: Registry): Promise<void> {
    const { clock, log } = this.runtime;
    const alarm = new Alarm();
    const end = KEY.watch(registry, () => alarm.ring());
    let changed = alarm.next();
    for (let pause = LOOK_MS; !this.signal.aborted;) {
      try {
        await sleepUnless(changed, (stop) => clock.sleep(pause, AbortSignal.any([stop, this.signal])));
        changed = alarm.next();
        pause = LOOK_MS;
        await this.see(registry, this.holder!);
        if (supportsWatch(registry) && this.missingSince === undefined) pause = LOOK_AGAIN_MS;
      } catch (error) {
        if (!this.signal.aborted) log.debug("ID partition check failed; will retry", { error: String(error) });
      }
    }
    end();
  }

  /** Adopts the partition that the registry lists for this node, and splits it if this node is due to release half. */
  private async see(registry: Registry, holder: LaneHolder): Promise<void> {
    const lanes = await KEY.get(registry);
    const own = lanes?.nodes[holder.nodeId];
    if (lanes === undefined || own === undefined) return await this.take(registry, holder);
    await this.adopt(holder, takenOf(lanes, holder.nodeId));
    if (lanes.offer !== null) {
      this.missingSince = undefined;
      return;
    }
    const now = this.runtime.clock.now();
    this.missingSince ??= now;
    if (now - this.missingSince >= NEXT_GIVER_MS * rankOf(lanes, holder.nodeId)) {
      await this.halve(registry, holder, own);
    }
  }

  /** Splits this node's partition. The database is updated first, so the released half is no longer in use. */
  private async halve(registry: Registry, holder: LaneHolder, own: Grant): Promise<void> {
    const { nodeId, ids } = holder;
    const of = 2 * own.of;
    await this.adopt(holder, { lane: { ...ids.lane!, place: own.place, of }, floor: {} });
    const floor = ids.floor();
    const stored = await KEY.update(registry, (current) => {
      const lanes = current!;
      const same = lanes.nodes[nodeId]?.place === own.place && lanes.nodes[nodeId]?.of === own.of;
      if (lanes.offer !== null || !same) return undefined;
      const nodes = { ...lanes.nodes, [nodeId]: { ...own, of } };
      return { ...lanes, nodes, offer: { place: own.place + own.of, of, floor } };
    });
    // If another node released a partition first, this restores the unsplit partition.
    await this.adopt(holder, takenOf(stored!, nodeId));
  }
}

interface Asking {
  readonly name: string;
  /** The name under which the database's current partition is registered. */
  readonly formerly: string | undefined;
  readonly block: number | undefined;
  /** Returns the highest IDs used before partitioning began. Only called on the first node. */
  readonly floor: () => Highest;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/** Claims a partition in the registry. Returns undefined if none becomes available before the timeout. */
async function takeLane(registry: Registry, asking: Asking): Promise<Taken | undefined> {
  const { name, runtime, signal } = asking;
  for (const end = runtime.clock.now() + OFFER_WAIT_MS;;) {
    const lanes = (await KEY.update(registry, (lanes) => claimed(lanes, asking)))!;
    if (asking.block !== undefined && lanes.block !== asking.block) throw otherBlock(asking.block, lanes.block);
    if (lanes.nodes[name] !== undefined) return takenOf(lanes, name);
    if (runtime.clock.now() > end) return undefined;
    await runtime.clock.sleep(LOOK_MS / 4, signal);
  }
}

/** Returns the registry entry with a partition assigned to the requester, or undefined to leave it unchanged. */
function claimed(lanes: Lanes | undefined, asking: Asking): Lanes | undefined {
  const { name, formerly } = asking;
  if (lanes === undefined) {
    const floor = asking.floor();
    return {
      block: asking.block ?? DEFAULT_ID_BLOCK,
      nodes: { [name]: { place: 0, of: 2, floor } },
      offer: { place: 1, of: 2, floor },
    };
  }
  const isOther = asking.block !== undefined && asking.block !== lanes.block;
  if (isOther || lanes.nodes[name] !== undefined) return undefined;
  if (formerly?.startsWith(CLONE) && lanes.nodes[formerly] !== undefined) {
    const { [formerly]: grant, ...others } = lanes.nodes;
    return { ...lanes, nodes: { ...others, [name]: grant! } };
  }
  if (lanes.offer === null) return undefined;
  return { ...lanes, nodes: { ...lanes.nodes, [name]: lanes.offer }, offer: null };
}

/**
 * Reserves a partition for a clone, so that its application can write before Marmot starts. The first start transfers
 * the partition to the new node. Any further copy of the same clone gets a different partition when it starts.
 */
export function laneForClone(
  registry: Registry,
  runtime: Runtime,
  token: string,
  signal: AbortSignal,
): Promise<Taken | undefined> {
  if (!supportsKeys(registry)) return Promise.resolve(undefined);
  const name = CLONE + token;
  return takeLane(registry, { name, formerly: undefined, block: undefined, floor: () => ({}), runtime, signal });
}

/** Installs a partition in a database on which Marmot is not yet running. Does nothing without AUTOINCREMENT tables. */
export async function giveLane(path: string, ask: () => Promise<Taken | undefined>, log: Log): Promise<void> {
  const db = openDatabase(path);
  try {
    const { names, tables } = readCaptured(db);
    if (!tables.some(isAutoincrement)) return;
    const taken = await ask();
    if (taken === undefined) {
      log.warn("no ID partition reserved for the clone; do not write to it until Marmot has started on it", {});
      return;
    }
    const ids = new IdLanes(db);
    transaction(db, "IMMEDIATE", () => {
      ids.adopt(taken.lane, taken.floor);
      ids.install(tables, names);
    });
  } finally {
    db.close();
  }
}

function takenOf({ nodes, block }: Lanes, name: string): Taken {
  const { place, of, floor } = nodes[name]!;
  return { lane: { place, of, block, holder: name }, floor };
}

/** Returns the number of nodes that should split before this one: larger partitions first, then lower node IDs. */
function rankOf({ nodes }: Lanes, name: string): number {
  const width = (id: string) => nodes[id]!.of;
  const others = Object.keys(nodes).filter((id) => !id.startsWith(CLONE));
  return others.filter((id) => width(id) < width(name) || (width(id) === width(name) && id < name)).length;
}

function otherBlock(wanted: number, agreed: number): MarmotError {
  return new MarmotError(
    `Cannot start with an ID block size of ${wanted}: the cluster's block size is permanently ${agreed}. Use --id-block ${agreed}.`,
    EXIT.refused,
  );
}
