/** Queries a broker's system account for the state of its cluster: running brokers, leaders and replica lag. */
import { setTimeout as sleep } from "node:timers/promises";
import type { NatsConnection } from "@nats-io/transport-node";
import * as v from "valibot";
import { createFileAuthenticator } from "../../nats/credentials.ts";
import { classifyConnectError } from "../../nats/errors.ts";
import { connectTransport, LOCAL_REQUEST_OPTIONS } from "../../nats/transport.ts";
import type { NatsTls } from "../../nats/options.ts";
import { parseRoundTrips, type RoundTrips } from "./distances.ts";
import type { ClusterOptions, HostPort } from "./server_config.ts";
import { readServerInfo } from "./server_info.ts";

const CONNECT_TIMEOUT_MS = 5_000;
const REQUEST_TIMEOUT_MS = 2_000;
const SERVER_INFO_TIMEOUT_MS = 1_500;
const DEFAULT_CLUSTER_PORT = 6222;
/** The subject prefix of a request to all brokers. The endpoint, such as JSZ, is appended. */
const BROADCAST_SUBJECT = "$SYS.REQ.SERVER.PING";
/** The account that holds all streams. */
const ACCOUNT = "$G";
/** Matches nats-server's placeholder for a peer that it has not seen since it started, and captures the peer ID. */
const UNKNOWN_PEER_PATTERN = /^Server name unknown.*peerID: (\w+)/;
/** A broker counts as active if it was seen within this time. Brokers send a heartbeat every second. */
const MAX_INACTIVE_NS = 3e9;
/** Matches a Go duration of less than that time. */
const RECENT_PATTERN = /^([\d.]+[nµm]|[0-2](\.\d+)?)s$/;
/** nats-server opens one route for the system account, which carries elections, and three for the other accounts. */
const ROUTES_PER_PEER = 4;
const META_GROUP = "_meta_";
const STREAM_GROUP_PREFIX = "S-";
const META_STEP_DOWN_SUBJECT = "$JS.API.META.LEADER.STEPDOWN";
const REMOVE_SERVER_SUBJECT = "$JS.API.SERVER.REMOVE";
const REMOVAL_TIMEOUT_MS = 5_000;
/** How many polls a replica may take to reach a position. */
const CATCH_UP_POLLS = 8;
const CATCH_UP_POLL_INTERVAL_MS = 400;
const STREAMS_REQUEST = { accounts: true, streams: true } as const;

const replicaSchema = v.object({
  name: v.string(),
  current: v.optional(v.boolean(), false),
  offline: v.optional(v.boolean(), false),
  lag: v.optional(v.number(), 0),
  /** Nanoseconds since the replica was last seen, or 0 if the current leader has never seen it. */
  active: v.optional(v.number(), 0),
});
const groupSchema = v.object({ leader: v.optional(v.string(), ""), replicas: v.optional(v.array(replicaSchema), []) });
const consumerSchema = v.object({ config: v.optional(v.object({ deliver_subject: v.optional(v.string()) })) });
const streamConfigSchema = v.object({
  num_replicas: v.number(),
  metadata: v.optional(v.record(v.string(), v.string())),
});
const streamSchema = v.object({
  name: v.string(),
  config: v.optional(streamConfigSchema),
  state: v.optional(v.object({ last_seq: v.number(), bytes: v.number() }), { last_seq: 0, bytes: 0 }),
  cluster: v.optional(groupSchema),
  consumer_detail: v.optional(v.array(consumerSchema), []),
});
const jszResponseSchema = v.object({
  server: v.object({ name: v.string() }),
  data: v.object({
    meta_cluster: v.optional(v.object({ ...groupSchema.entries, cluster_size: v.optional(v.number(), 0) })),
    account_details: v.optional(
      v.array(v.object({ stream_detail: v.optional(v.array(streamSchema), []) })),
      [],
    ),
  }),
});
const healthSchema = v.object({ data: v.object({ status: v.string() }) });
const raftGroupsSchema = v.object({
  data: v.record(v.string(), v.record(v.string(), v.object({ pindex: v.number(), applied: v.number() }))),
});
const groupSizesSchema = v.object({
  data: v.optional(v.record(v.string(), v.record(v.string(), v.object({ size: v.number() }))), {}),
});
const metaGroupSchema = v.object({
  data: v.record(
    v.string(),
    v.record(
      v.string(),
      v.object({
        id: v.string(),
        leader: v.optional(v.string()),
        quorum_needed: v.number(),
        peers: v.record(v.string(), v.object({ last_seen: v.optional(v.string()) })),
      }),
    ),
  ),
});
const routesSchema = v.object({
  server: v.object({ name: v.string() }),
  data: v.object({
    routes: v.optional(v.array(v.object({ remote_name: v.string(), rtt: v.optional(v.string()) })), []),
  }),
});
const removalSchema = v.object({ error: v.optional(v.object({ description: v.string() })) });
type JszResponse = v.InferOutput<typeof jszResponseSchema>;

/** The state of a stream replica. "behind" catches up automatically, and "away" means offline. */
export type ReplicaState = "current" | "behind" | "away";

/** A leader is in contact with a quorum, and a follower with its leader. Otherwise the role is unknown. */
export type MetaRole = "leader" | "follower" | "unknown";

export interface StreamView {
  readonly name: string;
  /** The name of the leading broker, or undefined during an election. */
  readonly leader: string | undefined;
  /** The replica states by broker name, including the leader. */
  readonly replicas: Readonly<Record<string, ReplicaState>>;
}

export interface ClusterView {
  /** The name of the broker that was queried. */
  readonly self: string;
  /** The number of brokers in the cluster, as reported by those that responded. */
  readonly size: number;
  /** The names of the brokers that responded. */
  readonly running: readonly string[];
  /** The names of all brokers, including offline ones. Only the metadata leader reports them. */
  readonly peers: readonly string[];
  /** The metadata leader, which assigns streams to brokers. Undefined without a quorum. */
  readonly leader: string | undefined;
  /** The streams, sorted by name. */
  readonly streams: readonly StreamView[];
}

/** A broker's position in a stream's Raft log: the last index that it has logged and the last that it has applied. */
export interface RaftProgress {
  readonly lastIndex: number;
  readonly appliedIndex: number;
}

/** A position in a broker's replica of a stream. */
export interface ReplicaPosition {
  readonly stream: string;
  readonly broker: string;
  readonly sequence: number;
}

export interface ReplicaContents extends ReplicaPosition {
  readonly bytes: number;
}

/** A transfer of a stream's leadership to another broker. */
export interface LeaderTransfer {
  readonly stream: string;
  readonly to: string;
}

/** The roles that a broker must hand off before it stops. */
export interface BrokerRoles {
  /** A transfer for each stream that the broker leads and that has another active replica. */
  readonly streamTransfers: readonly LeaderTransfer[];
  /** The broker that should take over as metadata leader, if this broker is the leader. */
  readonly nextMetaLeader: string | undefined;
  /** True if any of the broker's Raft groups has no leader. */
  readonly isElecting: boolean;
  /** The delivery subjects of the broker's push consumers. */
  readonly deliverySubjects: readonly string[];
}

export function hasQuorum({ size, running, leader }: ClusterView): boolean {
  return leader !== undefined && running.length * 2 > size;
}

/** Returns true if every stream has a leader and this many replicas, all of them current. */
export function isFullyReplicated({ streams }: ClusterView, count: number): boolean {
  return streams.length > 0 && streams.every(({ leader, replicas }) => {
    const states = Object.values(replicas);
    return leader !== undefined && states.length >= count && states.every((state) => state === "current");
  });
}

/** Returns the peer ID if `name` is nats-server's placeholder for a broker whose name it does not know. */
export function parsePeerId(name: string): string | undefined {
  return UNKNOWN_PEER_PATTERN.exec(name)?.[1];
}

export interface InspectorTarget {
  /** The URL for local clients. It does not change when the server is restarted. */
  readonly url: string;
  /** The file that contains the nkey seed of the system account's user, which can query the whole cluster. */
  readonly systemCredentialsFile: string;
  /** The TLS options for local clients, or undefined if they do not use TLS. */
  readonly tls?: NatsTls | undefined;
}

export class ClusterInspector {
  #connecting: Promise<NatsConnection> | undefined;

  constructor(private readonly server: InspectorTarget) {}

  /**
   * Returns the current state of the cluster. Rejects if the queried broker is unreachable.
   * @param includeStreams whether to query the streams as well
   */
  async fetchView(includeStreams: boolean): Promise<ClusterView> {
    const responses = await this.#requestAll("JSZ", jszResponseSchema, includeStreams ? STREAMS_REQUEST : {});
    return buildView(responses, (await this.#connect()).info?.server_name ?? "");
  }

  /**
   * Like `fetchView(true)`, but a replica that only lacks the messages in transit counts as current. If a stream has too
   * few online replicas, the brokers without one are behind.
   */
  async fetchSettledView(): Promise<ClusterView> {
    const responses = await this.#requestAll("JSZ", jszResponseSchema, { ...STREAMS_REQUEST, config: true });
    const details = responses.flatMap(({ data }) => listStreams(data));
    const view = buildView(responses, (await this.#connect()).info?.server_name ?? "");
    const positions = listPositions(responses);
    const reached = await this.findReachedPositions(view.streams.flatMap(({ name, replicas }) => {
      const sequence = Math.max(...positions.filter(({ stream }) => stream === name).map((found) => found.sequence));
      const behind = Object.keys(replicas).filter((broker) => replicas[broker] === "behind");
      return behind.map((broker) => ({ stream: name, broker, sequence }));
    }));
    const streams = view.streams.map((stream) => {
      const current = reached.filter((position) => position.stream === stream.name)
        .map(({ broker }) => [broker, "current"] as const);
      const assigned = Object.entries(stream.replicas);
      const wanted = details.find(({ name }) => name === stream.name)?.config?.num_replicas ?? 0;
      const online = assigned.filter(([, state]) => state !== "away").length;
      const missing = online < wanted ? view.running.map((broker) => [broker, "behind"] as const) : [];
      return { ...stream, replicas: Object.fromEntries([...missing, ...assigned, ...current]) };
    });
    return { ...view, streams };
  }

  /**
   * Returns the positions that their replicas reach within a few seconds. nats-server calls a replica current only if
   * it has no lag at all, which may never be true of a healthy replica outside the quorum while writes continue.
   */
  async findReachedPositions(targets: readonly ReplicaPosition[]): Promise<ReplicaPosition[]> {
    let pending = targets;
    for (let poll = 0; poll < CATCH_UP_POLLS && pending.length > 0; poll++) {
      if (poll > 0) await sleep(CATCH_UP_POLL_INTERVAL_MS);
      const positions = await this.fetchPositions();
      pending = pending.filter(({ stream, broker, sequence }) =>
        !positions.some((found) => found.stream === stream && found.broker === broker && found.sequence >= sequence)
      );
    }
    return targets.filter((target) => !pending.includes(target));
  }

  /** Returns the position and size of every replica on the running brokers. */
  async fetchPositions(): Promise<ReplicaContents[]> {
    return listPositions(await this.#requestAll("JSZ", jszResponseSchema, STREAMS_REQUEST));
  }

  /**
   * Like `fetchView`, but causes no traffic between brokers. Only the metadata leader can tell which brokers are
   * running, and the replicas of streams that other brokers lead all count as current.
   */
  async fetchLocalView(includeStreams: boolean): Promise<ClusterView> {
    const response = await this.#requestOne("JSZ", jszResponseSchema, includeStreams ? STREAMS_REQUEST : {});
    const others = response.data.meta_cluster?.replicas.filter(isActive).map(({ name }) => name);
    return buildView([response], response.server.name, others);
  }

  /** Returns the queried broker's role in the metadata group, judged by the heartbeats that it has received. */
  async fetchMetaRole(): Promise<MetaRole> {
    const { data } = await this.#requestOne("RAFTZ", metaGroupSchema, { group: META_GROUP });
    const group = Object.values(data).at(0)?.[META_GROUP];
    if (group === undefined) return "unknown";
    const active = Object.entries(group.peers).filter(([, peer]) => RECENT_PATTERN.test(peer.last_seen ?? ""));
    if (group.leader === group.id) return 1 + active.length >= group.quorum_needed ? "leader" : "unknown";
    return active.some(([id]) => id === group.leader) ? "follower" : "unknown";
  }

  /** Returns the queried broker's round trips, without causing traffic between brokers. */
  async fetchRoundTrips(): Promise<RoundTrips> {
    return parseRoundTrips((await this.#requestOne("ROUTEZ", routesSchema, {})).data.routes);
  }

  /** Returns the round trips of every running broker. */
  async fetchDistances(): Promise<Map<string, RoundTrips>> {
    const responses = await this.#requestAll("ROUTEZ", routesSchema, {});
    return new Map(responses.map(({ server, data }) => [server.name, parseRoundTrips(data.routes)]));
  }

  /** Returns the configuration of every stream replica on the running brokers. */
  async fetchStreamConfigs(): Promise<v.InferOutput<typeof streamConfigSchema>[]> {
    const responses = await this.#requestAll("JSZ", jszResponseSchema, { ...STREAMS_REQUEST, config: true });
    const streams = responses.flatMap(({ data }) => listStreams(data));
    return streams.flatMap(({ config }) => config ?? []);
  }

  /** Returns true if at least `size` brokers are healthy and each has all its routes to the others. */
  async isComplete(size: number): Promise<boolean> {
    const health = await this.#requestAll("HEALTHZ", healthSchema, {});
    if (health.filter(({ data }) => data.status === "ok").length < size) return false;
    const routes = await this.#requestAll("ROUTEZ", routesSchema, {});
    return routes.filter(({ data }) => data.routes.length >= (size - 1) * ROUTES_PER_PEER).length >= size;
  }

  /** Returns true if the queried broker has all its replicas and follows their leaders. */
  async isHealthy(): Promise<boolean> {
    return (await this.#requestOne("HEALTHZ", healthSchema, {})).data.status === "ok";
  }

  /** Returns the queried broker's position in a stream's Raft group, or undefined if it is not a member. */
  async fetchRaftProgress(group: string): Promise<RaftProgress | undefined> {
    const { data } = await this.#requestOne("RAFTZ", raftGroupsSchema, { account: ACCOUNT, group });
    const found = data[ACCOUNT]?.[group];
    return found && { lastIndex: found.pindex, appliedIndex: found.applied };
  }

  /** Returns true if a stream on the queried broker counts more than `count` voters. Views omit unassigned voters. */
  async hasExtraVoters(count: number): Promise<boolean> {
    const { data } = await this.#requestOne("RAFTZ", groupSizesSchema, { account: ACCOUNT });
    return Object.entries(data[ACCOUNT] ?? {})
      .some(([group, { size }]) => group.startsWith(STREAM_GROUP_PREFIX) && size > count);
  }

  /** Returns the leaderships and consumers of the queried broker. */
  async fetchRoles(): Promise<BrokerRoles> {
    const self = (await this.#connect()).info?.server_name ?? "";
    const request = { accounts: true, streams: true, consumer: true, config: true };
    const { data } = await this.#requestOne("JSZ", jszResponseSchema, request);
    const [metaGroup, streams] = [data.meta_cluster, listStreams(data)];
    return {
      streamTransfers: streams.flatMap(({ name, cluster }) => {
        const to = cluster?.leader === self ? chooseNextLeader(cluster) : undefined;
        return to === undefined ? [] : [{ stream: name, to }];
      }),
      nextMetaLeader: metaGroup?.leader === self ? chooseNextLeader(metaGroup) : undefined,
      isElecting: [metaGroup, ...streams.map(({ cluster }) => cluster)].some((group) => group?.leader === ""),
      deliverySubjects: streams.flatMap((stream) =>
        stream.consumer_detail.flatMap(({ config }) => config?.deliver_subject ?? [])
      ),
    };
  }

  /** Transfers the metadata leadership to another broker. */
  async transferMetaLeadership(to: string): Promise<void> {
    const connection = await this.#connect();
    await connection.request(META_STEP_DOWN_SUBJECT, JSON.stringify({ placement: { preferred: to } }), {
      timeout: REQUEST_TIMEOUT_MS,
    });
  }

  /** Removes a broker from the cluster. Throws the metadata leader's error if it rejects the request. */
  async removeBroker(name: string): Promise<void> {
    const connection = await this.#connect();
    const id = parsePeerId(name);
    const request = JSON.stringify(id === undefined ? { peer: name } : { peer: "", peer_id: id });
    const response = await connection.request(REMOVE_SERVER_SUBJECT, request, { timeout: REMOVAL_TIMEOUT_MS });
    const { error } = v.parse(removalSchema, response.json());
    if (error !== undefined) throw new Error(error.description);
  }

  async #requestOne<S extends v.GenericSchema>(
    endpoint: string,
    schema: S,
    request: unknown,
  ): Promise<v.InferOutput<S>> {
    const connection = await this.#connect();
    const subject = `$SYS.REQ.SERVER.${connection.info?.server_id}.${endpoint}`;
    const response = await connection.request(subject, JSON.stringify(request), { timeout: REQUEST_TIMEOUT_MS });
    return v.parse(schema, response.json());
  }

  /** Waits for every broker that has a route to the queried one, however distant, but not for the others. */
  async #requestAll<S extends v.GenericSchema>(
    endpoint: string,
    schema: S,
    request: unknown,
  ): Promise<v.InferOutput<S>[]> {
    const connection = await this.#connect();
    const maxMessages = 1 + countPeers(await this.#requestOne("ROUTEZ", routesSchema, {}));
    const options = { strategy: "count", maxMessages, maxWait: REQUEST_TIMEOUT_MS } as const;
    const messages = await connection.requestMany(`${BROADCAST_SUBJECT}.${endpoint}`, JSON.stringify(request), options);
    return await Array.fromAsync(messages, (message) => v.parse(schema, message.json()));
  }

  async close(): Promise<void> {
    await (await this.#connecting?.catch(() => undefined))?.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #connect(): Promise<NatsConnection> {
    if (this.#connecting !== undefined) return this.#connecting;
    const { url, systemCredentialsFile, tls } = this.server;
    const connecting = this.#connecting = connectTransport({
      ...LOCAL_REQUEST_OPTIONS,
      name: "marmot overview",
      servers: url,
      timeout: CONNECT_TIMEOUT_MS,
      maxReconnectAttempts: -1,
      authenticator: createFileAuthenticator(systemCredentialsFile),
      ...(tls === undefined ? {} : { tls }),
    });
    // Do not cache a failed connection attempt.
    connecting.catch(() => this.#connecting = undefined);
    return connecting;
  }
}

function countPeers({ data }: v.InferOutput<typeof routesSchema>): number {
  return new Set(data.routes.map((route) => route.remote_name)).size;
}

/** @param others the names of running brokers that were not queried */
function buildView(responses: readonly JszResponse[], self: string, others: readonly string[] = []): ClusterView {
  const groups = responses.flatMap(({ data }) => data.meta_cluster ?? []);
  const names = [...responses.map(({ server }) => server.name), ...others].sort();
  const streams = new Map<string, StreamView>();
  for (const { server, data } of responses) {
    for (const { name, cluster } of listStreams(data)) {
      if (cluster === undefined) continue;
      // Only the leader knows the lag of the other replicas, so its report takes precedence.
      const isLeader = cluster.leader === server.name;
      if (!isLeader && streams.has(name)) continue;
      streams.set(name, {
        name,
        leader: names.includes(cluster.leader) ? cluster.leader : undefined,
        replicas: Object.fromEntries([
          [server.name, "current"],
          ...cluster.replicas.map((replica) => [replica.name, classifyReplica(replica, isLeader, names)]),
        ]),
      });
    }
  }
  const leader = groups.map((group) => group.leader).find((name) => names.includes(name));
  // During an election, two brokers may each list the others.
  const followers = groups.flatMap(({ replicas }) => replicas.map(({ name }) => name));
  return {
    self,
    size: Math.max(names.length, ...groups.map((group) => group.cluster_size)),
    running: names,
    peers: leader === undefined ? [] : [...new Set([leader, ...followers])],
    leader,
    streams: [...streams.values()].sort((a, b) => a.name < b.name ? -1 : 1),
  };
}

function listStreams(data: JszResponse["data"]): v.InferOutput<typeof streamSchema>[] {
  return data.account_details.flatMap((account) => account.stream_detail);
}

/** Returns the last sequence of every replica on the brokers that responded. */
function listPositions(responses: readonly JszResponse[]): ReplicaContents[] {
  return responses.flatMap(({ server, data }) =>
    listStreams(data)
      .map(({ name, state }) => ({ stream: name, broker: server.name, sequence: state.last_seq, bytes: state.bytes }))
  );
}

/** Returns the active replica with the least lag, or undefined if there is none. */
function chooseNextLeader({ replicas }: v.InferOutput<typeof groupSchema>): string | undefined {
  return replicas.filter(isActive).sort((a, b) => a.lag - b.lag)[0]?.name;
}

function isActive({ offline, active }: v.InferOutput<typeof replicaSchema>): boolean {
  return !offline && active > 0 && active < MAX_INACTIVE_NS;
}

function classifyReplica(
  { name, current, offline }: v.InferOutput<typeof replicaSchema>,
  isReportedByLeader: boolean,
  running: readonly string[],
): ReplicaState {
  if (offline || !running.includes(name)) return "away";
  return current || !isReportedByLeader ? "current" : "behind";
}

/**
 * Probes the peers' cluster ports and describes each peer that does not respond as a NATS server. A description is the
 * peer's display name if it has one, and otherwise its address followed by the reason.
 * @param tls the TLS options, if the cluster uses certificates
 */
export async function findUnreachablePeers(
  { peers, names }: Pick<ClusterOptions, "peers" | "names">,
  tls?: NatsTls,
): Promise<string[]> {
  const found = await Promise.all(peers.map(async (peer) => {
    const address = parsePeerAddress(peer);
    const name = names?.get(peer);
    try {
      const serverInfo = await readServerInfo(address, AbortSignal.timeout(SERVER_INFO_TIMEOUT_MS), tls);
      if (serverInfo === undefined && name !== undefined) return [name];
      return serverInfo === undefined ? [`${stripPeerUrl(peer)} (not a NATS server)`] : [];
    } catch (error) {
      return [name ?? `${stripPeerUrl(peer)} (${classifyConnectError(error).state})`];
    }
  }));
  return found.flat();
}

/** Strips the scheme, credentials and trailing slashes from a peer URL. */
function stripPeerUrl(peer: string): string {
  return peer.replace(/^[a-z-]+:\/\//i, "").replace(/^.*@/, "").replace(/\/+$/, "");
}

function parsePeerAddress(peer: string): HostPort {
  const { hostname, port } = new URL(`route://${stripPeerUrl(peer)}`);
  return { host: hostname.replace(/^\[|\]$/g, ""), port: port === "" ? DEFAULT_CLUSTER_PORT : Number(port) };
}
