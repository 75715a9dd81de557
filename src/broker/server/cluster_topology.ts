/** Which brokers form a cluster by themselves: a fact of the registry, and what each of them keeps of it beside its database. */
import { createHash } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import * as v from "valibot";
import type { Registry } from "../../core/broker_interface.ts";
import { RegistryKey } from "../../core/registry_client.ts";
import { lastingPort } from "./ports.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { BROKERS, CLUSTER_SIZE } from "../../nats/replica_count.ts";

/** As many as it takes to lose one; and two, if an operator wants that. */
export const CLUSTER_SIZES = [3, 5] as const;
export const CLUSTER_MAJORITY = 2;
export type ClusterSize = (typeof CLUSTER_SIZES)[number];

const FOLDER_MODE = 0o700;
const LOOPBACK = "127.0.0.1";

const addressSchema = v.object({ host: v.string(), port: v.number() });

const offerSchema = v.object({
  /** public nkey of the node */
  key: v.string(),
  /** machine and database, for people */
  name: v.string(),
  /** HOST:PORT of its door, the one to try first in front */
  addresses: v.array(v.string()),
  /** certificate that its door is known by, in PEM */
  authority: v.string(),
});

export const clusterSchema = v.object({
  id: v.string(),
  /** sha256 of the secret by which the brokers know each other; those three get it by their doors, and nobody else */
  digest: v.string(),
  /** the first one had the streams before */
  members: v.array(offerSchema),
  /** public nkeys of all nodes that are let in */
  users: v.array(v.string()),
  /** it has the streams; until then it is only tried */
  ready: v.boolean(),
  /** that the streams took when a broker was asked last to store them */
  bytes: v.optional(v.number()),
});

const factSchema = v.object({
  offers: v.array(offerSchema),
  cluster: v.optional(clusterSchema),
  /** an operator wants one broker to do */
  single: v.optional(v.boolean(), false),
  /** how many brokers the cluster is to have once it is one */
  size: v.optional(v.picklist(CLUSTER_SIZES), CLUSTER_SIZE),
  /** public nkeys of the members that know all doors of a cluster that is ready, and find the others without the first */
  informed: v.optional(v.array(v.string()), []),
  /** public nkeys of the nodes that were let in, by that of the node whose door they came through */
  admitted: v.optional(v.record(v.string(), v.array(v.string())), {}),
  /** names of the brokers that are in the cluster, by the public nkeys of their nodes */
  servers: v.optional(v.record(v.string(), v.string()), {}),
  /** clusters that a node has taken over: their other brokers are in none any more, and `by` is where the broker is now */
  over: v.optional(v.object({ ids: v.array(v.string()), by: offerSchema })),
});
const portsSchema = v.object({ clients: addressSchema, routes: addressSchema });

const offersSchema = v.array(offerSchema);
const leftSchema = v.array(v.string());

/** A node that would run a broker of the cluster. */
export type Offer = v.InferOutput<typeof offerSchema>;
export type ClusterPlan = v.InferOutput<typeof clusterSchema>;
export type BrokersFact = v.InferOutput<typeof factSchema>;
/** Where the broker of a cluster listens, on its own machine only. */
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

/** What is known of the brokers. */
export async function readFact(registry: Registry): Promise<BrokersFact> {
  return await BROKERS_KEY.get(registry) ?? parseFact(undefined);
}

/** By compare-and-set: `change` may be called again. @returns the fact as it is then */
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

/** What one node has to say of a cluster that is ready. */
export interface Part {
  readonly key: string;
  /** public nkeys of those that came through its door */
  readonly admitted: readonly string[];
  /** name of its broker, while it runs */
  readonly server: string | undefined;
  /** where its door is by now */
  readonly addresses: readonly string[];
}

/** Says it to the others. @returns the fact as it is then */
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

/** The node with this key offers no broker any more. */
export async function withdraw(registry: Registry, key: string): Promise<void> {
  await changeFact(registry, (fact) => ({ ...fact, offers: fact.offers.filter((offer) => offer.key !== key) }));
}

/** Where the broker of a node has its files: as brokerFiles takes it. */
export function brokerFolder(nodeFolder: string): string {
  const plans = new PlanFolder(nodeFolder);
  return plans.read()?.ready === true ? plans.path : nodeFolder;
}

/** What a node keeps of its part in the cluster. */
export class PlanFolder {
  /** that of the broker, as another `<database>-marmot` */
  readonly path: string;

  /** @param nodeFolder `<database>-marmot`, absolute */
  constructor(nodeFolder: string) {
    this.path = join(nodeFolder, "cluster");
  }

  /** @returns undefined for a node whose broker is in no such cluster */
  read(): ClusterPlan | undefined {
    return this.#read(clusterSchema, "plan.json");
  }

  /** Whether this node's broker has the cluster for itself, and takes what it stores home with the next start. */
  get isAlone(): boolean {
    const plan = this.read();
    return plan?.ready === true && plan.members.length === 1;
  }

  write(plan: ClusterPlan): void {
    this.#write("plan.json", plan);
  }

  /** The secret of a plan, if this node has got it. */
  secret({ digest }: ClusterPlan): string | undefined {
    const path = join(this.path, "cluster-secret");
    const secret = existsSync(path) ? readFileSync(path, "utf8").trim() : "";
    return digestOf(secret) === digest ? secret : undefined;
  }

  writeSecret(secret: string): void {
    this.#replace("cluster-secret", `${secret}\n`);
  }

  /** Makes place for a new attempt. Not for one that is ready: it would lose the streams. */
  clear(): void {
    if (this.read()?.ready === true) throw new Error("the broker has the cluster's streams");
    for (const name of ["plan.json", "nats"]) rmSync(join(this.path, name), { recursive: true, force: true });
  }

  /** Whether an attempt kept changes waiting for too long: a restart is no reason for the next one. */
  get isSlow(): boolean {
    return existsSync(join(this.path, "slow"));
  }

  noteSlow(): void {
    this.#replace("slow", "");
  }

  /** Whether those that offered a broker could not be reached when there might have been a cluster. */
  get isUnreachable(): boolean {
    return existsSync(join(this.path, "unreachable"));
  }

  set isUnreachable(is: boolean) {
    if (is === this.isUnreachable) return;
    if (is) this.#replace("unreachable", "");
    else rmSync(join(this.path, "unreachable"), { force: true });
  }

  /** @param key public nkey of a node. @returns id of the cluster that the broker of this node is in, and that node's as well */
  clusterOf(key: string): string | undefined {
    const plan = this.read();
    return plan?.ready === true && plan.members.some((member) => member.key === key) ? plan.id : undefined;
  }

  /** The doors of those that offered a broker while this node had the only one. */
  get offers(): readonly Offer[] {
    return this.#read(offersSchema, "offers.json") ?? [];
  }

  set offers(offers: readonly Offer[]) {
    if (JSON.stringify(offers) !== JSON.stringify(this.offers)) this.#write("offers.json", offers);
  }

  /** Ids of the clusters that this broker is in no more. */
  get left(): readonly string[] {
    return this.#read(leftSchema, "left.json") ?? [];
  }

  /** Ids of the clusters that this node has taken over. */
  get takenOver(): readonly string[] {
    return this.#read(leftSchema, "taken-over.json") ?? [];
  }

  noteTakenOver(id: string): void {
    if (!this.takenOver.includes(id)) this.#write("taken-over.json", [...this.takenOver, id]);
  }

  /** Of a broker whose place another one has: what it stores is old. */
  retire(): void {
    const plan = this.read();
    if (plan !== undefined) this.#write("left.json", [...this.left, plan.id]);
    for (const name of ["plan.json", "cluster-secret", "nats"]) {
      rmSync(join(this.path, name), { recursive: true, force: true });
    }
  }

  /** The same at each start, unless another program has taken one: the door leads there. */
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

  /** In one step, and to stay after a power cut. */
  #replace(name: string, text: string): void {
    mkdirSync(this.path, { recursive: true, mode: FOLDER_MODE });
    writeFileAtomic(join(this.path, name), text);
  }
}
