/** Reduces every stream to a single replica on this node's broker while nodes continue to write. */
import { setTimeout as sleep } from "node:timers/promises";
import { Overview } from "../server/cluster_view.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { held, released } from "../../nats/stream_pause.ts";
import { release } from "./replica_count.ts";
import { type Place, placeAt } from "./migrate_streams.ts";

const STEP_DOWN = "$JS.API.STREAM.LEADER.STEPDOWN";
const STEP_DOWN_TIMEOUT_MS = 3_000;
const LOOK_MS = 250;
const STORED_LOOK_MS = 20;
/** Matches buckets, which need no pause: only their leader serves reads, and only from data that it has stored. */
const IS_READ_HERE = /^(KV|OBJ)_/;

interface Gathering extends Place {
  /** The name of the broker that keeps the streams. */
  readonly own: string;
  readonly overview: Overview;
  readonly signal: AbortSignal;
}

/** Resolves once this broker holds the only replica of every stream. Rejects on abort, and can be called again. */
export async function gatherStreams(server: EmbeddedServer, signal: AbortSignal): Promise<void> {
  const place = await placeAt(server);
  const overview = new Overview(server);
  try {
    const gathering = { ...place, own: server.name, overview, signal };
    // Repeat until a pass changes nothing, because streams may be created or replicated again concurrently.
    for (let areHere = false; !areHere;) {
      areHere = true;
      for await (const name of place.manager.streams.names()) {
        for (; !await isHere(gathering, name); areHere = false) await sleep(LOOK_MS, undefined, { signal });
      }
    }
  } finally {
    await Promise.all([place.connection.close(), overview.close()]);
  }
}

/**
 * Takes one step towards a single local replica, and returns true if the stream is already there. nats-server keeps the
 * leader's replica, so this broker must first get a replica and become the leader.
 */
async function isHere(gathering: Gathering, name: string): Promise<boolean> {
  const { connection, manager, own, overview } = gathering;
  const { config, cluster } = await manager.streams.info(name);
  // An interrupted attempt may have left the stream paused. Resume it, because the steps before the pause may be slow.
  if (await release(gathering, config)) return false;
  const { num_replicas } = config;
  const copies = [cluster?.leader, ...(cluster?.replicas ?? []).map((replica) => replica.name)];
  // Wait while a replica change is in progress. Missing replicas can also mean that brokers have left.
  if (copies.length > num_replicas || (copies.length < num_replicas && !copies.includes(own))) return false;
  if (!copies.includes(own)) await manager.streams.update(name, { num_replicas: num_replicas + 1 });
  else if (num_replicas === 1) return true;
  // nats-server would let this broker lead even while its replica is still catching up.
  else if (!await overview.isHealthy()) return false;
  else if (cluster?.leader !== own) {
    const request = JSON.stringify({ placement: { preferred: own } });
    await connection.request(`${STEP_DOWN}.${name}`, request, { timeout: STEP_DOWN_TIMEOUT_MS });
  } else {
    const hold = IS_READ_HERE.test(name) ? {} : held(config);
    const former = released({ ...config, ...hold });
    await manager.streams.update(name, hold);
    try {
      await allStored(gathering, cluster.raft_group!);
      await manager.streams.update(name, { ...former, num_replicas: 1 });
    } catch (error) {
      // If this broker has died, the new metadata leader resumes the stream instead.
      await manager.streams.update(name, former).catch(() => {});
      throw error;
    }
  }
  return false;
}

/**
 * Waits until this broker has applied its whole Raft log and the log has stopped growing. Other replicas may already
 * have delivered those messages. nats-server deletes the log when it drops them, so an overloaded broker would lose the
 * entries that it has not applied.
 */
async function allStored({ overview, signal }: Gathering, group: string): Promise<void> {
  for (let before = -1;; await sleep(STORED_LOOK_MS, undefined, { signal })) {
    const progress = await overview.progress(group);
    if (progress === undefined) throw new Error(`this broker is not a member of the Raft group ${group}`);
    const { agreed, stored } = progress;
    if (stored >= agreed && agreed === before) return;
    before = agreed;
  }
}
