/**
 * `marmot run --once`: selects one of several nodes to run a command, using a lease in the registry.
 * The first node to acquire the lease runs the command, and nodes that arrive while it runs wait for the result. A node
 * that arrives after the command has finished runs it again.
 */
import { untilAborted } from "../../core/async.ts";
import type { Broker, Registry } from "../../core/broker_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Clock, Runtime } from "../../core/runtime_interface.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import { type Heartbeat, withHeartbeat } from "../../core/heartbeat.ts";
import { jsonKey, type RegistryKey } from "../../core/registry_client.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { readClusterSchema, reportSchema } from "../../schema/admin.ts";
import { readAppliedSchema } from "../../schema/cluster_schema.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { openAuxiliaryBroker } from "../../cluster/site_databases.ts";
import { mayCopyMigrations } from "../../sqlite/metadata/pending_migration.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { listStartedAuxiliaries } from "../../state/site_file.ts";
import { getReachedSequence, readStatusFile, requestStatus } from "../../state/status.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import type { Replicator } from "./standby.ts";

const POLL_INTERVAL_MS = 500;
const HEARTBEAT_INTERVAL_MS = 3_000;
/** Another node may take over the lease after this long without a heartbeat. */
export const LEASE_TIMEOUT_MS = 15_000;
const BROKER_TIMEOUT_MS = 15_000;
const MIGRATION_CHECK_MS = 3_000;

interface WaitContext {
  readonly clock: Clock;
  readonly signal: AbortSignal;
}

/** The lease as stored in the registry. */
interface LeaseRecord {
  /** A random ID of the process that holds the lease. */
  readonly holder: string;
  readonly state: "runs" | "done" | "failed";
  /** Incremented by each heartbeat. */
  readonly beat: number;
}

/** The cluster-wide lease for running one command line, or for a named lock, which is never "done". */
export class CommandLease {
  /** The time at which the last claim, or the last successful renewal, was sent. */
  claimedAt = -Infinity;
  private readonly key: RegistryKey<LeaseRecord | undefined>;
  private readonly holder: string;

  constructor(
    /** A node that fails to join replaces its connection, so the registry can change. */
    private readonly getRegistry: () => Registry,
    kind: "once" | "lock",
    name: string,
    private readonly runtime: Runtime,
  ) {
    const digest = sha256Hex(name).slice(0, 32);
    this.key = jsonKey<LeaseRecord | undefined>(`${kind}.${digest}`, undefined);
    this.holder = bytesToHex(runtime.random.bytes(8));
  }

  /**
   * Waits for the lease, taking it over if its holder fails or stops sending heartbeats.
   * @returns true if this process must run the command, or false if another process completed it during the wait
   */
  async acquire(signal: AbortSignal): Promise<boolean> {
    const { clock } = this.runtime;
    let lastSeen: LeaseRecord | undefined;
    let lastHeartbeatAt = clock.now();
    for (;;) {
      const hasTimedOut = lastSeen !== undefined && clock.now() > lastHeartbeatAt + LEASE_TIMEOUT_MS;
      const { holder, state, beat } = await this.update((record) => {
        const isFree = record === undefined ||
          (record.state !== "runs" && (lastSeen === undefined || record.state === "failed"));
        const isExpired = hasTimedOut && record?.holder === lastSeen?.holder && record?.beat === lastSeen?.beat;
        if (!isFree && !isExpired) return undefined;
        this.claimedAt = clock.now();
        return { holder: this.holder, state: "runs", beat: 0 };
      });
      if (holder === this.holder) return true;
      if (state === "done") return false;
      if (lastSeen?.holder !== holder || lastSeen.beat !== beat) lastHeartbeatAt = clock.now();
      lastSeen = { holder, state, beat };
      await clock.sleep(POLL_INTERVAL_MS, signal);
    }
  }

  /** Runs `command` while sending heartbeats, then records whether it succeeded. Returns its exit code. */
  async hold(command: () => Promise<number>): Promise<number> {
    const { clock, log } = this.runtime;
    const heartbeat: Heartbeat = {
      clock,
      intervalMs: HEARTBEAT_INTERVAL_MS,
      send: () => this.renew(),
      onError: (error) => log.debug("cannot renew the command's lease", { error: String(error) }),
    };
    let state: LeaseRecord["state"] = "failed";
    try {
      const code = await withHeartbeat(heartbeat, command);
      if (code === 0) state = "done";
      return code;
    } finally {
      await this.finish(state);
    }
  }

  /** Sends a heartbeat. Returns false if another process has taken the lease. */
  async renew(): Promise<boolean> {
    const sentAt = this.runtime.clock.now();
    const { holder } = await this.update((record) =>
      record?.holder === this.holder ? { ...record, beat: record.beat + 1 } : undefined
    );
    if (holder === this.holder) this.claimedAt = sentAt;
    return holder === this.holder;
  }

  /** After "failed", a waiting process takes the lease. */
  async finish(state: LeaseRecord["state"]): Promise<void> {
    await this.update((record) => record?.holder === this.holder ? { ...record, state } : undefined);
  }

  private async update(update: (record: LeaseRecord | undefined) => LeaseRecord | undefined): Promise<LeaseRecord> {
    const record = await this.key.update(this.getRegistry(), update);
    if (record !== undefined) return record;
    throw new MarmotError("Cannot choose a node for the command: the broker has no cluster registry.", EXIT.refused);
  }
}

/** Waits until the node has applied everything published before the call, including replicated schema changes. */
export async function waitUntilCaughtUp(
  node: Pick<Replicator, "dbPath" | "status">,
  broker: Broker,
  context: WaitContext,
): Promise<void> {
  const auxiliaries = listStartedAuxiliaries(node.dbPath).map(async ({ name, dbPath }) => {
    const status = () => readStatusFile(findDatabase(dbPath, false)) ?? { shards: [] };
    await waitForDatabase({ dbPath, status }, await openAuxiliaryBroker(broker, name), context);
  });
  await Promise.all([waitForDatabase(node, broker, context), ...auxiliaries]);
}

/**
 * Returns true if the cluster has a migration that this node has yet to apply. An application that migrates at startup
 * would repeat it. Reads must not depend on the broker, so an unreachable one counts as false.
 */
export async function lacksMigration(
  dbPath: string,
  broker: Broker | undefined,
  { clock, log }: Runtime,
  stop: AbortSignal,
): Promise<boolean> {
  const signal = AbortSignal.any([stop, AbortSignal.timeout(MIGRATION_CHECK_MS)]);
  try {
    using db = openDatabase(dbPath, { readOnly: true, busyTimeoutMs: POLL_INTERVAL_MS });
    if (broker === undefined || !mayCopyMigrations(db)) return false;
    const { agreed } = await untilAborted(retryBroker(() => readClusterSchema(broker.registry), clock, signal), signal);
    return (agreed.streamed ?? 0) > (readAppliedSchema(db).streamed ?? 0);
  } catch (error) {
    log.info("starting the application without a check for missed migrations", { reason: errorMessage(error) });
    return false;
  }
}

async function waitForDatabase(
  node: Pick<Replicator, "dbPath" | "status">,
  { streams, registry }: Broker,
  context: WaitContext,
): Promise<void> {
  const { clock, signal } = context;
  // An embedded broker restarts when a standby takes over.
  const queryCluster = () => Promise.all([readClusterSchema(registry), ...streams.map((stream) => stream.state())]);
  const [{ mode, agreed }, ...streamStates] = await retryBroker(queryCluster, clock, signal, BROKER_TIMEOUT_MS);
  using db = openDatabase(node.dbPath, { readOnly: true, busyTimeoutMs: POLL_INTERVAL_MS });
  const isBehind = async () => {
    await requestStatus(findDatabase(node.dbPath, false));
    const reached = node.status().shards.map(getReachedSequence);
    if (streamStates.some(({ lastSequence }, shard) => (reached[shard] ?? 0) < lastSequence)) return true;
    const { version, differs } = reportSchema(db);
    return mode === "replicated" && (version < agreed.version || differs.length > 0);
  };
  await pollUntil(async () => !await isBehind(), POLL_INTERVAL_MS, clock, signal);
}
