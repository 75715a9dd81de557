/**
 * Exchanges gateway addresses directly between nodes. The registry also lists them, but it is unavailable exactly when
 * the stored addresses no longer work. One working address between two nodes, in either direction, is enough.
 */
import { readFileSync } from "node:fs";
import * as v from "valibot";
import { Notifier, runTask } from "../../core/task_runner.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { raceStaggered } from "../../runtime/staggered_connect.ts";
import { excludeRevokedKeys, readMemberKeys } from "../server/authorized_keys.ts";
import { ClusterPlanStore } from "../server/cluster_topology.ts";
import { AddressBook, type GatewayEntry, gatewayEntrySchema } from "./address_book.ts";
import { sendAnnouncement } from "./client.ts";
import { createKeyProof, verifyKeyProof } from "./key_proof.ts";
import { GatewayStore } from "./store.ts";

/** How often this machine's addresses are checked for changes. */
const POLL_INTERVAL_MS = 5_000;
/** The delay before an unreachable gateway is contacted again. It doubles after each further failure. */
const RETRY_DELAY_MS = 1_000;
const MAX_RETRY_DELAY_MS = 30_000;

const announcementSchema = v.object({ ...gatewayEntrySchema.entries, proof: v.string() });
const responseSchema = v.optional(v.array(gatewayEntrySchema), []);

/** A gateway that must know this node's addresses. A member learns the seed's key from its first response. */
interface Contact {
  readonly key: string | undefined;
  readonly authority: string;
  readonly addresses: readonly string[];
}

/** What a member has stored about its cluster. */
export interface StoredMembership {
  /** The CA certificate of the seed's gateway. */
  readonly authority?: string;
  /** The addresses from invitations, which may be names that outlast the machines' own addresses. */
  readonly joined?: readonly string[];
  readonly addresses: readonly string[];
}

export interface BrokerIdentity {
  /** The absolute path of the data directory, `<database>-marmot`. */
  readonly folder: string;
  /** This node's public nkey, and the file that contains its seed. */
  readonly key: string;
  readonly keyFile: string;
}

export interface AddressExchangeOptions extends BrokerIdentity {
  /** Returns the current addresses of this node's gateway, or none if it is closed. */
  listOwnAddresses(): readonly string[];
  /** The addresses in --peers. They are names that may outlast those that the gateways advertise. */
  readonly peers?: readonly string[];
  /** The seed has none. */
  readMembership?(): StoredMembership | undefined;
  /** Called after a gateway has turned out to have other addresses than the stored ones. */
  onMove(gateway: GatewayEntry): void;
}

export class AddressExchange {
  readonly #shutdown = new AbortController();
  readonly #wake = new Notifier();
  readonly #book: AddressBook;
  readonly #plans: ClusterPlanStore;
  /** The CA certificates of the gateways that know `#announced`. */
  readonly #informed = new Set<string>();
  #announced: readonly string[] = [];
  /** True while all contacts know `#announced`. A later contact gets the addresses from the registry. */
  #isSettled = false;
  #retryDelayMs = RETRY_DELAY_MS;
  #nextRetry = 0;
  #running: Promise<void> | undefined;

  constructor(private readonly options: AddressExchangeOptions, private readonly log: Log) {
    this.#book = new AddressBook(options.folder, log);
    this.#plans = new ClusterPlanStore(options.folder);
  }

  /** Exchanges addresses with all contacts now, and from then on whenever this node's addresses change. */
  announce(): void {
    this.#startOver();
    this.#wake.notify();
    this.#running ??= runTask({
      name: "exchange gateway addresses",
      wakeOn: [this.#wake.subscribe],
      intervalMs: POLL_INTERVAL_MS,
      run: () => this.#informContacts(),
    }, { runtime: systemRuntime(this.log), signal: this.#shutdown.signal });
  }

  close(): void {
    this.#shutdown.abort();
  }

  /** Returns all addresses at which a broker's gateway may be reachable, starting with the most recent ones. */
  listAddresses({ key, addresses }: Pick<Contact, "key" | "addresses">): string[] {
    const announced = this.#book.read().find((entry) => entry.key === key)?.addresses ?? [];
    // An invitation's address leads to only one of the gateways. The others fail the certificate check.
    return [...new Set([...announced, ...addresses, ...this.options.readMembership?.()?.joined ?? []])];
  }

  /**
   * Handles another node's untrusted announcement. Returns the addresses of this gateway and of the other brokers'
   * gateways, or undefined unless the sender has proven that it belongs to the cluster.
   */
  receive(announcement: unknown): GatewayEntry[] | undefined {
    const { success, output } = v.safeParse(announcementSchema, announcement);
    const self = this.#describeSelf();
    if (!success || !this.#isTrusted(output.key) || !verifyKeyProof(output.key, self.authority, output.proof)) {
      return undefined;
    }
    this.#record(output);
    if (self.addresses.join() === this.#announced.join()) this.#informed.add(output.authority);
    const brokers = this.#plans.read()?.members.map(({ key }) => key) ?? [];
    return [self, ...this.#book.read().filter(({ key }) => brokers.includes(key))];
  }

  #isTrusted(key: string): boolean {
    const { folder } = this.options;
    const keys = [...readMemberKeys(folder), ...this.#plans.read()?.users ?? []];
    const isKnown = keys.includes(key) || this.#listContacts().some((contact) => contact.key === key);
    return isKnown && key !== this.options.key && excludeRevokedKeys(folder, [key]).length > 0;
  }

  /** Brokers contact each other. Without a broker cluster, the seed and its members contact each other. */
  #listContacts(): Contact[] {
    const plan = this.#plans.read();
    if (plan?.ready === true) return plan.members.filter(({ key }) => key !== this.options.key);
    const { authority, addresses = [] } = this.options.readMembership?.() ?? {};
    if (authority !== undefined) {
      return [{ key: this.#book.read().find((entry) => entry.authority === authority)?.key, authority, addresses }];
    }
    const members = readMemberKeys(this.options.folder);
    return this.#book.read().filter(({ key }) => members.includes(key));
  }

  #describeSelf(): GatewayEntry {
    const { folder, key, listOwnAddresses } = this.options;
    const { authority = "" } = new GatewayStore(folder).settings() ?? {};
    return { key, authority, addresses: [...listOwnAddresses()] };
  }

  /** Announces this node's addresses to the contacts that lack them, and returns the delay until a retry. */
  async #informContacts(): Promise<number | void> {
    const addresses = [...this.options.listOwnAddresses()];
    if (addresses.join() !== this.#announced.join()) {
      this.#announced = addresses;
      this.#startOver();
    }
    const isPending = ({ authority }: Contact) => !this.#informed.has(authority);
    const pending = this.#isSettled ? [] : this.#listContacts().filter(isPending);
    this.#isSettled = pending.length === 0;
    if (this.#isSettled) return;
    if (performance.now() >= this.#nextRetry) {
      const delayMs = this.#retryDelayMs;
      this.#retryDelayMs = Math.min(delayMs * 2, MAX_RETRY_DELAY_MS);
      this.#nextRetry = performance.now() + delayMs;
      const self = this.#describeSelf();
      await Promise.all(pending.map((contact) => this.#inform(contact, self)));
    }
    return Math.max(0, this.#nextRetry - performance.now());
  }

  async #inform(contact: Contact, self: GatewayEntry): Promise<void> {
    const { authority } = contact;
    const proof = createKeyProof(readFileSync(this.options.keyFile, "utf8").trim(), authority);
    const send = async (address: string) => {
      const { signal } = this.#shutdown;
      signal.throwIfAborted();
      return v.parse(responseSchema, await sendAnnouncement(address, authority, { ...self, proof }, signal));
    };
    const addresses = new Set([...this.listAddresses(contact), ...this.options.peers ?? []]);
    // An unreachable gateway stays pending, and the node reports broker outages separately.
    const gateways = await raceStaggered([...addresses], send, () => {}).catch(() => undefined);
    if (gateways === undefined || this.#shutdown.signal.aborted) return;
    this.#informed.add(authority);
    // Second-hand addresses may be outdated, so they are used only for gateways that have not responded themselves.
    const unreached = this.#listContacts().filter((other) => !this.#informed.has(other.authority));
    for (const gateway of gateways) {
      if (gateway.authority === authority) this.#record(gateway);
      else if (unreached.some(({ key }) => key === gateway.key) && this.#record(gateway)) this.#retryNow();
    }
  }

  /** Stores a gateway's addresses, and returns true if it has moved. */
  #record({ key, authority, addresses }: GatewayEntry): boolean {
    if (addresses.length === 0) return false;
    const gateway = { key, authority, addresses };
    const before = this.#book.replace(gateway) ?? this.#plans.read()?.members.find((member) => member.key === key);
    if (before === undefined || before.addresses.join() === addresses.join()) return false;
    this.log.info("another node's gateway has new addresses", { addresses: addresses.join(", ") });
    this.options.onMove(gateway);
    return true;
  }

  /** Makes the next round contact every gateway. */
  #startOver(): void {
    this.#informed.clear();
    [this.#isSettled, this.#retryDelayMs, this.#nextRetry] = [false, RETRY_DELAY_MS, 0];
  }

  #retryNow(): void {
    [this.#retryDelayMs, this.#nextRetry] = [RETRY_DELAY_MS, 0];
    this.#wake.notify();
  }
}
