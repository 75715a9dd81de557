/**
 * Defines the topology of an automatic broker cluster: the `brokers` registry entry and each node's local copy of the
 * cluster plan. The property names in the schemas are stored formats.
 */
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import * as v from "valibot";
import type { Registry } from "../../core/broker_interface.ts";
import { RegistryKey } from "../../core/registry_client.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { findStablePort } from "./ports.ts";
import { createDirectoryDurably, writeFileAtomic } from "../../runtime/atomic_file.ts";
import { BROKERS_KEY_NAME, CLUSTER_SIZE } from "../../nats/replica_count.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { readIfExists } from "../../runtime/files.ts";

/** The supported numbers of brokers. Three tolerate one failure, and five tolerate two. */
export const CLUSTER_SIZES = [3, 5] as const;
export const CLUSTER_QUORUM = 2;
export type ClusterSize = (typeof CLUSTER_SIZES)[number];

const LOOPBACK = "127.0.0.1";

const addressSchema = v.object({ host: v.string(), port: v.number() });

const candidateSchema = v.object({
  /** The node's public nkey. */
  key: v.string(),
  /** The host name and database path, for display. */
  name: v.string(),
  /** The HOST:PORT addresses of the node's gateway, in order of preference. */
  addresses: v.array(v.string()),
  /** The CA certificate of the node's gateway, in PEM format. */
  authority: v.string(),
  /** Present if the node's disk ends with its process. Other candidates are preferred. */
  isEphemeral: v.optional(v.literal(true)),
});

export const clusterPlanSchema = v.object({
  id: v.string(),
  /** The SHA-256 of the cluster secret. The secret itself is sent only to broker nodes, through their gateways. */
  digest: v.string(),
  /** The nodes that run the brokers. The first is the seed, whose standalone broker originally held the streams. */
  members: v.array(candidateSchema),
  /** The public nkeys of all nodes that the brokers accept. */
  users: v.array(v.string()),
  /** True once the streams have been migrated. Until then, the plan can be abandoned. */
  ready: v.boolean(),
  /** The size of the stream store when a broker was last recruited, used to check its free disk space. */
  bytes: v.optional(v.number()),
});

const topologySchema = v.object({
  /** The candidates: nodes that are willing to run a broker. */
  offers: v.array(candidateSchema),
  cluster: v.optional(clusterPlanSchema),
  /** True if an operator or a leaving node has requested a single broker. */
  single: v.optional(v.boolean(), false),
  /** Present if that request is a leaving node's. It ends with the shrink, so that the cluster can grow again. */
  regrows: v.optional(v.literal(true)),
  /** The node with the only broker, once ephemeral nodes have joined. Their gateways refer joining nodes to it. */
  host: v.optional(candidateSchema),
  /** The public nkey of the member that keeps its broker in a shrink, if that is not the seed. */
  survivor: v.optional(v.string()),
  /** The target number of brokers. */
  size: v.optional(v.picklist(CLUSTER_SIZES), CLUSTER_SIZE),
  /** The public nkeys of the members that know all gateways of the ready cluster, and so do not depend on the seed. */
  informed: v.optional(v.array(v.string()), []),
  /** The public nkeys of the admitted nodes, keyed by the public nkey of the node whose gateway admitted them. */
  admitted: v.optional(v.record(v.string(), v.array(v.string())), {}),
  /** The nats-server name of each broker, keyed by its node's public nkey. */
  servers: v.optional(v.record(v.string(), v.string()), {}),
  /** The IDs of the clusters that were dissolved by a takeover or shrink, and the node that now runs the broker. */
  over: v.optional(v.object({ ids: v.array(v.string()), by: candidateSchema })),
  /** The public nkeys of the members whose brokers are to be replaced without delay, one at a time and in this order. */
  leaving: v.optional(v.array(v.string())),
  /** Why the seed has failed to form a cluster, although it has enough candidates. */
  obstacle: v.optional(v.string()),
});
const portsSchema = v.object({ clients: addressSchema, routes: addressSchema });

const candidateListSchema = v.array(candidateSchema);
const clusterIdsSchema = v.array(v.string());

/** A node that is willing to run one of the cluster's brokers. */
export type BrokerCandidate = v.InferOutput<typeof candidateSchema>;
export type ClusterPlan = v.InferOutput<typeof clusterPlanSchema>;
/** The contents of the `brokers` registry entry. */
export type BrokerTopology = v.InferOutput<typeof topologySchema>;
/** The loopback addresses on which a clustered broker listens. */
export type BrokerPorts = v.InferOutput<typeof portsSchema>;

export function parseTopology(text: string | undefined): BrokerTopology {
  return v.parse(topologySchema, text === undefined ? { offers: [] } : JSON.parse(text));
}

/** Returns the member that keeps its broker if the cluster shrinks. */
export function findSurvivor({ cluster, survivor }: BrokerTopology): BrokerCandidate | undefined {
  return cluster?.members.find(({ key }) => key === survivor) ?? cluster?.members[0];
}

/** Reads as undefined until a node has written the entry. */
export const BROKERS_KEY: RegistryKey<BrokerTopology | undefined> = new RegistryKey(
  BROKERS_KEY_NAME,
  (text) => text === undefined ? undefined : parseTopology(text),
  (topology) => JSON.stringify(topology),
);

/** Reads the topology, which is empty until a node has written it. */
export async function readTopology(registry: Registry): Promise<BrokerTopology> {
  return await BROKERS_KEY.get(registry) ?? parseTopology(undefined);
}

/** Updates the topology by compare-and-set and returns the result. `change` is called again after a conflict. */
export async function updateTopology(
  registry: Registry,
  change: (topology: BrokerTopology) => BrokerTopology,
): Promise<BrokerTopology> {
  const stored = await BROKERS_KEY.update(registry, (before = parseTopology(undefined)) => {
    const next = change(before);
    return JSON.stringify(next) === JSON.stringify(before) ? undefined : next;
  });
  return stored ?? parseTopology(undefined);
}

/** The information that one broker node publishes about itself once the cluster is ready. */
export interface MemberReport {
  readonly key: string;
  /** The public nkeys of the nodes that joined through this node's gateway. */
  readonly admitted: readonly string[];
  /** The nats-server name of the node's broker, if it is running. */
  readonly server: string | undefined;
  /** The current addresses of the node's gateway. */
  readonly addresses: readonly string[];
  readonly isEphemeral?: true | undefined;
}

/**
 * Merges a member's report into the topology of a ready cluster and returns the result.
 * @param prepare adjusts the stored topology before the report is merged
 */
export async function publishMemberReport(
  registry: Registry,
  { key, admitted, server, addresses, isEphemeral }: MemberReport,
  prepare: (topology: BrokerTopology) => BrokerTopology = (topology) => topology,
): Promise<BrokerTopology> {
  const merge = (before: BrokerTopology) => {
    const topology = prepare(before);
    if (topology.cluster?.ready !== true) return before;
    const admittedByGateway = {
      ...topology.admitted,
      ...(admitted.length > 0 || key in topology.admitted ? { [key]: [...admitted] } : {}),
    };
    const users = [...new Set(Object.values(admittedByGateway).flat())].sort();
    const members = topology.cluster.members.map((member) =>
      member.key === key ? { ...member, addresses: [...addresses], isEphemeral } : member
    );
    const servers = server === undefined ? topology.servers : { ...topology.servers, [key]: server };
    return { ...topology, admitted: admittedByGateway, servers, cluster: { ...topology.cluster, members, users } };
  };
  // This runs every few seconds and rarely changes anything.
  const known = await BROKERS_KEY.getWatched(registry);
  if (known !== undefined && JSON.stringify(merge(known)) === JSON.stringify(known)) return known;
  return await updateTopology(registry, merge);
}

/** Removes the node with this public nkey from the broker candidates. */
export async function withdrawCandidate(registry: Registry, key: string): Promise<void> {
  await updateTopology(
    registry,
    (topology) => ({ ...topology, offers: topology.offers.filter((candidate) => candidate.key !== key) }),
  );
}

/**
 * Withdraws a candidate and queues its broker for replacement. A broker that has already been removed queues too,
 * because the others may not have finished taking over from it.
 */
export function requestReplacement(registry: Registry, key: string): Promise<BrokerTopology> {
  return updateTopology(registry, (topology) => {
    const { cluster, offers, servers, single, leaving = [] } = topology;
    const hadBroker = cluster?.ready === true && !single && key in servers;
    const mustQueue = (hadBroker || cluster?.members.some((member) => member.key === key)) && !leaving.includes(key);
    return {
      ...topology,
      offers: offers.filter((offer) => offer.key !== key),
      ...mustQueue && { leaving: [...leaving, key] },
    };
  });
}

/** Adds a leaving node's request to move all streams to the member with this key. An operator's request outlasts it. */
export function withShrinkTo(topology: BrokerTopology, survivor: string): BrokerTopology {
  return { ...topology, single: true, survivor, ...!topology.single && { regrows: true } };
}

/** Takes a broker out of the replacement queue, because it has been replaced or its node has started again. */
export async function endReplacement(registry: Registry, key: string): Promise<void> {
  await updateTopology(
    registry,
    (topology) => ({ ...topology, leaving: topology.leaving?.filter((other) => other !== key) }),
  );
}

/** Sorts the candidates whose disks last before the others. */
export function compareDurability(a: BrokerCandidate, b: BrokerCandidate): number {
  return Number(a.isEphemeral ?? false) - Number(b.isEphemeral ?? false);
}

/** Returns the directory to pass to `getBrokerFiles`, which differs once the node is part of an automatic cluster. */
export function resolveBrokerDirectory(nodeFolder: string): string {
  const plans = new ClusterPlanStore(nodeFolder);
  return plans.read()?.ready === true ? plans.path : nodeFolder;
}

/** Stores a node's cluster plan, secret and related state in `<database>-marmot/cluster`. */
export class ClusterPlanStore {
  /** The clustered broker's directory. Its broker files are laid out as in `<database>-marmot`. */
  readonly path: string;

  /** @param nodeFolder the absolute path of the data directory, `<database>-marmot` */
  constructor(nodeFolder: string) {
    this.path = join(nodeFolder, "cluster");
  }

  /** Returns the plan, or undefined if this node is not part of an automatic cluster. */
  read(): ClusterPlan | undefined {
    return this.#readJson(clusterPlanSchema, "plan.json");
  }

  /** True if this broker is the only remaining member. It becomes standalone at its next start. */
  get isSoleMember(): boolean {
    const plan = this.read();
    return plan?.ready === true && plan.members.length === 1;
  }

  /** The CA certificates of the members' gateways. */
  get authorities(): string {
    return this.read()?.members.map(({ authority }) => authority).join("") ?? "";
  }

  write(plan: ClusterPlan): void {
    this.#writeJson("plan.json", plan);
  }

  /** Returns the cluster secret of a plan, or undefined if this node has not received it. */
  secret({ digest }: ClusterPlan): string | undefined {
    const path = join(this.path, "cluster-secret");
    const secret = existsSync(path) ? readFileSync(path, "utf8").trim() : "";
    return sha256Hex(secret) === digest ? secret : undefined;
  }

  writeSecret(secret: string): void {
    this.#writeFile("cluster-secret", `${secret}\n`);
  }

  /** Deletes the plan and store of an abandoned attempt. Throws for a ready plan, whose store holds the streams. */
  clear(): void {
    if (this.read()?.ready === true) {
      throw new Error("the cluster plan cannot be discarded because this broker holds the cluster's streams");
    }
    for (const name of ["plan.json", "nats"]) rmSync(join(this.path, name), { recursive: true, force: true });
  }

  /** True if a stream migration took too long. This is stored so that a restart does not trigger another attempt. */
  get wasMigrationTooSlow(): boolean {
    return existsSync(join(this.path, "slow"));
  }

  recordSlowMigration(): void {
    this.#writeFile("slow", "");
  }

  /** True if too few candidates were reachable when the seed last tried to form a cluster. */
  get wereCandidatesUnreachable(): boolean {
    return existsSync(join(this.path, "unreachable"));
  }

  set wereCandidatesUnreachable(value: boolean) {
    if (value === this.wereCandidatesUnreachable) return;
    if (value) this.#writeFile("unreachable", "");
    else rmSync(join(this.path, "unreachable"), { force: true });
  }

  /** Returns the ID of this node's ready cluster, if the node with this public nkey is also a member. */
  findSharedClusterId(key: string): string | undefined {
    const plan = this.read();
    return plan?.ready === true && plan.members.some((member) => member.key === key) ? plan.id : undefined;
  }

  /** The candidates that had registered while this node ran the only broker. */
  get candidates(): readonly BrokerCandidate[] {
    return this.#readJson(candidateListSchema, "offers.json") ?? [];
  }

  set candidates(candidates: readonly BrokerCandidate[]) {
    if (JSON.stringify(candidates) !== JSON.stringify(this.candidates)) this.#writeJson("offers.json", candidates);
  }

  /** The IDs of the clusters that this broker has left. */
  get leftClusterIds(): readonly string[] {
    return this.#readJson(clusterIdsSchema, "left.json") ?? [];
  }

  /** The IDs of the clusters that this node has taken over. */
  get takenOverClusterIds(): readonly string[] {
    return this.#readJson(clusterIdsSchema, "taken-over.json") ?? [];
  }

  recordTakeover(id: string): void {
    if (!this.takenOverClusterIds.includes(id)) this.#writeJson("taken-over.json", [...this.takenOverClusterIds, id]);
  }

  /** Records that this broker has left the cluster, and deletes its plan, secret and stale store. */
  retire(): void {
    const plan = this.read();
    if (plan !== undefined) this.#writeJson("left.json", [...this.leftClusterIds, plan.id]);
    for (const name of ["plan.json", "cluster-secret", "nats"]) {
      rmSync(join(this.path, name), { recursive: true, force: true });
    }
  }

  /** Returns the broker's ports, choosing them on first use. They are stored because the gateway forwards to them. */
  async ports(): Promise<BrokerPorts> {
    const stored = this.#readJson(portsSchema, "ports.json");
    return stored ?? await this.choosePorts();
  }

  async choosePorts(): Promise<BrokerPorts> {
    const [clients, routes] = [await findStablePort(LOOPBACK), await findStablePort(LOOPBACK)];
    const ports = { clients: { host: LOOPBACK, port: clients }, routes: { host: LOOPBACK, port: routes } };
    this.#writeJson("ports.json", ports);
    return ports;
  }

  #readJson<S extends v.GenericSchema>(schema: S, name: string): v.InferOutput<S> | undefined {
    const text = readIfExists(join(this.path, name));
    return text === undefined ? undefined : v.parse(schema, JSON.parse(text));
  }

  #writeJson(name: string, value: unknown): void {
    this.#writeFile(name, `${JSON.stringify(value)}\n`);
  }

  /** Replaces a file atomically and durably. */
  #writeFile(name: string, text: string): void {
    createDirectoryDurably(this.path);
    writeFileAtomic(join(this.path, name), text);
  }
}
