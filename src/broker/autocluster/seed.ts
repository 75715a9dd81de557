/**
 * Migrates the seed node's standalone broker to a cluster of three once two candidates are available. The standalone
 * store remains authoritative until all streams are copied, and any failure falls back to it. Atomically writing the
 * plan with `ready` set commits the migration. A leaving seed forms a cluster of two, which shrinks to its successor.
 */
import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { errorMessage } from "../../core/errors.ts";
import type { Registry } from "../../core/broker_interface.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { readMemberKeys } from "../server/authorized_keys.ts";
import { ClusterInspector } from "../server/cluster_view.ts";
import { getBrokerFiles } from "../server/files.ts";
import { stopOrphanedServers } from "../server/orphan_processes.ts";
import { findStablePort } from "../server/ports.ts";
import { type EmbeddedServer, type ServerOptions, startServer } from "../server/supervisor.ts";
import { ClusterBroker } from "./clustered_server.ts";
import { findClusterToRejoin, prepareRejoin } from "./seed_rejoin.ts";
import { enforceReplicaCounts } from "./replica_count.ts";
import { deliverClusterSecret, isCandidateReachable } from "./candidates.ts";
import {
  copyStreams,
  type JetStreamSession,
  MigrationTooSlowError,
  openJetStreamSession,
  waitForReplicas,
} from "./migrate_streams.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { computeBackoff } from "../../core/retry.ts";
import {
  type BrokerCandidate,
  BROKERS_KEY,
  type BrokerTopology,
  CLUSTER_QUORUM,
  type ClusterPlan,
  ClusterPlanStore,
  compareDurability,
  parseTopology,
  updateTopology,
  withShrinkTo,
} from "../server/cluster_topology.ts";
import { measureDirectorySize, type ShrinkableStreams } from "./disk_space_check.ts";
import type { LocalBroker } from "./local_broker.ts";
import { mayRunBroker } from "./placement.ts";
import { CLUSTER_SIZE, computeReplicaCount } from "../../nats/replica_count.ts";
import { rm } from "../../runtime/file_entries.ts";

/** The time limit for the three brokers to connect to each other. Replication continues during this time. */
const FORMATION_TIMEOUT_MS = 60_000;
/** The longest time that replication may pause for the migration. If it takes longer, the broker stays standalone. */
const MIGRATION_TIMEOUT_MS = 5 * 60_000;
/** How long to wait for all three replicas after the copy. After that, a quorum is sufficient, as for any message. */
const FULL_REPLICATION_TIMEOUT_MS = 15_000;
/** The delay after the first failed attempt. It doubles after each further failure. */
const RETRY_DELAY_MS = 60_000;
const MAX_RETRY_DELAY_MS = 3_600_000;
/** The delay after an attempt that failed because the streams are too large or the network is too slow. */
const SLOW_RETRY_DELAY_MS = 6 * 3_600_000;
/** The delay before unreachable candidates are probed again. */
const UNREACHABLE_RETRY_DELAY_MS = 30_000;
/** How often to check for an existing cluster that this node has no record of. */
const REJOIN_CHECK_INTERVAL_MS = 30_000;
const ID_BYTES = 8;
const SECRET_BYTES = 24;

export interface ClusterSeedOptions extends ShrinkableStreams, Pick<ServerOptions, "folder" | "program"> {
  readonly signal: AbortSignal;
}

export class ClusterSeed {
  readonly #plans: ClusterPlanStore;
  #nextAttempt = 0;
  #nextRejoinCheck = 0;
  /** The number of failed attempts, by the public nkey of each candidate involved. */
  readonly #failureCounts = new Map<string, number>();
  /** Why the last attempt has formed no cluster. */
  #obstacle: string | undefined;
  /** True once any abandoned plan has been removed from the registry. */
  #isStalePlanCleared = false;

  constructor(
    private readonly local: Pick<LocalBroker, "describe" | "restartAsSeed">,
    private readonly options: ClusterSeedOptions,
    private readonly log: Log,
  ) {
    this.#plans = new ClusterPlanStore(options.folder);
    if (this.#plans.wasMigrationTooSlow) this.#nextAttempt = performance.now() + SLOW_RETRY_DELAY_MS;
  }

  /**
   * Forms or rejoins a cluster if possible. Call this regularly while the broker is standalone.
   * @param goal "move" gives the broker to another node, and "keep" leaves it as it is
   */
  async reconcile(registry: Registry, goal: "grow" | "keep" | "move" = "grow"): Promise<void> {
    if (await this.#rejoinIfNeeded()) return;
    const { offers, single, host, obstacle } = this.#isStalePlanCleared
      ? await BROKERS_KEY.getWatched(registry) ?? parseTopology(undefined)
      : await this.#clearStalePlan(registry);
    const self = this.local.describe();
    const mayGrow = self.isEphemeral || offers.some(({ isEphemeral }) => !isEphemeral);
    // A node that is restored from a copy of this directory queries the candidates for a cluster, and waits for them.
    this.#plans.candidates = mayGrow ? offers : [];
    const isHostNeeded = host !== undefined || offers.some(({ isEphemeral }) => isEphemeral);
    if (isHostNeeded && JSON.stringify(host) !== JSON.stringify(self)) {
      await updateTopology(registry, (topology) => ({ ...topology, host: self }));
    }
    if (single || !mayGrow || offers.length < CLUSTER_SIZE - 1) this.#obstacle = undefined;
    if (obstacle !== this.#obstacle) {
      await updateTopology(registry, (topology) => ({ ...topology, obstacle: this.#obstacle }));
    }
    if (goal === "move") await this.#tryFormCluster(offers, 1, registry);
    else if (goal === "grow" && mayGrow && !single && performance.now() >= this.#nextAttempt) {
      await this.#tryFormCluster(offers, CLUSTER_SIZE - 1, registry);
    }
  }

  /**
   * Rejoins a cluster that this node has no record of, and returns true if it did. This is checked periodically,
   * because the other members may have been offline at startup.
   */
  async #rejoinIfNeeded(): Promise<boolean> {
    if (performance.now() < this.#nextRejoinCheck) return false;
    this.#nextRejoinCheck = performance.now() + REJOIN_CHECK_INTERVAL_MS;
    const { part } = await findClusterToRejoin(this.options.folder).catch(() => undefined) ?? {};
    if (part === undefined || part === "too old") return false;
    await this.local.restartAsSeed(() => prepareRejoin(this.options.folder, part, this.log));
    return true;
  }

  /** Removes a failed, interrupted or dissolved plan from the registry, so that its members stop their brokers. */
  async #clearStalePlan(registry: Registry): Promise<BrokerTopology> {
    const { takenOverClusterIds: ids } = this.#plans;
    const by = ids.length > 0 ? this.local.describe() : undefined;
    const cleared = await updateTopology(registry, (before) => {
      // A member may have been offline since an earlier cluster, which another node dissolved.
      const dissolved = [...new Set([...before.over?.ids ?? [], ...ids])];
      const topology = by === undefined ? before : { ...before, over: { ids: dissolved, by }, host: undefined };
      const { cluster, offers } = topology;
      if (cluster === undefined) return topology;
      // After a takeover, the former members are presumed lost, and this node is no longer a candidate.
      const isTakenOver = ids.includes(cluster.id);
      const remaining = offers.filter(({ key }) =>
        !isTakenOver || !cluster.members.some((member) => member.key === key)
      );
      // A ready plan is obsolete only if the cluster was shrunk to this node or taken over by it.
      const isObsolete = !cluster.ready || topology.single || isTakenOver;
      if (!isObsolete) return topology;
      const ended = { cluster: undefined, survivor: undefined, regrows: undefined, leaving: undefined, informed: [] };
      return { ...topology, ...ended, offers: remaining, single: topology.single && !topology.regrows };
    });
    this.#isStalePlanCleared = true;
    return cleared;
  }

  /** Tries to form a cluster if enough candidates are reachable, and schedules a retry if that fails. */
  async #tryFormCluster(offers: readonly BrokerCandidate[], required: number, registry: Registry): Promise<void> {
    const members = readMemberKeys(this.options.folder);
    const selected = await this.#selectCandidates(offers.filter(({ key }) => members.includes(key)), required);
    if (selected === undefined) return;
    const names = selected.map(({ name }) => name).join(", ");
    try {
      this.log.info(required === 1 ? "passing on the only broker" : "forming a three-broker cluster", { with: names });
      await this.#formCluster(selected, registry);
      this.#obstacle = undefined;
    } catch (error) {
      if (this.options.signal.aborted) return;
      for (const { key } of selected) this.#failureCounts.set(key, this.#getFailureCount({ key }) + 1);
      const failures = Math.max(...selected.map((candidate) => this.#getFailureCount(candidate)));
      const isSlow = error instanceof MigrationTooSlowError;
      const retryMs = isSlow ? SLOW_RETRY_DELAY_MS : computeBackoff(RETRY_DELAY_MS, failures - 1, MAX_RETRY_DELAY_MS);
      if (isSlow) this.#plans.recordSlowMigration();
      this.#nextAttempt = performance.now() + retryMs;
      const reason = this.#obstacle = errorMessage(error);
      const fields = { reason, with: names, nextAttemptMinutes: retryMs / 60_000 };
      this.log.warn("cannot form a broker cluster; continuing with a single broker", fields);
    }
  }

  #getFailureCount({ key }: Pick<BrokerCandidate, "key">): number {
    return this.#failureCounts.get(key) ?? 0;
  }

  /**
   * Returns the reachable candidates, preferring those with fewer failed attempts, or undefined if there are too few.
   */
  async #selectCandidates(
    offers: readonly BrokerCandidate[],
    required: number,
  ): Promise<BrokerCandidate[] | undefined> {
    if (offers.length < required) return undefined;
    const [selected, unresponsive]: [BrokerCandidate[], BrokerCandidate[]] = [[], []];
    const self = this.local.describe();
    const preferred = offers.toSorted(compareDurability);
    for (const candidate of preferred.sort((a, b) => this.#getFailureCount(a) - this.#getFailureCount(b))) {
      if (selected.length === required || !mayRunBroker(candidate, [self], [self, ...selected], CLUSTER_SIZE)) continue;
      (await isCandidateReachable(candidate) ? selected : unresponsive).push(candidate);
    }
    this.#plans.wereCandidatesUnreachable = selected.length < required;
    if (selected.length === required) return selected;
    this.#nextAttempt = performance.now() + UNREACHABLE_RETRY_DELAY_MS;
    const unreachable = unresponsive.map(({ name, addresses }) => `${name} at ${addresses.join(" or ")}`).join(", ");
    const obstacle = unreachable === "" ? undefined : `${self.name} cannot reach the gateway of ${unreachable}`;
    if (obstacle !== undefined && obstacle !== this.#obstacle) {
      const message = "cannot form a broker cluster because gateways are unreachable; open their port in the firewall";
      this.log.warn(message, { unreachable });
    }
    this.#obstacle = obstacle;
    return undefined;
  }

  async #formCluster(others: readonly BrokerCandidate[], registry: Registry): Promise<void> {
    const { folder, program, shrinkStreams } = this.options;
    const { store } = getBrokerFiles(folder);
    const self = this.local.describe();
    const { key } = self;
    const secret = randomBytes(SECRET_BYTES).toString("base64url");
    const plan: ClusterPlan = {
      id: randomBytes(ID_BYTES).toString("hex"),
      digest: sha256Hex(secret),
      members: [self, ...others],
      users: [],
      ready: false,
      bytes: await measureDirectorySize(store),
    };
    // An orphaned broker from an earlier attempt may still be running.
    await stopOrphanedServers(getBrokerFiles(this.#plans.path), this.log);
    this.#plans.clear();
    this.#plans.write(plan);
    this.#plans.writeSecret(secret);
    const started = performance.now();
    let newBroker: ClusterBroker | undefined;
    try {
      this.#isStalePlanCleared = false;
      const published = await updateTopology(registry, (topology) => addPlan(topology, plan));
      if (published.cluster?.id !== plan.id) return this.#plans.clear();
      newBroker = await ClusterBroker.start({ folder, key, plan, program, shrinkStreams, users: () => [] }, this.log);
      const deadline = this.#createDeadline(FORMATION_TIMEOUT_MS);
      const formed = [
        newBroker.waitUntilComplete(plan.members.length, deadline),
        ...others.map((other) => deliverClusterSecret(other, secret, deadline)),
      ];
      await withTimeoutMessage(
        Promise.all(formed),
        deadline,
        `the brokers did not reach each other within ${FORMATION_TIMEOUT_MS / 1_000} s`,
      );
      const ms = Math.round(performance.now() - started);
      this.log.info("broker routes established; pausing replication to migrate the streams", { ms });
      await this.local.restartAsSeed(() => this.#migrateOrAbandon(newBroker!, plan));
    } catch (error) {
      await this.#abandonAttempt(newBroker);
      throw error;
    }
  }

  /** Stops the new broker and deletes the files of a failed attempt. */
  async #abandonAttempt(newBroker: ClusterBroker | undefined): Promise<void> {
    await newBroker?.stop();
    if (this.#plans.read()?.ready !== true) this.#plans.clear();
  }

  /**
   * Migrates the streams. A failure is cleaned up immediately, because the standalone broker may need the disk space.
   */
  async #migrateOrAbandon(newBroker: ClusterBroker, plan: ClusterPlan): Promise<void> {
    const deadline = this.#createDeadline(MIGRATION_TIMEOUT_MS);
    try {
      await this.#migrateStreams(newBroker, plan, deadline);
    } catch (cause) {
      await this.#abandonAttempt(newBroker);
      if (!deadline.aborted || this.options.signal.aborted) throw cause;
      throw new MigrationTooSlowError(
        `the stream migration did not finish within ${MIGRATION_TIMEOUT_MS / 60_000} min`,
        { cause },
      );
    }
  }

  /** Copies the streams from the standalone broker, which runs on a private port, and then marks the plan ready. */
  async #migrateStreams(newBroker: ClusterBroker, plan: ClusterPlan, deadline: AbortSignal): Promise<void> {
    const { folder, program } = this.options;
    const listen = { host: "127.0.0.1", port: await findStablePort("127.0.0.1") };
    const standalone = await startServer({ folder, program, listen, signal: deadline }, this.log);
    const sessions: JetStreamSession[] = [];
    const inspector = new ClusterInspector(newBroker.server);
    try {
      for (const server of [standalone, newBroker.server]) sessions.push(await openJetStreamSession(server));
      const [from, to] = sessions;
      const started = performance.now();
      const limits = { limitMs: MIGRATION_TIMEOUT_MS, signal: deadline };
      const streams = await copyStreams(from!, to!, { ...limits, replicas: plan.members.length });
      await waitForReplicas(inspector, streams, limits);
      const replicationDeadline = AbortSignal.any([deadline, AbortSignal.timeout(FULL_REPLICATION_TIMEOUT_MS)]);
      await newBroker.waitUntilComplete(plan.members.length, replicationDeadline).catch(() =>
        newBroker.waitUntilComplete(CLUSTER_QUORUM, deadline)
      );
      const ms = Math.round(performance.now() - started);
      this.log.info("streams migrated to the cluster", { streams: streams.length, ms });
    } finally {
      await Promise.allSettled([inspector.close(), ...sessions.map(({ connection }) => connection.close())]);
      await standalone.stop();
    }
    // The new broker must restart on the clients' address. A clean stop also persists the stream assignments.
    await newBroker.stop();
    this.options.signal.throwIfAborted();
    this.#plans.write({ ...plan, users: readMemberKeys(this.options.folder), ready: true });
  }

  #createDeadline(ms: number): AbortSignal {
    return AbortSignal.any([this.options.signal, AbortSignal.timeout(ms)]);
  }
}

/** Returns the topology unchanged if a candidate has withdrawn meanwhile, because it is leaving. */
function addPlan(topology: BrokerTopology, cluster: ClusterPlan): BrokerTopology {
  const [seed, ...others] = cluster.members;
  if (!others.every(({ key }) => topology.offers.some((offer) => offer.key === key))) return topology;
  // A new cluster has a new secret, and `servers` must list only the nodes that know it.
  const planned = { ...topology, cluster, informed: [], servers: {} };
  return others.length > 1 ? planned : withShrinkTo({ ...planned, leaving: [seed!.key] }, others[0]!.key);
}

/** Deletes the standalone store once all members know the cluster and the streams are sufficiently replicated. */
export async function finishMigration(
  folder: string,
  { cluster, informed, single, size }: BrokerTopology,
  server: EmbeddedServer,
  log: Log,
): Promise<void> {
  const { store } = getBrokerFiles(folder);
  const others = cluster!.members.slice(1);
  if (single || !existsSync(store) || !others.every(({ key }) => informed.includes(key))) return;
  if ((await enforceReplicaCounts(server, computeReplicaCount(cluster!.members.length, size))).length > 0) return;
  await rm(store, { recursive: true, force: true });
  const fields = { with: others.map(({ name }) => name).join(", ") };
  log.info("broker cluster formed; it tolerates the loss of any one node", fields);
}

/** Awaits `work`. If it fails after the deadline, throws an error with `message` instead of the generic abort error. */
async function withTimeoutMessage(work: Promise<unknown>, deadline: AbortSignal, message: string): Promise<void> {
  try {
    await work;
  } catch (cause) {
    throw deadline.aborted ? new Error(message, { cause }) : cause;
  }
}
