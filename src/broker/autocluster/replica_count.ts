/**
 * Keeps one replica of every stream on each broker, so that three brokers tolerate one failure and five tolerate two.
 */
import type { StreamConfig, StreamInfo } from "@nats-io/jetstream";
import * as v from "valibot";
import { ClusterInspector, parsePeerId } from "../server/cluster_view.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import { buildResumeUpdate } from "../../nats/stream_pause.ts";
import { type JetStreamSession, openJetStreamSession, persistReplicas } from "./migrate_streams.ts";

const REMOVE_PEER_SUBJECT = "$JS.API.STREAM.PEER.REMOVE";
const REMOVE_PEER_TIMEOUT_MS = 5_000;
/** These errors mean that the replica was already removed, or that no other broker was free to take it. */
const REPLICA_REMOVED_CODES: readonly number[] = [10040, 10075];
const REPLICA_COUNT_LABELS: Readonly<Record<number, string>> = { 1: "one replica", 2: "two replicas" };

const responseSchema = v.object({ error: v.optional(v.object({ err_code: v.number(), description: v.string() })) });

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
  await using session = await openJetStreamSession(server);
  await using inspector = new ClusterInspector(server);
  const underReplicated: string[] = [];
  for await (const name of session.manager.streams.names()) {
    const reason = await enforceStreamReplicas(session, inspector, name, replicas, excludedBroker).catch((error) =>
      String(error)
    );
    if (reason !== undefined) underReplicated.push(`${name}: ${reason}`);
  }
  return underReplicated;
}

/** Removes a broker from a stream's replicas. nats-server assigns another broker if one is free. */
export async function removeReplica(server: EmbeddedServer, stream: string, broker: string): Promise<void> {
  await using session = await openJetStreamSession(server);
  const request = JSON.stringify({ peer: parsePeerId(broker) ?? broker });
  const response = await session.connection.request(`${REMOVE_PEER_SUBJECT}.${stream}`, request, {
    timeout: REMOVE_PEER_TIMEOUT_MS,
  });
  const { error } = v.parse(responseSchema, response.json());
  if (error !== undefined && !REPLICA_REMOVED_CODES.includes(error.err_code)) throw new Error(error.description);
}

/** Gives a stream that is on too few brokers another one. nats-server assigns replicas only when their count changes. */
export async function reassignReplicas(server: EmbeddedServer, stream: string, replicas: number): Promise<void> {
  await using session = await openJetStreamSession(server);
  for (const count of [replicas - 1, replicas]) await setReplicaCount(session, stream, count);
}

/** Limits each stream's voters to its assigned replicas, which nats-server does at any update of the stream. */
export async function resetVoters(server: EmbeddedServer): Promise<void> {
  await using session = await openJetStreamSession(server);
  for await (const name of session.manager.streams.names()) await session.manager.streams.update(name, {});
}

async function setReplicaCount(session: JetStreamSession, stream: string, count: number): Promise<void> {
  const { config } = await session.manager.streams.update(stream, { num_replicas: count });
  await persistReplicas(session, config);
}

/** Resumes all paused streams. Call this if the broker that paused them has died. */
export async function resumeAllStreams(server: EmbeddedServer): Promise<void> {
  await using session = await openJetStreamSession(server);
  for await (const { config } of session.manager.streams.list()) await resumeStream(session, config);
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
  inspector: ClusterInspector,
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
    await setReplicaCount(session, name, replicas);
    return `it had ${REPLICA_COUNT_LABELS[configured] ?? `${configured} replicas`} instead of ${replicas}`;
  }
  const quorum = Math.floor(Math.max(replicas, assigned) / 2) + 1;
  const online = listOnlineReplicas(info).filter((replica) => replica.name !== excludedBroker);
  const lagging = online.filter((replica) => !replica.current)
    .map((replica) => ({ stream: name, broker: replica.name, sequence: info.state.last_seq }));
  let current = online.length - lagging.length;
  if (current < quorum) current += (await inspector.findReachedPositions(lagging)).length;
  return current >= quorum ? undefined : `${current} current replicas`;
}

/** Returns the replicas that are online, or none if the stream has no leader to report on them. */
function listOnlineReplicas({ cluster }: StreamInfo): { readonly name: string; readonly current: boolean }[] {
  if (cluster?.leader === undefined) return [];
  const followers = (cluster.replicas ?? []).filter(({ offline }) => offline !== true);
  return [{ name: cluster.leader, current: true }, ...followers];
}
