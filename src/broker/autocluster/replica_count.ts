/**
 * Keeps one replica of every stream on each broker, so that three brokers tolerate one failure and five tolerate two.
 */
import type { StreamConfig, StreamInfo } from "@nats-io/jetstream";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { released } from "../../nats/stream_pause.ts";
import { type Place, placeAt } from "./migrate_streams.ts";

const TIMES: Readonly<Record<number, string>> = { 1: "one replica", 2: "two replicas" };

/**
 * Sets every stream's replica count, overriding any other change to it.
 * @param excludedBroker the name of a broker whose replicas do not count as current
 * @returns the name and reason for each stream that is not yet sufficiently replicated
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

/** Resumes all paused streams. Call this if the broker that paused them has died. */
export async function releaseAll(server: EmbeddedServer): Promise<void> {
  const place = await placeAt(server);
  try {
    for await (const { config } of place.manager.streams.list()) await release(place, config);
  } finally {
    await place.connection.close();
  }
}

/** Resumes a paused stream. Returns false if it was not paused. */
export async function release({ manager }: Place, config: StreamConfig): Promise<boolean> {
  const before = released(config);
  if (before.metadata === undefined) return false;
  await manager.streams.update(config.name, before);
  return true;
}

/** Corrects one stream's replica count. Returns the reason if the stream is not yet sufficiently replicated. */
async function weakness(
  place: Place,
  name: string,
  copies: number,
  away: string | undefined,
): Promise<string | undefined> {
  const { manager } = place;
  const info = await manager.streams.info(name);
  const { num_replicas: found } = info.config;
  // The stream may have been paused by a process that has since died.
  await release(place, info.config);
  const stored = 1 + (info.cluster?.replicas?.length ?? 0);
  // Lower the count only after the surplus brokers have left. Otherwise nats-server may keep the replicas on the
  // departing brokers and drop the others.
  if (found < copies || (found > copies && stored <= copies)) {
    await manager.streams.update(name, { num_replicas: copies });
    return `it had ${TIMES[found] ?? `${found} replicas`} instead of ${copies}`;
  }
  const current = currentCopies(info).filter((broker) => broker !== away).length;
  return current > Math.max(copies, stored) / 2 ? undefined : `${current} current replicas`;
}

/** Returns the names of the brokers whose replicas are online and up to date. */
function currentCopies({ cluster }: StreamInfo): string[] {
  if (cluster?.leader === undefined) return [];
  const followers = (cluster.replicas ?? []).filter(({ current, offline }) => current && offline !== true);
  return [cluster.leader, ...followers.map(({ name }) => name)];
}
