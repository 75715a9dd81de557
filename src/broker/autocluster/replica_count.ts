/**
 * Keeps one replica of every stream on each broker, so that three brokers tolerate one failure and five tolerate two.
 */
import type { StreamConfig, StreamInfo } from "@nats-io/jetstream";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { buildResumeUpdate } from "../../nats/stream_pause.ts";
import { type JetStreamSession, openJetStreamSession } from "./migrate_streams.ts";

const REPLICA_COUNT_LABELS: Readonly<Record<number, string>> = { 1: "one replica", 2: "two replicas" };

/**
 * Sets every stream's replica count, overriding any other change to it.
 * @param excludedBroker the name of a broker whose replicas do not count as current
 * @returns the name and reason for each stream that is not yet sufficiently replicated
 */
export async function enforceReplicaCounts(
  server: EmbeddedServer,
  replicas: number,
  excludedBroker?: string,
): Promise<string[]> {
  const session = await openJetStreamSession(server);
  try {
    const underReplicated: string[] = [];
    for await (const name of session.manager.streams.names()) {
      const reason = await enforceStreamReplicas(session, name, replicas, excludedBroker).catch((error) =>
        String(error)
      );
      if (reason !== undefined) underReplicated.push(`${name}: ${reason}`);
    }
    return underReplicated;
  } finally {
    await session.connection.close();
  }
}

/** Resumes all paused streams. Call this if the broker that paused them has died. */
export async function resumeAllStreams(server: EmbeddedServer): Promise<void> {
  const session = await openJetStreamSession(server);
  try {
    for await (const { config } of session.manager.streams.list()) await resumeStream(session, config);
  } finally {
    await session.connection.close();
  }
}

/** Resumes a paused stream. Returns false if it was not paused. */
export async function resumeStream({ manager }: JetStreamSession, config: StreamConfig): Promise<boolean> {
  const original = buildResumeUpdate(config);
  if (original.metadata === undefined) return false;
  await manager.streams.update(config.name, original);
  return true;
}

/** Corrects one stream's replica count. Returns the reason if the stream is not yet sufficiently replicated. */
async function enforceStreamReplicas(
  session: JetStreamSession,
  name: string,
  replicas: number,
  excludedBroker: string | undefined,
): Promise<string | undefined> {
  const { manager } = session;
  const info = await manager.streams.info(name);
  const { num_replicas: configured } = info.config;
  // The stream may have been paused by a process that has since died.
  await resumeStream(session, info.config);
  const assigned = 1 + (info.cluster?.replicas?.length ?? 0);
  // Lower the count only after the surplus brokers have left. Otherwise nats-server may keep the replicas on the
  // departing brokers and drop the others.
  if (configured < replicas || (configured > replicas && assigned <= replicas)) {
    await manager.streams.update(name, { num_replicas: replicas });
    return `it had ${REPLICA_COUNT_LABELS[configured] ?? `${configured} replicas`} instead of ${replicas}`;
  }
  const current = listCurrentReplicas(info).filter((broker) => broker !== excludedBroker).length;
  return current > Math.max(replicas, assigned) / 2 ? undefined : `${current} current replicas`;
}

/** Returns the names of the brokers whose replicas are online and up to date. */
function listCurrentReplicas({ cluster }: StreamInfo): string[] {
  if (cluster?.leader === undefined) return [];
  const followers = (cluster.replicas ?? []).filter(({ current, offline }) => current && offline !== true);
  return [cluster.leader, ...followers.map(({ name }) => name)];
}
