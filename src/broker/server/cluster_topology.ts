/**
 * Defines the topology of an automatic broker cluster: the `brokers` registry entry and each node's local copy of the
 * cluster plan. The property names in the schemas are stored formats.
 */
import { createHash } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import * as v from "valibot";
import type { Registry } from "../../core/broker_interface.ts";
import { RegistryKey } from "../../core/registry_client.ts";
import { lastingPort } from "./ports.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { BROKERS, CLUSTER_SIZE } from "../../nats/replica_count.ts";

/** The supported numbers of brokers. Three tolerate one failure, and five tolerate two. */
export const CLUSTER_SIZES = [3, 5] as const;
export const CLUSTER_MAJORITY = 2;
export type ClusterSize = (typeof CLUSTER_SIZES)[number];

const FOLDER_MODE = 0o700;
const LOOPBACK = "127.0.0.1";

const addressSchema = v.object({ host: v.string(), port: v.number() });

const offerSchema = v.object({
  /** The node's public nkey. */
  key: v.string(),
  /** The host name and database path, for display. */
  name: v.string(),
  /** The HOST:PORT addresses of the node's gateway, in order of preference. */
  addresses: v.array(v.string()),
  /** The CA certificate of the node's gateway, in PEM format. */
  authority: v.string(),
});

export const clusterSchema = v.object({
  id: v.string(),
  /** The SHA-256 of the cluster secret. The secret itself is sent only to broker nodes, through their gateways. */
  digest: v.string(),
  /** The nodes that run the brokers. The first is the seed, whose standalone broker originally held the streams. */
  members: v.array(offerSchema),
  /** The public nkeys of all nodes that the brokers accept. */
  users: v.array(v.string()),
  /** True once the streams have been migrated. Until then, the plan can be abandoned. */
  ready: v.boolean(),
  /** The size of the stream store when a broker was last recruited, used to check its free disk space. */
  bytes: v.optional(v.number()),
});

const factSchema = v.object({
  /** The candidates: nodes that are willing to run a broker. */
  offers: v.array(offerSchema),
  cluster: v.optional(clusterSchema),
  /** True if an operator has requested a single broker. */
  single: v.optional(v.boolean(), false),
  /** The target number of brokers. */
  size: v.optional(v.picklist(CLUSTER_SIZES), CLUSTER_SIZE),
  /** The public nkeys of the members that know all gateways of the ready cluster, and so do not depend on the seed. */
  informed: v.optional(v.array(v.string()), []),
  /** The public nkeys of the admitted nodes, keyed by the public nkey of the node whose gateway admitted them. */
  admitted: v.optional(v.record(v.string(), v.array(v.string())), {}),
  /** The nats-server name of each broker, keyed by its node's public nkey. */
  servers: v.optional(v.record(v.string(), v.string()), {}),
  /** The IDs of the clusters that were dissolved by a takeover or shrink, and the node that now runs the broker. */
  over: v.optional(v.object({ ids: v.array(v.string()), by: offerSchema })),
});
const portsSchema = v.object({ clients: addressSchema, routes: addressSchema });

const offersSchema = v.array(offerSchema);
const leftSchema = v.array(v.string());

/** A node that is willing to run one of the cluster's brokers. */
export type Offer = v.InferOutput<typeof offerSchema>;
export type ClusterPlan = v.InferOutput<typeof clusterSchema>;
/** The contents of the `brokers` registry entry. */
export type BrokersFact = v.InferOutput<typeof factSchema>;
/** The loopback addresses on which a clustered broker listens. */
export type BrokerPorts = v.InferOutput<typeof portsSchema>;

export function digestOf(secret: string): string {
  return createHash("sha256").update(secret).digest("hex");
}

export function parseFact(text: string | undefined): BrokersFact {
  return v.parse(factSchema, text === undefined ? { offers: [] } : JSON.parse(text));
}

/** Reads as undefined until a node has written the entry. */
export const BROKERS_KEY: RegistryKey<BrokersFact | undefined> = new RegistryKey(
  BROKERS,
  (text) => text === undefined ? undefined : parseFact(text),
  (fact) => JSON.stringify(fact),
);

/** Reads the topology, which is empty until a node has written it. */
export async function readFact(registry: Registry): Promise<BrokersFact> {
  return await BROKERS_KEY.get(registry) ?? parseFact(undefined);
}

/** Updates the topology by compare-and-set and returns the result. `change` is called again after a conflict. */
export async function changeFact(
  registry: Registry,
  change: (fact: BrokersFact) => BrokersFact,
): Promise<BrokersFact> {
  const stored = await BROKERS_KEY.update(registry, (before = parseFact(undefined)) => {
    const next = change(before);
    return JSON.stringify(next) === JSON.stringify(before) ? undefined : next;
  });
  return stored ?? parseFact(undefined);
}

/** The information that one broker node publishes about itself once the cluster is ready. */
export interface Part {
  readonly key: string;
  /** The public nkeys of the nodes that joined through this node's gateway. */
  readonly admitted: readonly string[];
  /** The nats-server name of the node's broker, if it is running. */
  readonly server: string | undefined;
  /** The current addresses of the node's gateway. */
  readonly addresses: readonly string[];
}

/**
 * Merges a member's report into the topology of a ready cluster and returns the result.
 * @param prepare adjusts the stored topology before the report is merged
 */
export async function contribute(
  registry: Registry,
  { key, admitted, server, addresses }: Part,
  found: (fact: BrokersFact) => BrokersFact = (fact) => fact,
): Promise<BrokersFact> {
  return await changeFact(registry, (before) => {
    const fact = found(before);
    if (fact.cluster?.ready !== true) return before;
    const all = { ...fact.admitted, ...(admitted.length > 0 || key in fact.admitted ? { [key]: [...admitted] } : {}) };
    const users = [...new Set(Object.values(all).flat())].sort();
    const members = fact.cluster.members.map((member) =>
      member.key === key ? { ...member, addresses: [...addresses] } : member
    );
    const servers = server === undefined ? fact.servers : { ...fact.servers, [key]: server };
    return { ...fact, admitted: all, servers, cluster: { ...fact.cluster, members, users } };
  });
}

/** Removes the node with this public nkey from the broker candidates. */
export async function withdraw(registry: Registry, key: string): Promise<void> {
  await changeFact(registry, (fact) => ({ ...fact, offers: fact.offers.filter((offer) => offer.key !== key) }));
}

/** Returns the directory to pass to `getBrokerFiles`, which differs once the node is part of an automatic cluster. */
export function brokerFolder(nodeFolder: string): string {
  const plans = new PlanFolder(nodeFolder);
  return plans.read()?.ready === true ? plans.path : nodeFolder;
}

/** Stores a node's cluster plan, secret and related state in `<database>-marmot/cluster`. */
export class PlanFolder {
  /** The clustered broker's directory. Its broker files are laid out as in `<database>-marmot`. */
  readonly path: string;

  /** @param nodeFolder the absolute path of the data directory, `<database>-marmot` */
  constructor(nodeFolder: string) {
    this.path = join(nodeFolder, "cluster");
  }

  /** Returns the plan, or undefined if this node is not part of an automatic cluster. */
  read(): ClusterPlan | undefined {
    return this.#read(clusterSchema, "plan.json");
  }

  /** True if this broker is the only remaining member. It becomes standalone at its next start. */
  get isAlone(): boolean {
    const plan = this.read();
    return plan?.ready === true && plan.members.length === 1;
  }

  write(plan: ClusterPlan): void {
    this.#write("plan.json", plan);
  }

  /** Returns the cluster secret of a plan, or undefined if this node has not received it. */
  secret({ digest }: ClusterPlan): string | undefined {
    const path = join(this.path, "cluster-secret");
    const secret = existsSync(path) ? readFileSync(path, "utf8").trim() : "";
    return digestOf(secret) === digest ? secret : undefined;
  }

  writeSecret(secret: string): void {
    this.#replace("cluster-secret", `${secret}\n`);
  }

  /** Deletes the plan and store of an abandoned attempt. Throws for a ready plan, whose store holds the streams. */
  clear(): void {
    if (this.read()?.ready === true) {
      throw new Error("the cluster plan cannot be discarded because this broker holds the cluster's streams");
    }
    for (const name of ["plan.json", "nats"]) rmSync(join(this.path, name), { recursive: true, force: true });
  }

  /** True if a stream migration took too long. This is stored so that a restart does not trigger another attempt. */
  get isSlow(): boolean {
    return existsSync(join(this.path, "slow"));
  }

  noteSlow(): void {
    this.#replace("slow", "");
  }

  /** True if too few candidates were reachable when the seed last tried to form a cluster. */
  get isUnreachable(): boolean {
    return existsSync(join(this.path, "unreachable"));
  }

  set isUnreachable(is: boolean) {
    if (is === this.isUnreachable) return;
    if (is) this.#replace("unreachable", "");
    else rmSync(join(this.path, "unreachable"), { force: true });
  }

  /** Returns the ID of this node's ready cluster, if the node with this public nkey is also a member. */
  clusterOf(key: string): string | undefined {
    const plan = this.read();
    return plan?.ready === true && plan.members.some((member) => member.key === key) ? plan.id : undefined;
  }

  /** The candidates that had registered while this node ran the only broker. */
  get offers(): readonly Offer[] {
    return this.#read(offersSchema, "offers.json") ?? [];
  }

  set offers(offers: readonly Offer[]) {
    if (JSON.stringify(offers) !== JSON.stringify(this.offers)) this.#write("offers.json", offers);
  }

  /** The IDs of the clusters that this broker has left. */
  get left(): readonly string[] {
    return this.#read(leftSchema, "left.json") ?? [];
  }

  /** The IDs of the clusters that this node has taken over. */
  get takenOver(): readonly string[] {
    return this.#read(leftSchema, "taken-over.json") ?? [];
  }

  noteTakenOver(id: string): void {
    if (!this.takenOver.includes(id)) this.#write("taken-over.json", [...this.takenOver, id]);
  }

  /** Records that this broker has left the cluster, and deletes its plan, secret and stale store. */
  retire(): void {
    const plan = this.read();
    if (plan !== undefined) this.#write("left.json", [...this.left, plan.id]);
    for (const name of ["plan.json", "cluster-secret", "nats"]) {
      rmSync(join(this.path, name), { recursive: true, force: true });
    }
  }

  /** Returns the broker's ports, choosing them on first use. They are stored because the gateway forwards to them. */
  async ports(): Promise<BrokerPorts> {
    const known = this.#read(portsSchema, "ports.json");
    return known ?? await this.choosePorts();
  }

  async choosePorts(): Promise<BrokerPorts> {
    const [clients, routes] = [await lastingPort(LOOPBACK), await lastingPort(LOOPBACK)];
    const ports = { clients: { host: LOOPBACK, port: clients }, routes: { host: LOOPBACK, port: routes } };
    this.#write("ports.json", ports);
    return ports;
  }

  #read<S extends v.GenericSchema>(schema: S, name: string): v.InferOutput<S> | undefined {
    try {
      return v.parse(schema, JSON.parse(readFileSync(join(this.path, name), "utf8")));
    } catch (error) {
      if (error instanceof Error && "code" in error && error.code === "ENOENT") return undefined;
      throw error;
    }
  }

  #write(name: string, value: unknown): void {
    this.#replace(name, `${JSON.stringify(value)}\n`);
  }

  /** Replaces a file atomically and durably. */
  #replace(name: string, text: string): void {
    mkdirSync(this.path, { recursive: true, mode: FOLDER_MODE });
    writeFileAtomic(join(this.path, name), text);
  }
}
