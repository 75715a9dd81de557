/**
 * Assigns each node a partition of the row IDs. See docs/internals/ids.md.
 *
 * The registry lists every node's partition and keeps one unassigned. After a new node claims that partition, a running
 * node splits its own and releases one half. The partition of a lost node is never reclaimed.
 */
import type { Registry } from "../core/broker_interface.ts";
import { DEFAULT_ID_BLOCK } from "../core/defaults.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Log, Runtime } from "../core/runtime_interface.ts";
import { openDatabase, transaction } from "../sqlite/driver/connection.ts";
import {
  type HighestIds,
  type IdPartition,
  IdSequences,
  isAutoincrement,
  isSamePartition,
  readCapturedTables,
} from "../sqlite/metadata/id_partitions.ts";
import { chooseConsecutiveLimit, isConsecutive } from "../sqlite/metadata/id_blocks.ts";
import { MANAGED_ID_LIMIT } from "../sqlite/metadata/id_triggers.ts";
import { Alarm, sleepUntilWoken } from "../core/async.ts";
import { jsonKey, supportsKeys, supportsWatch } from "../core/registry_client.ts";

const PARTITIONS_KEY = jsonKey<PartitionMap | undefined>("lanes", undefined);
/** Poll interval while no partition is unassigned, or if the registry cannot be watched. */
const POLL_INTERVAL_MS = 1_000;
/** Poll interval otherwise. A custom registry may lose notifications. */
const IDLE_POLL_INTERVAL_MS = 10_000;
/** The node with the largest partition splits it immediately. Each further node waits this much longer. */
const SPLIT_STAGGER_MS = 3_000;
/** How long a new node waits for an unassigned partition before it continues without one. */
const CLAIM_TIMEOUT_MS = 15_000;
/** A clone's partition is registered under a name with this prefix until the clone first starts. */
const CLONE_PREFIX = "clone-";
/** Larger blocks begin this far above the known IDs. Nodes that are offline still use the old blocks below. */
const RESIZE_GAP = 1n << 20n;

/** A partition as stored in the registry. Of every `of` consecutive ID blocks, it contains the one at index `place`. */
interface PartitionEntry {
  readonly place: number;
  readonly of: number;
  /** The highest IDs that may have been used in this partition before it was assigned. */
  readonly floor: HighestIds;
}

/** The registry entry that lists all partitions. */
interface PartitionMap {
  /** The number of IDs in a block. */
  readonly block: number;
  /** The earlier sizes, which the nodes' options may still name. */
  readonly formerBlocks?: readonly number[];
  /** See `IdBlocks`. It never changes. */
  readonly consecutiveBelow?: number | undefined;
  readonly nodes: Readonly<Record<string, PartitionEntry>>;
  /** The unassigned partition, or null if it has been claimed and not yet replaced. */
  readonly offer: PartitionEntry | null;
}

/** The operations that the allocator needs from the local node. */
export interface PartitionHolder {
  readonly nodeId: string;
  readonly ids: IdSequences;
  /**
   * Runs `action`, which makes one transaction.
   * @throws BusyError if the application has a transaction open
   */
  inCommitWindow<T>(action: () => T): T;
  /**
   * Updates the ID triggers and counters for a partition.
   * @throws BusyError if the application has a transaction open or is changing the schema. The database is unchanged.
   */
  useIdPartition(partition: IdPartition, floor: HighestIds): void;
}

/** A node's partition, and the highest IDs that may already have been used in it. */
export interface PartitionAssignment {
  readonly lane: IdPartition;
  readonly floor: HighestIds;
}

/** Acquires the local node's partition and helps to keep one partition unassigned for the next new node. */
export class IdAllocator {
  private holder: PartitionHolder | undefined;
  private registry: Registry | undefined;
  private unsubscribe: (() => void) | undefined;
  private readonly changed = new Alarm();
  private running: Promise<void> | undefined;
  private missingSince: number | undefined;

  /** @param retryDatabase runs a database operation, retrying while the database is locked */
  constructor(
    private readonly block: number | undefined,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
    private readonly retryDatabase: <T>(action: () => T) => Promise<T>,
  ) {}

  /**
   * Acquires this node's partition and starts maintaining an unassigned one in the background. The registry takes
   * precedence over the database, which may be an older copy from before its partition was split.
   * @param formerBlock the block size of the database's earlier cluster, which applies if the registry has none
   * @param usesLease true if a new cluster should assign consecutive IDs under the write lease
   */
  async acquirePartition(
    registry: Registry,
    holder: PartitionHolder,
    formerBlock?: number,
    usesLease = false,
  ): Promise<void> {
    if (!supportsKeys(registry)) return;
    if (this.block !== undefined && (this.block < 2 || this.block % 2 !== 0)) {
      throw new MarmotError(
        `Cannot use an ID block size of ${this.block}: --id-block must be an even number of at least 2.`,
        EXIT.usage,
      );
    }
    this.holder = holder;
    this.useRegistry(registry);
    const { ids, nodeId } = holder;
    const assignment = await claimPartition(registry, {
      name: nodeId,
      previousName: ids.partition?.holder,
      block: this.block,
      formerBlock,
      consecutiveBelow: usesLease && ids.partition === undefined
        ? chooseConsecutiveLimit(Object.values(ids.floor()).map(Number))
        : ids.partition?.consecutiveBelow,
      floor: () => ids.floor(),
      runtime: this.runtime,
      signal: this.signal,
    });
    if (assignment === undefined) {
      this.runtime.log.warn(
        "no ID partition available; row IDs may collide with other nodes until one is assigned",
        {},
      );
    } else await this.adopt(holder, assignment);
    this.running ??= this.runMaintenance();
  }

  /** A node whose join fails retries on a new connection, and the previous one is then closed. */
  private useRegistry(registry: Registry): void {
    if (registry === this.registry) return;
    this.unsubscribe?.();
    this.registry = registry;
    this.unsubscribe = PARTITIONS_KEY.watch(registry, () => this.changed.ring());
  }

  private async adopt(holder: PartitionHolder, { lane: partition, floor }: PartitionAssignment): Promise<void> {
    if (holder.ids.partition !== undefined && isSamePartition(holder.ids.partition, partition)) return;
    await this.retryDatabase(() => {
      this.signal.throwIfAborted();
      holder.useIdPartition(partition, floor);
    });
    this.runtime.log.debug("ID partition assigned", {
      place: partition.place,
      of: partition.of,
      block: partition.block,
    });
  }

  private async runMaintenance(): Promise<void> {
    const { clock, log } = this.runtime;
    let changed = this.changed.next();
    for (let intervalMs = POLL_INTERVAL_MS; !this.signal.aborted;) {
      try {
        await sleepUntilWoken(changed, (stop) => clock.sleep(intervalMs, AbortSignal.any([stop, this.signal])));
        changed = this.changed.next();
        intervalMs = POLL_INTERVAL_MS;
        const registry = this.registry!;
        await this.checkPartitions(registry, this.holder!);
        if (supportsWatch(registry) && this.missingSince === undefined) intervalMs = IDLE_POLL_INTERVAL_MS;
      } catch (error) {
        if (!this.signal.aborted) log.debug("ID partition check failed; will retry", { error: String(error) });
      }
    }
    this.unsubscribe?.();
  }

  /** Adopts the partition that the registry lists for this node, and splits it if this node is due to release half. */
  private async checkPartitions(registry: Registry, holder: PartitionHolder): Promise<void> {
    const partitions = await PARTITIONS_KEY.getWatched(registry);
    const own = partitions?.nodes[holder.nodeId];
    if (partitions === undefined || own === undefined) return await this.acquirePartition(registry, holder);
    await this.adopt(holder, getAssignment(partitions, holder.nodeId));
    if (partitions.offer !== null) {
      this.missingSince = undefined;
      return;
    }
    const now = this.runtime.clock.now();
    this.missingSince ??= now;
    if (now - this.missingSince >= SPLIT_STAGGER_MS * computeSplitRank(partitions, holder.nodeId)) {
      await this.splitPartition(registry, holder, own);
    }
  }

  /** Splits this node's partition. The database is updated first, so the released half is no longer in use. */
  private async splitPartition(registry: Registry, holder: PartitionHolder, own: PartitionEntry): Promise<void> {
    const { nodeId, ids } = holder;
    const of = 2 * own.of;
    await this.adopt(holder, { lane: { ...ids.partition!, place: own.place, of }, floor: {} });
    const floor = ids.floor();
    const stored = await PARTITIONS_KEY.update(registry, (current) => {
      const partitions = current!;
      const isUnchanged = partitions.nodes[nodeId]?.place === own.place && partitions.nodes[nodeId]?.of === own.of;
      if (partitions.offer !== null || !isUnchanged || partitions.block !== ids.partition!.block) return undefined;
      const nodes = { ...partitions.nodes, [nodeId]: { ...own, of } };
      return { ...partitions, nodes, offer: { place: own.place + own.of, of, floor } };
    });
    // If another node released a partition first, this restores the unsplit partition.
    await this.adopt(holder, getAssignment(stored!, nodeId));
  }
}

/** Lets a node keep its partition under a new ID. Nobody would split the partitions that belong to former IDs. */
export async function transferPartition(registry: Registry, from: string, to: string): Promise<void> {
  await PARTITIONS_KEY.update(registry, (partitions) => {
    const { [from]: partition, ...others } = partitions?.nodes ?? {};
    return partition && { ...partitions!, nodes: { ...others, [to]: partition } };
  });
}

interface ClaimRequest {
  readonly name: string;
  /** The name under which the database's current partition is registered. */
  readonly previousName: string | undefined;
  readonly block: number | undefined;
  readonly formerBlock?: number | undefined;
  readonly consecutiveBelow?: number | undefined;
  /** Returns the highest IDs used before partitioning began. Only called on the first node. */
  readonly floor: () => HighestIds;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/** Claims a partition in the registry. Returns undefined if none becomes available before the timeout. */
async function claimPartition(registry: Registry, request: ClaimRequest): Promise<PartitionAssignment | undefined> {
  const { name, runtime, signal } = request;
  for (const deadline = runtime.clock.now() + CLAIM_TIMEOUT_MS;;) {
    const partitions = (await PARTITIONS_KEY.update(registry, (partitions) => applyClaim(partitions, request)))!;
    if (!acceptsBlock(partitions, request.block)) throw blockSizeMismatchError(request.block!, partitions.block);
    if (partitions.nodes[name] !== undefined) return getAssignment(partitions, name);
    if (runtime.clock.now() > deadline) return undefined;
    await runtime.clock.sleep(POLL_INTERVAL_MS / 4, signal);
  }
}

/** Returns the registry entry with a partition assigned to the requester, or undefined to leave it unchanged. */
function applyClaim(partitions: PartitionMap | undefined, request: ClaimRequest): PartitionMap | undefined {
  const { name, previousName } = request;
  if (partitions === undefined) {
    const floor = request.floor();
    return {
      block: request.block ?? request.formerBlock ?? DEFAULT_ID_BLOCK,
      consecutiveBelow: request.consecutiveBelow,
      nodes: { [name]: { place: 0, of: 2, floor } },
      offer: { place: 1, of: 2, floor },
    };
  }
  if (!acceptsBlock(partitions, request.block) || partitions.nodes[name] !== undefined) return undefined;
  if (previousName?.startsWith(CLONE_PREFIX) && partitions.nodes[previousName] !== undefined) {
    const { [previousName]: grant, ...others } = partitions.nodes;
    return { ...partitions, nodes: { ...others, [name]: grant! } };
  }
  if (partitions.offer === null) return undefined;
  return { ...partitions, nodes: { ...partitions.nodes, [name]: partitions.offer }, offer: null };
}

function acceptsBlock({ block, formerBlocks = [] }: PartitionMap, requested: number | undefined): boolean {
  return requested === undefined || requested === block || formerBlocks.includes(requested);
}

/**
 * Enlarges the blocks of all nodes, which adopt them like any other change of their partition.
 * @param highestIds the highest known ID of every AUTOINCREMENT table
 * @throws MarmotError (refused) if the cluster's blocks are larger, or if it has none yet
 */
export async function enlargeBlocks(registry: Registry, block: number, highestIds: HighestIds): Promise<void> {
  const stored = await PARTITIONS_KEY.update(registry, (partitions) => {
    if (partitions === undefined || partitions.block >= block) return undefined;
    const { nodes, offer, formerBlocks = [] } = partitions;
    const raise = (entry: PartitionEntry): PartitionEntry => {
      const floor = new Map(Object.entries(entry.floor));
      for (const [table, known] of Object.entries(highestIds)) {
        const highest = [known, floor.get(table) ?? 0].map(BigInt).reduce((a, b) => a > b ? a : b);
        if (!isConsecutive(highest, partitions) && highest < MANAGED_ID_LIMIT) {
          floor.set(table, String(highest + RESIZE_GAP));
        }
      }
      return { ...entry, floor: Object.fromEntries(floor) };
    };
    return {
      ...partitions,
      block,
      formerBlocks: [...formerBlocks, partitions.block],
      nodes: Object.fromEntries(Object.entries(nodes).map(([name, entry]) => [name, raise(entry)])),
      offer: offer && raise(offer),
    };
  });
  if (stored?.block === block) return;
  const reason = stored === undefined
    ? `no node has joined the cluster yet. Start the first one with --id-block ${block}`
    : `the cluster's blocks have ${stored.block} IDs, and can only grow`;
  throw new MarmotError(`Cannot change the ID block size to ${block}: ${reason}.`, EXIT.refused);
}

/**
 * Reserves a partition for a clone, so that its application can write before Marmot starts. The first start transfers
 * the partition to the new node. Any further copy of the same clone gets a different partition when it starts.
 */
export function allocateClonePartition(
  registry: Registry,
  runtime: Runtime,
  token: string,
  signal: AbortSignal,
): Promise<PartitionAssignment | undefined> {
  if (!supportsKeys(registry)) return Promise.resolve(undefined);
  const name = CLONE_PREFIX + token;
  return claimPartition(registry, {
    name,
    previousName: undefined,
    block: undefined,
    floor: () => ({}),
    runtime,
    signal,
  });
}

/** Installs a partition in a database on which Marmot is not yet running. Does nothing without AUTOINCREMENT tables. */
export async function installClonePartition(
  path: string,
  reserve: () => Promise<PartitionAssignment | undefined>,
  log: Log,
): Promise<void> {
  using db = openDatabase(path);
  const { names, tables } = readCapturedTables(db);
  if (!tables.some(isAutoincrement)) return;
  const assignment = await reserve();
  if (assignment === undefined) {
    log.warn("no ID partition reserved for the clone; do not write to it until Marmot has started on it", {});
    return;
  }
  const ids = new IdSequences(db);
  transaction(db, "IMMEDIATE", () => {
    ids.adopt(assignment.lane, assignment.floor);
    ids.install(tables, names);
  });
}

function getAssignment({ nodes, block, consecutiveBelow }: PartitionMap, name: string): PartitionAssignment {
  const { place, of, floor } = nodes[name]!;
  const consecutive = consecutiveBelow !== undefined &&
    { consecutiveBelow, isAlone: Object.keys(nodes).length === 1 || undefined };
  return { lane: { place, of, block, holder: name, ...consecutive }, floor };
}

/** Returns the number of nodes that should split before this one: larger partitions first, then lower node IDs. */
function computeSplitRank({ nodes }: PartitionMap, name: string): number {
  const stride = (id: string) => nodes[id]!.of;
  const others = Object.keys(nodes).filter((id) => !id.startsWith(CLONE_PREFIX));
  return others.filter((id) => stride(id) < stride(name) || (stride(id) === stride(name) && id < name)).length;
}

function blockSizeMismatchError(wanted: number, agreed: number): MarmotError {
  return new MarmotError(
    `Cannot start with an ID block size of ${wanted}: the cluster's block size is ${agreed}. Use --id-block ${agreed}, or enlarge the blocks with \`marmot ids --block\`.`,
    EXIT.refused,
  );
}
