/**
 * Who has which lane of ids. The registry holds the lane of each node, and one on offer: a newcomer takes it, and then a
 * node that runs halves its own, in its own database first, and offers the other half. A lane is never taken back from a
 * node that is gone. See sqlite/id_lanes.ts for what a lane is.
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
/** How often a node looks whether a lane is on offer, while there is none or the registry does not tell of changes, ms */
const LOOK_MS = 1_000;
/** The same while one is: a change that was made while the broker was away was not heard of, and newcomers wait, ms */
const LOOK_AGAIN_MS = 10_000;
/** The node with the widest lane halves it at once, the next one after this, and so on, ms */
const NEXT_GIVER_MS = 3_000;
/** How long a newcomer waits for an offer before it goes on without a lane, ms */
const OFFER_WAIT_MS = 15_000;
/** Begins the name under which the lane of a clone is held until its first start */
const CLONE = "clone-";

interface Grant {
  readonly place: number;
  readonly of: number;
  /** ids that were given in this lane before */
  readonly floor: Highest;
}

interface Lanes {
  readonly block: number;
  readonly nodes: Readonly<Record<string, Grant>>;
  readonly offer: Grant | null;
}

/** A node as far as its ids go. */
export interface LaneHolder {
  readonly nodeId: string;
  readonly ids: IdLanes;
  /** Runs what makes one transaction. @throws BusyError while the application is inside of another one */
  between<T>(action: () => T): T;
  /**
   * Puts triggers and counters right for a lane.
   * @returns false if only a batch of the triggers was replaced, so that another call is needed
   * @throws BusyError while the application is inside a transaction, or changes the schema: nothing has changed then
   */
  useLane(lane: Lane, floor: Highest): boolean;
}

export interface Taken {
  readonly lane: Lane;
  readonly floor: Highest;
}

export class LaneKeeper {
  private holder: LaneHolder | undefined;
  private running: Promise<void> | undefined;
  private missingSince: number | undefined;

  /** @param possible runs an action on the database once no lock is in its way */
  constructor(
    private readonly block: number | undefined,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
    private readonly possible: <T>(action: () => T) => Promise<T>,
  ) {}

  /**
   * Gives the node its lane, and sees to it from then on that one is on offer. What the registry says counts: the file may
   * be an older copy, with a lane of which half was given away since.
   */
  async take(registry: Registry, holder: LaneHolder): Promise<void> {
    if (!supportsKeys(registry)) return;
    if (this.block !== undefined && (this.block < 2 || this.block % 2 !== 0)) {
      throw new MarmotError(`Cannot use blocks of ${this.block} ids: it must be an even number.`, EXIT.usage);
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
      this.runtime.log.warn("no node offers a lane of ids: until one does, other nodes may give the same ids", {});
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
    this.runtime.log.debug("ids have a lane", { place: lane.place, of: lane.of, block: lane.block });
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
        if (!this.signal.aborted) log.debug("the lanes of ids are not known for now", { error: String(error) });
      }
    }
    end();
  }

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

  /** In the own database first: from then on the other half is nobody's. */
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
    // another node may have been faster
    await this.adopt(holder, takenOf(stored!, nodeId));
  }
}

interface Asking {
  readonly name: string;
  /** under which the database's lane was held before */
  readonly formerly: string | undefined;
  readonly block: number | undefined;
  /** what the first node gave before there were lanes */
  readonly floor: () => Highest;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/** @returns undefined when no lane is on offer, and none comes */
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

/** @returns undefined when nothing changes */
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
 * A lane for a clone, so that its application may write before its Marmot has started. It is the clone's first start that
 * makes it a node's; another copy of the same clone gets a lane of its own then.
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

/** For a database that no Marmot runs on yet. */
export async function giveLane(path: string, ask: () => Promise<Taken | undefined>, log: Log): Promise<void> {
  const db = openDatabase(path);
  try {
    const { names, tables } = readCaptured(db);
    if (!tables.some(isAutoincrement)) return;
    const taken = await ask();
    if (taken === undefined) {
      log.warn("the clone gets ids of its own when its Marmot starts: let no application write there before", {});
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

/** How many nodes are to halve their lane before this one: those whose is wider. */
function rankOf({ nodes }: Lanes, name: string): number {
  const width = (id: string) => nodes[id]!.of;
  const others = Object.keys(nodes).filter((id) => !id.startsWith(CLONE));
  return others.filter((id) => width(id) < width(name) || (width(id) === width(name) && id < name)).length;
}

function otherBlock(wanted: number, agreed: number): MarmotError {
  return new MarmotError(
    `Cannot start with blocks of ${wanted} ids: the cluster has ${agreed}, for as long as it lives. Give --id-block ${agreed}.`,
    EXIT.refused,
  );
}
