/**
 * Monitors the embedded broker's cluster: reports loss of quorum, places leaders and hands off leadership at
 * shutdown.
 */
import { setTimeout as sleep } from "node:timers/promises";
import { headers, type NatsConnection } from "@nats-io/transport-node";
import { runTask } from "../../core/task_runner.ts";
import { BrokerUnreachableError, ClusterNotFormedError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { createFileAuthenticator } from "../../nats/credentials.ts";
import { connectTransport, LOCAL_REQUEST_OPTIONS } from "../../nats/transport.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { decodePulse, PULSE_SUBJECT } from "../../wire/lease_pulse.ts";
import { decodeWriteReport, WRITES_SUBJECT } from "../../wire/write_report.ts";
import { type ClusterOptions, formatHostPort } from "./server_config.ts";
import { RegionDetector } from "./distances.ts";
import { chooseLeaderTransfer } from "./leader_balancing.ts";
import {
  HOLD_LEADERS_SUBJECT,
  HOLD_MS,
  isSharded,
  LeaseResidence,
  listGatheringTransfers,
  mayGather,
} from "./leader_gathering.ts";
import {
  ClusterInspector,
  type ClusterView,
  findUnreachablePeers,
  hasQuorum,
  type LeaderTransfer,
} from "./cluster_view.ts";
import type { EmbeddedServer } from "./supervisor.ts";
import { DEMAND_WINDOW_MS, WriteDemand } from "./write_demand.ts";
import { quoteShellWord } from "../../core/format.ts";

export interface MonitorTimings {
  /** How often the cluster's state is polled. */
  readonly pollIntervalMs: number;
  /** How long leadership must be stable before it is moved. This allows a restarted broker to catch up. */
  readonly rebalanceAfterMs: number;
  /**
   * How long a stopping broker waits for its peers to take over leadership. The whole shutdown must fit in two seconds.
   * Peers detect any remaining loss of a leader a few seconds later.
   */
  readonly handoffTimeoutMs: number;
}

export const DEFAULT_MONITOR_TIMINGS: MonitorTimings = {
  pollIntervalMs: 3_000,
  rebalanceAfterMs: 5_000,
  handoffTimeoutMs: 400,
};
const WRITES_QUEUED_NOTE = "Local writes are captured and queued until then";
const TAKE_OVER_ADVICE = "If those machines are permanently lost, stop Marmot and run `marmot cluster take-over`.";
const STEP_DOWN_SUBJECT = "$JS.API.STREAM.LEADER.STEPDOWN";
const STEP_DOWN_TIMEOUT_MS = 3_000;

/** Extra time after the handoff for notifying consumers and closing connections. */
const CLOSE_GRACE_MS = 100;
const HANDOFF_POLL_INTERVAL_MS = 20;
/** The status that nats-server sends to pull consumers at shutdown. It sends none to push consumers. */
const SHUTDOWN_STATUS = [409, "Server Shutdown"] as const;

/** Called with a description of the missing brokers when quorum is lost, and with undefined when it is restored. */
export type QuorumListener = (reason: string | undefined) => void;

/** Holds the current quorum problem and notifies listeners, which may subscribe before the cluster exists. */
export class QuorumStatus {
  readonly #listeners = new Set<QuorumListener>();
  #reason: string | undefined;

  get isLost(): boolean {
    return this.#reason !== undefined;
  }

  subscribe(listener: QuorumListener): () => void {
    this.#listeners.add(listener);
    if (this.#reason !== undefined) listener(this.#reason);
    return () => this.#listeners.delete(listener);
  }

  update(reason: string | undefined): void {
    if (reason === this.#reason) return;
    this.#reason = reason;
    for (const listener of [...this.#listeners]) listener(reason);
  }
}

export class ClusterMonitor {
  readonly quorumStatus = new QuorumStatus();
  readonly #inspector: ClusterInspector;
  readonly #shutdown = new AbortController();
  /** The most recently observed brokers and stream leaders, serialized for comparison. */
  #leaders = "";
  #stableSince = 0;
  #heldUntil = 0;
  #hadQuorum = false;
  #failedPolls = 0;
  readonly #startedAt = performance.now();
  readonly #residence = new LeaseResidence();
  readonly #regions = new RegionDetector();
  readonly #demand = new WriteDemand();
  #client: Promise<NatsConnection> | undefined;

  constructor(
    private readonly server: EmbeddedServer,
    private readonly cluster: ClusterOptions,
    private readonly log: Log,
    private readonly timings = DEFAULT_MONITOR_TIMINGS,
  ) {
    this.#inspector = new ClusterInspector(server);
    const task = { name: "read the broker cluster's status", intervalMs: timings.pollIntervalMs, startsAsleep: true };
    void runTask({ ...task, run: () => this.#poll() }, { runtime: systemRuntime(log), signal: this.#shutdown.signal });
  }

  /**
   * Checks that the cluster has a quorum and can therefore store messages.
   * @throws ClusterNotFormedError that names the missing brokers
   */
  async requireQuorum(): Promise<void> {
    const view = await this.#inspector.fetchView(false).catch(() => undefined);
    if (view === undefined || !hasQuorum(view)) throw new ClusterNotFormedError(await this.#describeMissingBrokers());
  }

  /**
   * Adds the missing brokers to a connection error. Even with a quorum, a stream can be unavailable because some
   * brokers have never started. Other errors are returned unchanged.
   */
  async explainError(error: unknown): Promise<unknown> {
    if (!(error instanceof BrokerUnreachableError)) return error;
    const unreachable = await findUnreachablePeers(this.cluster, this.server.certificate);
    const message = unreachable.length === 0
      ? `${error.message} Local writes are captured and queued until the broker is available.`
      : await this.#describeMissingBrokers();
    return new ClusterNotFormedError(message, { cause: error });
  }

  /** Transfers leadership to other brokers and stops monitoring. Call this immediately before stopping the broker. */
  async close(): Promise<void> {
    this.#shutdown.abort();
    const handoff = this.#transferLeadership(AbortSignal.timeout(this.timings.handoffTimeoutMs)).catch((error) => {
      this.log.debug("embedded broker is stopping before leadership transfer completed", { error: String(error) });
    });
    const closed = handoff.then(() =>
      Promise.all([this.#inspector.close(), this.#client?.then((client) => client.close(), () => {})])
    );
    await Promise.race([closed, sleep(this.timings.handoffTimeoutMs + CLOSE_GRACE_MS, undefined, { ref: false })]);
  }

  async #transferLeadership(deadline: AbortSignal): Promise<void> {
    const { streamTransfers, nextMetaLeader } = await this.#inspector.fetchRoles();
    const client = await (this.#client ??= this.#connect());
    const moves = streamTransfers.map((move) => stepDown(client, move));
    if (nextMetaLeader !== undefined) moves.push(this.#inspector.transferMetaLeadership(nextMetaLeader));
    await Promise.all(moves);
    let roles = await this.#inspector.fetchRoles();
    while (
      moves.length > 0 && !deadline.aborted &&
      (roles.isElecting || roles.streamTransfers.length > 0 || roles.nextMetaLeader !== undefined)
    ) {
      await sleep(HANDOFF_POLL_INTERVAL_MS);
      roles = await this.#inspector.fetchRoles();
    }
    // Push consumers stop with this broker. Without a notification, their clients would take seconds to notice.
    for (const subject of roles.deliverySubjects) {
      client.publish(subject, undefined, { headers: headers(...SHUTDOWN_STATUS) });
    }
    await client.flush();
  }

  async #describeMissingBrokers(): Promise<string> {
    const { peers, listen, names } = this.cluster;
    if (peers.length === 0) {
      return `Waiting for another broker to join the cluster with --cluster-peers ${
        quoteShellWord(formatHostPort(listen))
      }. ${WRITES_QUEUED_NOTE}.`;
    }
    const unreachable = await findUnreachablePeers(this.cluster, this.server.certificate);
    if (unreachable.length === 0) return `Waiting for the cluster's brokers to elect a leader. ${WRITES_QUEUED_NOTE}.`;
    // A manually configured cluster may still be waiting for its machines to start for the first time.
    const hasFormed = names !== undefined || this.#hadQuorum;
    const advice = hasFormed && unreachable.length === peers.length ? ` ${TAKE_OVER_ADVICE}` : "";
    return `Waiting for the brokers at ${unreachable.join(", ")}. ${WRITES_QUEUED_NOTE}.${advice}`;
  }

  async #poll(): Promise<void> {
    const role = await this.#inspector.fetchMetaRole();
    // The other brokers are queried only in doubt, so that an idle cluster causes little traffic.
    const isAvailable = role !== "unknown" || hasQuorum(await this.#inspector.fetchView(false));
    const isStarting = !isAvailable && performance.now() < this.#startedAt + this.timings.pollIntervalMs;
    if (isStarting || this.#shutdown.signal.aborted) return;
    this.#hadQuorum ||= isAvailable;
    // A single failed poll may be caused by a late response, so it is not reported.
    this.#failedPolls = isAvailable ? 0 : this.#failedPolls + 1;
    if (this.#failedPolls !== 1) {
      this.quorumStatus.update(isAvailable ? undefined : await this.#describeMissingBrokers());
    }
    this.#regions.record(await this.#inspector.fetchRoundTrips());
    if (role === "leader") await this.#placeLeaders();
    else this.#leaders = "";
  }

  /** Moves leaders, but only after leadership has been stable for a while. */
  async #placeLeaders(): Promise<void> {
    const client = await (this.#client ??= this.#connect());
    const view = await this.#inspector.fetchLocalView(true);
    const leaders = serializeLeaders(view);
    if (leaders !== this.#leaders) [this.#leaders, this.#stableSince] = [leaders, performance.now()];
    if (performance.now() - this.#stableSince < this.timings.rebalanceAfterMs) return;
    if (performance.now() < this.#heldUntil) return;
    if (isSharded(view)) await this.#balanceLeaders(client, view);
    else if (mayGather(view)) await this.#gatherLeaders(client, view);
  }

  async #gatherLeaders(client: NatsConnection, local: ClusterView): Promise<void> {
    const wanted = await this.#findBusiestRegion(local.self) ?? this.#residence.takeServer(performance.now());
    const home = local.running.find((name) => name === wanted) ?? local.self;
    if (home === local.self && listGatheringTransfers(local, home).length === 0) return;
    // Only a stream's leader knows whether its replicas lag.
    const view = await this.#inspector.fetchView(true);
    if (!mayGather(view) || this.#shutdown.signal.aborted || performance.now() < this.#heldUntil) return;
    const moves = listGatheringTransfers(view, home);
    await Promise.all(moves.map((move) => stepDown(client, move)));
    if (home !== local.self) await this.#inspector.transferMetaLeadership(home);
    if (moves.length > 0) this.log.info("stream leaders moved to one broker", { to: home, streams: moves.length });
  }

  /** Returns another broker if it would confirm the site's writes sooner. The leaders stay for one window at least. */
  async #findBusiestRegion(current: string): Promise<string | undefined> {
    const now = performance.now();
    if (!this.#regions.spansRegions || !this.#demand.hasWrites(now)) return undefined;
    if (now - this.#stableSince < DEMAND_WINDOW_MS) return undefined;
    return this.#demand.chooseLeader(current, await this.#inspector.fetchDistances(), now);
  }

  /** Moves at most one stream leader. */
  async #balanceLeaders(client: NatsConnection, view: ClusterView): Promise<void> {
    // Only a stream's leader knows whether its replicas lag, so the other brokers must confirm a transfer.
    const move = chooseLeaderTransfer(view) && chooseLeaderTransfer(await this.#inspector.fetchView(true));
    if (move === undefined) return;
    await stepDown(client, move);
    this.log.info("stream leadership transferred to balance load", { ...move });
    // This transfer was intentional, so it must not restart the stability timer.
    this.#leaders = serializeLeaders(await this.#inspector.fetchLocalView(true));
  }

  #connect(): Promise<NatsConnection> {
    const { url, credentialsFile, tls } = this.server;
    const connecting = connectTransport({
      ...LOCAL_REQUEST_OPTIONS,
      name: "marmot caretaker",
      servers: url,
      maxReconnectAttempts: -1,
      authenticator: createFileAuthenticator(credentialsFile),
      ...(tls === undefined ? {} : { tls }),
    });
    connecting.then((client) => this.#listen(client), () => this.#client = undefined);
    return connecting;
  }

  #listen(client: NatsConnection): void {
    client.subscribe(HOLD_LEADERS_SUBJECT, { callback: () => void (this.#heldUntil = performance.now() + HOLD_MS) });
    client.subscribe(`_INBOX.*.${WRITES_SUBJECT}`, {
      callback: (error, message) => {
        const report = error === null && this.#regions.spansRegions ? decodeWriteReport(message.data) : undefined;
        if (report !== undefined) this.#demand.record(report, performance.now());
      },
    });
    client.subscribe(`_INBOX.*.${PULSE_SUBJECT}`, {
      callback: (error, message) => {
        const pulse = error === null ? decodePulse(message.data) : undefined;
        if (pulse !== undefined) this.#residence.record(pulse, performance.now());
      },
    });
  }
}

export async function stepDown(client: NatsConnection, { stream, to }: LeaderTransfer): Promise<void> {
  const request = JSON.stringify({ placement: { preferred: to } });
  await client.request(`${STEP_DOWN_SUBJECT}.${stream}`, request, { timeout: STEP_DOWN_TIMEOUT_MS });
}

function serializeLeaders({ running, streams }: ClusterView): string {
  return JSON.stringify([running, streams.map(({ leader }) => leader)]);
}
