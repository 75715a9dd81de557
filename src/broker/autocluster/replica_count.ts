/** Three brokers store everything three times, and five do so five times: only so may one of them be lost, or two. */
import type { StreamConfig, StreamInfo } from "@nats-io/jetstream";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { released } from "../../nats/stream_pause.ts";
import { type Place, placeAt } from "./migrate_streams.ts";

const TIMES: Readonly<Record<number, string>> = { 1: "once", 2: "twice" };

/**
 * Has each stream stored so often, whoever changed that.
 * @param away name of a broker that does not count
 * @returns of those streams that too few others have for now: name, and why
 */
export async function keepCopies(server: EmbeddedServer, copies: number, away?: string): Promise<string[]> {
  const place = await placeAt(server);
  try {
    const weak: string[] = [];
    for await (const name of place.manager.streams.names()) {
      const reason = await weakness(place, name, copies, away).catch((error) => String(error));
      if (reason !== undefined) weak.push(`${name}: ${reason}`);
    }
    return weak;
  } finally {
    await place.connection.close();
  }
}

/** Whoever held streams is gone, and they go on. */
export async function releaseAll(server: EmbeddedServer): Promise<void> {
  const place = await placeAt(server);
  try {
    for await (const { config } of place.manager.streams.list()) await release(place, config);
  } finally {
    await place.connection.close();
  }
}

/** @returns whether it was held */
export async function release({ manager }: Place, config: StreamConfig): Promise<boolean> {
  const before = released(config);
  if (before.metadata === undefined) return false;
  await manager.streams.update(config.name, before);
  return true;
}

async function weakness(
  place: Place,
  name: string,
  copies: number,
  away: string | undefined,
): Promise<string | undefined> {
  const { manager } = place;
  const info = await manager.streams.info(name);
  const { num_replicas: found } = info.config;
  // somebody died while it was held
  await release(place, info.config);
  const stored = 1 + (info.cluster?.replicas?.length ?? 0);
  // Of more brokers some leave, and take their copies along. Told to store it less often before, nats-server may keep those.
  if (found < copies || (found > copies && stored <= copies)) {
    await manager.streams.update(name, { num_replicas: copies });
    return `it was stored ${TIMES[found] ?? `${found} times`}, and is to be ${copies} times`;
  }
  const current = currentCopies(info).filter((broker) => broker !== away).length;
  return current > Math.max(copies, stored) / 2 ? undefined : `${current} current copies`;
}

/** @returns names of the brokers */
function currentCopies({ cluster }: StreamInfo): string[] {
  if (cluster?.leader === undefined) return [];
  const followers = (cluster.replicas ?? []).filter(({ current, offline }) => current && offline !== true);
  return [cluster.leader, ...followers.map(({ name }) => name)];
}
