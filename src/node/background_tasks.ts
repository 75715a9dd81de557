/** What a node does for others while it is connected: it makes snapshots, gives new nodes its database, and answers the roll call. */
import type { Broker } from "../core/broker_interface.ts";
import { DEFAULT_VERIFY_EVERY_MS } from "../core/defaults.ts";
import { clusterOf } from "../cluster/membership.ts";
import { FencedStore } from "../backup/stores/fenced.ts";
import { holderOf, type NodePlace } from "../state/data_directory.ts";
import type { Problems } from "../core/problems.ts";
import type { Replication } from "../replication/loop.ts";
import { answerRollCalls, type ListedNode, listNodes, recentNodes, sayGoodbye } from "../cluster/node_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { storeMessages } from "../backup/archive/archiver.ts";
import { giveDatabase } from "../backup/transfer/snapshot_transfer.ts";
import { keepSnapshots, type SnapshotPlan, wantSnapshot } from "../backup/snapshot/scheduler.ts";
import { TableMonitor } from "../backup/snapshot/table_monitor.ts";
import { keepNewest } from "../backup/snapshot/broker_cache_scheduler.ts";
import { lastStatus } from "../state/status.ts";
import { monitorRetention } from "./retention_monitor.ts";
import { keepVerifying } from "./verify_scheduler.ts";
import { sleepUnless } from "../core/async.ts";

/** The whole stop has two seconds */
const GOODBYE_MS = 200;
const STORE_MS = 600;
const NO_MAJORITY = "the brokers can store nothing: changes are captured and wait";

interface Surroundings {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  /** that of the present process of the node */
  replication(): Replication;
}

interface Plan {
  readonly snapshots?: SnapshotPlan | undefined;
  /** without such a plan, the time between two snapshots that the broker keeps */
  readonly snapshotEveryMs?: number | undefined;
  /** how often all tables are compared; a day when left out */
  readonly verifyEveryMs?: number | undefined;
}

export class Duties {
  private running: Promise<unknown> | undefined;
  private broker: Broker | undefined;
  private storing: Promise<void> | undefined;
  private monitor: TableMonitor | undefined;
  private readonly stopping = new AbortController();
  private readonly before: string | undefined;

  /** To be called before the node writes its status. */
  constructor(private readonly plan: Plan, private readonly around: Surroundings) {
    this.before = lastStatus(around.place)?.id;
  }

  /** From the first connection on, until the signal is aborted. */
  start(broker: Broker): void {
    this.running ??= this.run(broker);
  }

  /** All nodes of the cluster; none before the first connection. */
  async nodes({ recent = false }: { readonly recent?: boolean } = {}): Promise<readonly ListedNode[]> {
    const { broker, around: { runtime, signal } } = this;
    if (broker === undefined) return [];
    if (!recent) return await listNodes(broker, runtime, signal);
    return await recentNodes(broker, this.itself.status().id, runtime, signal);
  }

  /** Resolves once nothing of it runs any more: the signal was aborted, and the broker closed. */
  async ended(): Promise<void> {
    await this.running;
  }

  /** Puts the last changes into the store, if it takes them at once. They are in the streams, too, and stored later otherwise. */
  async storeRest(): Promise<void> {
    this.stopping.abort();
    if (this.storing !== undefined) {
      const stored = Promise.all([this.storing, this.monitor?.check(), this.monitor?.scan()]).then(() => {});
      await sleepUnless(stored, (signal) => this.around.runtime.clock.sleep(STORE_MS, signal));
    }
  }

  /** Says that this node stops, if the broker takes it at once. */
  async sayGoodbye(): Promise<void> {
    if (this.broker === undefined) return;
    const { clock } = this.around.runtime;
    const goodbye = sayGoodbye(this.broker.registry, { ...this.itself, server: this.broker.server }).catch(() => {});
    await Promise.race([goodbye, clock.sleep(GOODBYE_MS, new AbortController().signal)]);
  }

  private get itself() {
    const { around } = this;
    return { ...around, dbPath: around.place.dbPath, status: () => around.replication().status() };
  }

  private async runBackups(plan: SnapshotPlan, broker: Broker): Promise<void> {
    const node = this.itself;
    const store = new FencedStore(plan.store, {
      registry: broker.registry,
      runtime: node.runtime,
      location: holderOf(node.place),
      clusterId: () => clusterOf(node.dbPath) ?? "unknown",
      nodeId: () => node.replication().nodeId,
      onTakeover: () => wantSnapshot(broker.registry),
    });
    const monitor = this.monitor = new TableMonitor(store, node);
    const beforeWrite = () => monitor.check();
    const settled = () => node.replication().settled(node.signal);
    this.storing = storeMessages(store, broker, { ...node, stopping: this.stopping.signal, beforeWrite });
    await Promise.all([
      this.storing,
      monitor.run(),
      store.keepRenewed(node.signal),
      keepSnapshots({ ...plan, store }, broker.registry, { ...node, monitor, settled }),
    ]);
  }

  private async run(broker: Broker): Promise<void> {
    const { plan: { snapshots, snapshotEveryMs, verifyEveryMs = DEFAULT_VERIFY_EVERY_MS }, around } = this;
    this.broker = broker;
    const trouble = around.problems.cause({ subject: "broker", says: NO_MAJORITY, level: "warn" });
    broker.onTrouble?.((reason) => reason === undefined ? trouble.over() : trouble.met(reason));
    const node = this.itself;
    await Promise.all([
      monitorRetention(broker, around),
      giveDatabase(broker, node),
      answerRollCalls(broker.registry, { ...node, server: broker.server, before: this.before }),
      snapshots === undefined ? keepNewest(broker, node, snapshotEveryMs) : this.runBackups(snapshots, broker),
      keepVerifying(broker, { ...around, engine: () => around.replication().engine }, verifyEveryMs),
    ]);
  }
}
