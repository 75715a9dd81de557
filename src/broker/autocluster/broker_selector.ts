/**
 * Keeps a member connected to its own broker while that broker is usable. Going through another node's gateway adds
 * half a round trip to everything that the node publishes or receives.
 */
import { runTask } from "../../core/task_runner.ts";
import type { Clock, Log } from "../../core/runtime_interface.ts";
import type { ClusterInspector } from "../server/cluster_view.ts";

const CHECK_INTERVAL_MS = 3_000;
/** How long the node's broker may lack a leader before the node tries another. An election takes up to 9 seconds. */
const LEADERLESS_LIMIT_MS = 15_000;
/** A switch interrupts replication briefly, so switches are at least this far apart. */
const SWITCH_INTERVAL_MS = 30_000;

export interface BrokerSelectorOptions {
  /** Queries the node's own broker. */
  readonly inspector: Pick<ClusterInspector, "isHealthy" | "fetchRoles" | "close">;
  readonly clock: Clock;
  /** Returns the address of this node's broker, or undefined while it does not serve clients. */
  ownAddress(): string | undefined;
  currentAddress(): string;
  /** Returns the addresses of the other brokers' gateways that respond. */
  findOtherGateways(): Promise<readonly string[]>;
  /** Reconnects to one of the addresses, or to any gateway if that fails. */
  switchTo(addresses: readonly string[]): Promise<void>;
}

export class BrokerSelector {
  readonly #shutdown = new AbortController();
  #nextCheck: number;
  #cutOffSince: number | undefined;

  constructor(private readonly options: BrokerSelectorOptions, private readonly log: Log) {
    this.#nextCheck = options.clock.now() + CHECK_INTERVAL_MS;
    // If the node's broker is down, the check fails and the connection fails over by itself.
    const task = { name: "check this node's broker", intervalMs: CHECK_INTERVAL_MS, run: () => this.#check() };
    void runTask(task, { runtime: { clock: options.clock, log }, signal: this.#shutdown.signal });
  }

  async close(): Promise<void> {
    this.#shutdown.abort();
    await this.options.inspector.close();
  }

  async #check(): Promise<number | void> {
    const { clock } = this.options;
    if (clock.now() < this.#nextCheck) return this.#nextCheck - clock.now();
    const addresses = await this.#chooseAddresses();
    if (addresses.length === 0 || this.#shutdown.signal.aborted) return;
    [this.#nextCheck, this.#cutOffSince] = [clock.now() + SWITCH_INTERVAL_MS, undefined];
    const isOwn = addresses[0] === this.options.ownAddress();
    this.log.info(
      isOwn ? "reconnecting to this node's own broker" : "this node's broker has no leader; trying another",
    );
    await this.options.switchTo(addresses);
  }

  /** Returns the addresses to switch to, or none to keep the connection. */
  async #chooseAddresses(): Promise<readonly string[]> {
    const { inspector, clock } = this.options;
    const [own, current] = [this.options.ownAddress(), this.options.currentAddress()];
    if (own === undefined) return [];
    if (current !== own) return await inspector.isHealthy() ? [own] : [];
    // A broker can be cut off from a leader that the other brokers still reach.
    const others = (await inspector.fetchRoles()).isElecting ? await this.options.findOtherGateways() : [];
    // Time without any other gateway does not count, because the broker needs some to recover from a partition.
    this.#cutOffSince = others.length > 0 ? this.#cutOffSince ?? clock.now() : undefined;
    return clock.now() - (this.#cutOffSince ?? Infinity) >= LEADERLESS_LIMIT_MS ? others : [];
  }
}
