/** Back from three brokers to one: its copy of each stream becomes the only one, while nodes go on writing. */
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
/** Buckets: only the broker that leads one answers for it, with what it has stored */
const IS_READ_HERE = /^(KV|OBJ)_/;

interface Gathering extends Place {
  /** the broker that is to have all */
  readonly own: string;
  readonly overview: Overview;
  readonly signal: AbortSignal;
}

/** Resolves once this broker alone stores all streams. Rejects when the signal is aborted, and may be called again. */
export async function gatherStreams(server: EmbeddedServer, signal: AbortSignal): Promise<void> {
  const place = await placeAt(server);
  const overview = new Overview(server);
  try {
    const gathering = { ...place, own: server.name, overview, signal };
    // others may be made meanwhile, or copied again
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

/** One step: of several copies, the one that stays is that of the broker which leads. */
async function isHere(gathering: Gathering, name: string): Promise<boolean> {
  const { connection, manager, own, overview } = gathering;
  const { config, cluster } = await manager.streams.info(name);
  // an earlier attempt died, and this one may have to wait before its turn to hold it
  if (await release(gathering, config)) return false;
  const { num_replicas } = config;
  const copies = [cluster?.leader, ...(cluster?.replicas ?? []).map((replica) => replica.name)];
  // a change is on its way; where brokers have left, there are fewer copies than there should be
  if (copies.length > num_replicas || (copies.length < num_replicas && !copies.includes(own))) return false;
  if (!copies.includes(own)) await manager.streams.update(name, { num_replicas: num_replicas + 1 });
  else if (num_replicas === 1) return true;
  // its copy may still be filled, and nats-server lets it lead all the same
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
      // whoever keeps the copies does so where this broker is gone
      await manager.streams.update(name, former).catch(() => {});
      throw error;
    }
  }
  return false;
}

/**
 * Waits until this broker has stored what it has agreed on with the others, while nothing new comes. They may have handed that on
 * to nodes by then, and with much to do it would not be in the copy that stays: nats-server deletes its log with the others.
 */
async function allStored({ overview, signal }: Gathering, group: string): Promise<void> {
  for (let before = -1;; await sleep(STORED_LOOK_MS, undefined, { signal })) {
    const progress = await overview.progress(group);
    if (progress === undefined) throw new Error(`this broker has no part in ${group}`);
    const { agreed, stored } = progress;
    if (stored >= agreed && agreed === before) return;
    before = agreed;
  }
}
