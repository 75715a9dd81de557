/**
 * Gives up a leaving node's broker. The node queues in the topology, and stops its broker once a further one runs. The
 * metadata leader recruits that one, removes the stopped one, and ends the turn when every stream is complete again.
 * Without a spare node, the cluster shrinks to one broker. `ClusterSeed` passes on the only broker.
 */
import { untilAborted } from "../../core/async.ts";
import type { Registry } from "../../core/broker_interface.ts";
import { NoSuccessorError } from "../../core/errors.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import { systemClock } from "../../runtime/system_runtime.ts";
import {
  type BrokerTopology,
  endReplacement,
  readTopology,
  requestReplacement,
  updateTopology,
  withShrinkTo,
} from "../server/cluster_topology.ts";
import { ClusterInspector, isFullyReplicated } from "../server/cluster_view.ts";
import type { EmbeddedServer } from "../server/supervisor.ts";
import type { LocalBroker } from "./local_broker.ts";
import { chooseSoleBroker, findSpares } from "./placement.ts";

const POLL_INTERVAL_MS = 250;
/** Nodes that are stopped together get this long to say so, before one of them is given the only broker. */
const SHRINK_DELAY_MS = 1_500;
/** How long the only broker serves without a candidate. The other nodes may be about to register, or still leaving. */
const LAST_BROKER_GRACE_MS = 6_000;

export interface HandOverOptions {
  readonly registry: Registry;
  /** This node's public nkey. */
  readonly key: string;
  readonly signal: AbortSignal;
  readonly local: Pick<LocalBroker, "server" | "isStarting" | "isStandalone">;
  moveOnlyBroker(): void;
  stopBroker(): Promise<void>;
}

export class BrokerHandOver {
  readonly #shrinkAfter = systemClock.now() + SHRINK_DELAY_MS;
  readonly #inspectors = new Map<EmbeddedServer, ClusterInspector>();
  #aloneSince: number | undefined;
  /** True once this node's broker was seen to run, which the topology shows only after its next report. */
  #hasRun = false;

  constructor(private readonly options: HandOverOptions) {}

  /** Resolves once the cluster does not depend on this node for a broker. Rejects with the reason if it still does. */
  async run(): Promise<void> {
    const { signal, stopBroker } = this.options;
    const waitUntil = (condition: () => Promise<boolean>) => {
      const check = () => untilAborted(retryBroker(condition, systemClock, signal), signal);
      return pollUntil(check, POLL_INTERVAL_MS, systemClock, signal);
    };
    try {
      await waitUntil(() => this.#advance());
    } finally {
      await Promise.all(this.#inspectors.values().map((inspector) => inspector.close()));
    }
    await stopBroker();
    await waitUntil(() => this.#hasEndedTurn());
  }

  /** A broker that has never run needs no successor. The leader would wait for one if another broker is offline. */
  async #hasEndedTurn(): Promise<boolean> {
    const { registry, key } = this.options;
    const { leaving, servers } = await readTopology(registry);
    if (!leaving?.includes(key)) return true;
    if (key in servers || this.#hasRun) return false;
    await endReplacement(registry, key);
    return true;
  }

  /** Returns true once this node's broker can stop. */
  async #advance(): Promise<boolean> {
    const { registry, key, local } = this.options;
    const topology = await requestReplacement(registry, key);
    const { cluster, offers, leaving = [], single, size } = topology;
    // The remaining broker restarts at the end of a shrink, which would interrupt the last steps of any node.
    if (single && cluster !== undefined) return false;
    if (local.isStandalone) {
      if (cluster === undefined) this.#passOnOnlyBroker(topology);
      return false;
    }
    if (!cluster?.members.some((member) => member.key === key)) return true;
    if (!cluster.ready) return false;
    const staying = new Set([...cluster.members, ...offers].map((node) => node.key)).difference(new Set(leaving));
    if (staying.size === 0) throw new NoSuccessorError("all nodes that can run a broker are stopping");
    const { server } = local;
    this.#hasRun ||= server !== undefined;
    // A starting broker may have joined already, so it leaves like any other once it runs.
    if (server === undefined) return leaving[0] === key && !local.isStarting;
    if (leaving[0] === key && await this.#inspect(server, (inspector) => isRedundant(inspector, size))) return true;
    if (systemClock.now() >= this.#shrinkAfter) await this.#shrinkWithoutSpare(server, topology);
    return false;
  }

  #passOnOnlyBroker({ offers }: BrokerTopology): void {
    const now = systemClock.now();
    this.#aloneSince = offers.length > 0 ? undefined : this.#aloneSince ?? now;
    if (now - (this.#aloneSince ?? now) > LAST_BROKER_GRACE_MS) {
      throw new NoSuccessorError("no other node can take over the only broker");
    }
    if (offers.length === 0 || now < this.#shrinkAfter) return;
    this.options.moveOnlyBroker();
  }

  async #shrinkWithoutSpare(server: EmbeddedServer, topology: BrokerTopology): Promise<void> {
    const { registry, key } = this.options;
    const view = await this.#inspect(server, (inspector) => inspector.fetchView(false));
    if (view === undefined) return;
    const missing = topology.size - view.running.length;
    // A turn ahead of this one cannot end while a broker is missing.
    const isDue = missing > 0 || (missing === 0 && topology.leaving![0] === key);
    if (!isDue || (await findSpares(topology, view, 1)).length > 0) return;
    await updateTopology(registry, (current) => {
      const survivor = current.cluster?.ready && !current.single ? chooseSoleBroker(current, view) : undefined;
      return survivor === undefined ? current : withShrinkTo(current, survivor.key);
    });
  }

  /** Returns undefined if the broker is still starting, or overloaded. It is asked again until the deadline. */
  #inspect<T>(server: EmbeddedServer, query: (inspector: ClusterInspector) => Promise<T>): Promise<T | undefined> {
    if (!this.#inspectors.has(server)) this.#inspectors.set(server, new ClusterInspector(server));
    return query(this.#inspectors.get(server)!).catch(() => undefined);
  }
}

/** Returns true if the metadata and every stream keep their quorum without one broker. */
async function isRedundant(inspector: ClusterInspector, size: number): Promise<boolean> {
  const view = await inspector.fetchSettledView();
  const online = view.peers.filter((name) => view.running.includes(name));
  return online.length > size && isFullyReplicated(view, size) && await inspector.isComplete(online.length);
}
