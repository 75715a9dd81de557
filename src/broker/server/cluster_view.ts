/** The brokers of a cluster, as one of them sees the others: who answers, who leads what, and whose replicas are behind. */
import type { NatsConnection } from "@nats-io/transport-node";
import * as v from "valibot";
import { authenticatorOf } from "../../nats/credentials.ts";
import { connectFailure } from "../../nats/errors.ts";
import { connectTransport } from "../../nats/transport.ts";
import type { NatsTls } from "../../nats/options.ts";
import type { ClusterOptions, HostPort } from "./server_config.ts";
import { readGreeting } from "./server_info.ts";

const CONNECT_TIMEOUT_MS = 5_000;
/** from the last answer on; all brokers answer at once, unless their machines have much to do */
const NEXT_ANSWER_MS = 400;
const ANSWERS_MS = 2_000;
const GREETING_TIMEOUT_MS = 1_500;
const DEFAULT_CLUSTER_PORT = 6222;
/** followed by what is asked for, such as JSZ */
const QUESTION = "$SYS.REQ.SERVER.PING";
/** of all streams */
const ACCOUNT = "$G";
/** What nats-server calls a broker that it has not heard of since it started: nobody else has that name */
const NAMELESS = /^Server name unknown.*peerID: (\w+)/;
/** A broker that was heard of later than this is there, ns: others say so each second */
const THERE_NS = 3e9;
const STEP_DOWN = "$JS.API.META.LEADER.STEPDOWN";
const REMOVAL = "$JS.API.SERVER.REMOVE";
const REMOVAL_TIMEOUT_MS = 5_000;

const replicaSchema = v.object({
  name: v.string(),
  current: v.optional(v.boolean(), false),
  offline: v.optional(v.boolean(), false),
  lag: v.optional(v.number(), 0),
  /** when it was heard of last, ns ago */
  active: v.optional(v.number(), 0),
});
const groupSchema = v.object({ leader: v.optional(v.string(), ""), replicas: v.optional(v.array(replicaSchema), []) });
const consumerSchema = v.object({ config: v.optional(v.object({ deliver_subject: v.optional(v.string()) })) });
const streamSchema = v.object({
  name: v.string(),
  cluster: v.optional(groupSchema),
  consumer_detail: v.optional(v.array(consumerSchema), []),
});
const answerSchema = v.object({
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
const groupsSchema = v.object({
  data: v.record(v.string(), v.record(v.string(), v.object({ pindex: v.number(), applied: v.number() }))),
});
const routesSchema = v.object({
  server: v.object({ name: v.string() }),
  data: v.object({ routes: v.optional(v.array(v.object({ remote_name: v.string() })), []) }),
});
const removalSchema = v.object({ error: v.optional(v.object({ description: v.string() })) });
type Answer = v.InferOutput<typeof answerSchema>;

/** A replica that is behind gets what it lacks by itself. */
export type ReplicaState = "current" | "behind" | "away";

export interface StreamView {
  readonly name: string;
  /** name of the broker that orders its messages; undefined while one is elected */
  readonly leader: string | undefined;
  /** by the names of the brokers that store it, the leader included */
  readonly replicas: Readonly<Record<string, ReplicaState>>;
}

export interface ClusterView {
  /** the broker that was asked */
  readonly self: string;
  /** how many there are, as far as they know */
  readonly size: number;
  /** names of those that answered */
  readonly running: readonly string[];
  /** names of all that belong to it, those that are away included; known to the one that leads */
  readonly peers: readonly string[];
  /** decides where streams are; undefined while there is no majority */
  readonly leader: string | undefined;
  /** in the order of their names */
  readonly streams: readonly StreamView[];
}

/** How far a broker is with what the brokers of a stream have agreed on: places in their log. */
export interface Progress {
  readonly agreed: number;
  readonly stored: number;
}

/** A transfer of a stream's leadership to another broker. */
export interface Move {
  readonly stream: string;
  readonly to: string;
}

/** What others need one broker for. */
export interface OwnPart {
  /** streams that it leads, and a broker that could do so */
  readonly leads: readonly Move[];
  /** if it leads the cluster: a broker that could do so */
  readonly heir: string | undefined;
  /** the next leader of something is still being elected */
  readonly isElecting: boolean;
  /** subjects on which it sends the messages of streams to those who read them */
  readonly readers: readonly string[];
}

export function hasMajority({ size, running, leader }: ClusterView): boolean {
  return leader !== undefined && running.length * 2 > size;
}

export interface Asked {
  readonly url: string;
  /** see EmbeddedServer */
  readonly overseerFile: string;
  readonly tls?: NatsTls | undefined;
}

export class Overview {
  #connecting: Promise<NatsConnection> | undefined;

  constructor(private readonly server: Asked) {}

  /**
   * Rejects while the broker asked is away itself.
   * @param streams whether they are asked for, too
   */
  async look(streams: boolean): Promise<ClusterView> {
    const answers = await this.#ask("JSZ", answerSchema, streams ? { accounts: true, streams: true } : {});
    return viewOf(answers, (await this.#connect()).info?.server_name ?? "");
  }

  /** Whether so many brokers reach each other directly, and have all that is stored. */
  async isComplete(size: number): Promise<boolean> {
    const health = await this.#ask("HEALTHZ", healthSchema, {});
    if (health.filter(({ data }) => data.status === "ok").length < size) return false;
    const routes = await this.#ask("ROUTEZ", routesSchema, {});
    const others = routes.map(({ data }) => new Set(data.routes.map((route) => route.remote_name)).size);
    return others.filter((count) => count >= size - 1).length >= size;
  }

  /** Whether the broker asked has its copies of all streams, and follows their leaders. */
  async isHealthy(): Promise<boolean> {
    return (await this.#askOne("HEALTHZ", healthSchema, {})).data.status === "ok";
  }

  /** @param group of the brokers that store a stream. @returns undefined if the broker asked is none of them */
  async progress(group: string): Promise<Progress | undefined> {
    const { data } = await this.#askOne("RAFTZ", groupsSchema, { account: ACCOUNT, group });
    const found = data[ACCOUNT]?.[group];
    return found && { agreed: found.pindex, stored: found.applied };
  }

  /** What the others would miss if the broker asked were gone. */
  async ownPart(): Promise<OwnPart> {
    const self = (await this.#connect()).info?.server_name ?? "";
    const question = { accounts: true, streams: true, consumer: true, config: true };
    const { meta_cluster: all, account_details: accounts } = (await this.#askOne("JSZ", answerSchema, question)).data;
    const streams = accounts.flatMap((account) => account.stream_detail);
    return {
      leads: streams.flatMap(({ name, cluster }) => {
        const to = cluster?.leader === self ? nextLeader(cluster) : undefined;
        return to === undefined ? [] : [{ stream: name, to }];
      }),
      heir: all?.leader === self ? nextLeader(all) : undefined,
      isElecting: [all, ...streams.map(({ cluster }) => cluster)].some((group) => group?.leader === ""),
      readers: streams.flatMap((stream) =>
        stream.consumer_detail.flatMap(({ config }) => config?.deliver_subject ?? [])
      ),
    };
  }

  /** Has another broker lead the cluster. */
  async leadCluster(to: string): Promise<void> {
    const connection = await this.#connect();
    await connection.request(STEP_DOWN, JSON.stringify({ placement: { preferred: to } }), { timeout: ANSWERS_MS });
  }

  /** Takes a broker that is away out of the cluster. @throws Error with the reason of the one that leads */
  async remove(name: string): Promise<void> {
    const connection = await this.#connect();
    const id = NAMELESS.exec(name)?.[1];
    const request = JSON.stringify(id === undefined ? { peer: name } : { peer: "", peer_id: id });
    const answer = await connection.request(REMOVAL, request, { timeout: REMOVAL_TIMEOUT_MS });
    const { error } = v.parse(removalSchema, answer.json());
    if (error !== undefined) throw new Error(error.description);
  }

  async #askOne<S extends v.GenericSchema>(about: string, schema: S, request: unknown): Promise<v.InferOutput<S>> {
    const connection = await this.#connect();
    const subject = `$SYS.REQ.SERVER.${connection.info?.server_id}.${about}`;
    const answer = await connection.request(subject, JSON.stringify(request), { timeout: ANSWERS_MS });
    return v.parse(schema, answer.json());
  }

  async #ask<S extends v.GenericSchema>(about: string, schema: S, request: unknown): Promise<v.InferOutput<S>[]> {
    const connection = await this.#connect();
    const options = { strategy: "stall", stall: NEXT_ANSWER_MS, maxWait: ANSWERS_MS } as const;
    const answers: v.InferOutput<S>[] = [];
    for await (
      const message of await connection.requestMany(`${QUESTION}.${about}`, JSON.stringify(request), options)
    ) {
      answers.push(v.parse(schema, message.json()));
    }
    return answers;
  }

  async close(): Promise<void> {
    await (await this.#connecting?.catch(() => undefined))?.close();
  }

  #connect(): Promise<NatsConnection> {
    const { url, overseerFile, tls } = this.server;
    const authenticator = authenticatorOf({ kind: "credentials", file: overseerFile }, []);
    const connecting = this.#connecting ??= connectTransport({
      name: "marmot overview",
      servers: url,
      timeout: CONNECT_TIMEOUT_MS,
      maxReconnectAttempts: -1,
      ...(authenticator === undefined ? {} : { authenticator }),
      ...(tls === undefined ? {} : { tls }),
    });
    // the next one tries again
    connecting.catch(() => this.#connecting = undefined);
    return connecting;
  }
}

function viewOf(answers: readonly Answer[], self: string): ClusterView {
  const groups = answers.flatMap(({ data }) => data.meta_cluster ?? []);
  const names = answers.map(({ server }) => server.name).sort();
  const streams = new Map<string, StreamView>();
  for (const { server, data } of answers) {
    for (const { name, cluster } of data.account_details.flatMap((account) => account.stream_detail)) {
      if (cluster === undefined) continue;
      // only the leader knows how far the others are
      const isLeader = cluster.leader === server.name;
      if (!isLeader && streams.has(name)) continue;
      streams.set(name, {
        name,
        leader: names.includes(cluster.leader) ? cluster.leader : undefined,
        replicas: Object.fromEntries([
          [server.name, "current"],
          ...cluster.replicas.map((replica) => [replica.name, stateOf(replica, isLeader, names)]),
        ]),
      });
    }
  }
  const leader = groups.map((group) => group.leader).find((name) => names.includes(name));
  return {
    self,
    size: Math.max(names.length, ...groups.map((group) => group.cluster_size)),
    running: names,
    peers: leader === undefined ? [] : [leader, ...groups.flatMap(({ replicas }) => replicas.map(({ name }) => name))],
    leader,
    streams: [...streams.values()].sort((a, b) => a.name < b.name ? -1 : 1),
  };
}

/** @returns of the brokers that are there the one that lacks least; undefined while there is no other one */
function nextLeader({ replicas }: v.InferOutput<typeof groupSchema>): string | undefined {
  const there = replicas.filter(({ offline, active }) => !offline && active < THERE_NS);
  return there.sort((a, b) => a.lag - b.lag)[0]?.name;
}

function stateOf(
  { name, current, offline }: v.InferOutput<typeof replicaSchema>,
  isKnown: boolean,
  running: readonly string[],
): ReplicaState {
  if (offline || !running.includes(name)) return "away";
  return current || !isKnown ? "current" : "behind";
}

/**
 * @param tls of a cluster whose brokers have certificates
 * @returns of those brokers that say nothing where others of the cluster connect: the address, and why
 */
export async function silentPeers(
  { peers, names }: Pick<ClusterOptions, "peers" | "names">,
  tls?: NatsTls,
): Promise<string[]> {
  const found = await Promise.all(peers.map(async (peer) => {
    const address = clusterAddress(peer);
    const name = names?.get(peer);
    try {
      const greeting = await readGreeting(address, AbortSignal.timeout(GREETING_TIMEOUT_MS), tls);
      if (greeting === undefined && name !== undefined) return [name];
      return greeting === undefined ? [`${shown(peer)} (what answers there is no broker)`] : [];
    } catch (error) {
      return [name ?? `${shown(peer)} (${connectFailure(error).state})`];
    }
  }));
  return found.flat();
}

function shown(peer: string): string {
  return peer.replace(/^[a-z-]+:\/\//i, "").replace(/^.*@/, "").replace(/\/+$/, "");
}

function clusterAddress(peer: string): HostPort {
  const { hostname, port } = new URL(`route://${shown(peer)}`);
  return { host: hostname.replace(/^\[|\]$/g, ""), port: port === "" ? DEFAULT_CLUSTER_PORT : Number(port) };
}
