/**
 * Runs a connected node's background tasks: backups, database transfers to new nodes, status reports, verification and
 * retention monitoring.
 */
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

/** Timeouts for the last steps of a shutdown, which must complete within two seconds. */
const GOODBYE_MS = 200;
const STORE_MS = 600;
const NO_MAJORITY = "broker cannot store messages; queuing changes locally";

interface Surroundings {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  /** Returns the replication loop of the current database session. */
  replication(): Replication;
}

interface Plan {
  readonly snapshots?: SnapshotPlan | undefined;
  /** The interval between snapshots cached in the broker. Only used without `snapshots`. */
  readonly snapshotEveryMs?: number | undefined;
  /** The interval between verifications. Defaults to one day. */
  readonly verifyEveryMs?: number | undefined;
}

export class Duties {
  private running: Promise<unknown> | undefined;
  private broker: Broker | undefined;
  private storing: Promise<void> | undefined;
  private monitor: TableMonitor | undefined;
  private readonly stopping = new AbortController();
  private readonly before: string | undefined;

  /** Reads the previous node ID from the status file, so it must run before the node overwrites that file. */
  constructor(private readonly plan: Plan, private readonly around: Surroundings) {
    this.before = lastStatus(around.place)?.id;
  }

  /** Starts the tasks, which run until the signal is aborted. Later calls do nothing. */
  start(broker: Broker): void {
    this.running ??= this.run(broker);
  }

  /** Lists the nodes of the cluster. The list is empty before the first connection. */
  async nodes({ recent = false }: { readonly recent?: boolean } = {}): Promise<readonly ListedNode[]> {
    const { broker, around: { runtime, signal } } = this;
    if (broker === undefined) return [];
    if (!recent) return await listNodes(broker, runtime, signal);
    return await recentNodes(broker, this.itself.status().id, runtime, signal);
  }

  /** Resolves when all tasks have ended. Abort the signal and close the broker first. */
  async ended(): Promise<void> {
    await this.running;
  }

  /**
   * Briefly waits for the latest changes to be archived. Any that are missed stay in the streams and are archived
   * later.
   */
  async storeRest(): Promise<void> {
    this.stopping.abort();
    if (this.storing !== undefined) {
      const stored = Promise.all([this.storing, this.monitor?.check(), this.monitor?.scan()]).then(() => {});
      await sleepUnless(stored, (signal) => this.around.runtime.clock.sleep(STORE_MS, signal));
    }
  }

  /** Marks this node as stopped in the node directory, unless the broker is slow to respond. */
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
