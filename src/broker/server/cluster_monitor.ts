/**
 * Monitors the embedded broker's cluster: reports loss of quorum, balances leaders and hands off leadership at
 * shutdown.
 */
import { setTimeout as sleep } from "node:timers/promises";
import { headers, type NatsConnection } from "@nats-io/transport-node";
import { BrokerUnreachableError, ClusterAwaitedError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { authenticatorOf } from "../../nats/credentials.ts";
import { connectTransport } from "../../nats/transport.ts";
import { type ClusterOptions, hostPort } from "./server_config.ts";
import { nextMove } from "./leader_balancing.ts";
import { type ClusterView, hasMajority, type Move, Overview, silentPeers } from "./cluster_view.ts";
/** How often the cluster's state is polled. */
import type { EmbeddedServer } from "./supervisor.ts";

export interface CareTimes {
  readonly lookMs: number;
  /** How long leadership must be stable before it is rebalanced. This allows a restart of all brokers to finish. */
  readonly restMs: number;
  /**
   * How long a stopping broker waits for its peers to take over leadership. The whole shutdown must fit in two seconds.
   * Peers detect any remaining loss of a leader a few seconds later.
   */
  readonly handOverMs: number;
}

export const CARE_TIMES: CareTimes = { lookMs: 3_000, restMs: 15_000, handOverMs: 400 };
const MEANWHILE = "Local writes are captured and queued until then";
const STEP_DOWN = "$JS.API.STREAM.LEADER.STEPDOWN";
const STEP_DOWN_TIMEOUT_MS = 3_000;

/** Extra time after the handoff for notifying consumers and closing connections. */
const FAREWELL_MS = 100;
const HANDED_OVER_POLL_MS = 20;
/** The status that nats-server sends to pull consumers at shutdown. It sends none to push consumers. */
const SHUTDOWN = [409, "Server Shutdown"] as const;

/** Called with a description of the missing brokers when quorum is lost, and with undefined when it is restored. */
export type TroubleListener = (reason: string | undefined) => void;

/** Holds the current quorum problem and notifies listeners, which may subscribe before the cluster exists. */
export class Trouble {
  readonly #listeners = new Set<TroubleListener>();
  #reason: string | undefined;

  listen(listener: TroubleListener): () => void {
    this.#listeners.add(listener);
    if (this.#reason !== undefined) listener(this.#reason);
    return () => this.#listeners.delete(listener);
  }

  is(reason: string | undefined): void {
    if (reason === this.#reason) return;
    this.#reason = reason;
    for (const listener of [...this.#listeners]) listener(reason);
  }
}

export class Caretaker {
  readonly trouble = new Trouble();
  readonly #overview: Overview;
  readonly #ended = new AbortController();
  /** The most recently observed brokers and stream leaders, serialized for comparison. */
  #leaders = "";
  #since = 0;
  #client: Promise<NatsConnection> | undefined;

  constructor(
    private readonly server: EmbeddedServer,
    private readonly cluster: ClusterOptions,
    private readonly log: Log,
    private readonly times = CARE_TIMES,
  ) {
    this.#overview = new Overview(server);
    void this.#watch();
  }

  /**
   * Checks that the cluster has a quorum and can therefore store messages.
   * @throws ClusterAwaitedError that names the missing brokers
   */
  async requireMajority(): Promise<void> {
    const view = await this.#overview.look(false).catch(() => undefined);
    if (view === undefined || !hasMajority(view)) throw new ClusterAwaitedError(await this.#whoIsMissing());
  }

  /**
   * Adds the missing brokers to a connection error. Even with a quorum, a stream can be unavailable because some
   * brokers have never started. Other errors are returned unchanged.
   */
  async explain(error: unknown): Promise<unknown> {
    if (!(error instanceof BrokerUnreachableError)) return error;
    const silent = await silentPeers(this.cluster, this.server.certificate);
    const message = silent.length === 0 ? `${error.message} ${MEANWHILE}.` : await this.#whoIsMissing();
    return new ClusterAwaitedError(message, { cause: error });
  }

  /** Transfers leadership to other brokers and stops monitoring. Call this immediately before stopping the broker. */
  async close(): Promise<void> {
    this.#ended.abort();
    const leaving = this.#handOver(AbortSignal.timeout(this.times.handOverMs)).catch((error) => {
      this.log.debug("embedded broker is stopping before leadership transfer completed", { error: String(error) });
    });
    const closed = leaving.then(() =>
      Promise.all([this.#overview.close(), this.#client?.then((client) => client.close(), () => {})])
    );
    await Promise.race([closed, sleep(this.times.handOverMs + FAREWELL_MS, undefined, { ref: false })]);
  }

  async #handOver(limit: AbortSignal): Promise<void> {
    const { leads, heir } = await this.#overview.ownPart();
    const client = await (this.#client ??= this.#connect());
    const moves = leads.map((move) => stepDown(client, move));
    if (heir !== undefined) moves.push(this.#overview.leadCluster(heir));
    await Promise.all(moves);
    let part = await this.#overview.ownPart();
    while (
      moves.length > 0 && !limit.aborted && (part.isElecting || part.leads.length > 0 || part.heir !== undefined)
    ) {
      await sleep(HANDED_OVER_POLL_MS);
      part = await this.#overview.ownPart();
    }
    // Push consumers stop with this broker. Without a notification, their clients would take seconds to notice.
    for (const subject of part.readers) client.publish(subject, undefined, { headers: headers(...SHUTDOWN) });
    await client.flush();
  }

  async #whoIsMissing(): Promise<string> {
    const { peers, listen } = this.cluster;
    if (peers.length === 0) {
      return `Waiting for another broker to join the cluster with --cluster-peers ${hostPort(listen)}. ${MEANWHILE}.`;
    }
    const silent = await silentPeers(this.cluster, this.server.certificate);
    if (silent.length === 0) return `Waiting for the cluster's brokers to elect a leader. ${MEANWHILE}.`;
    return `Waiting for the brokers at ${silent.join(", ")}. ${MEANWHILE}.`;
  }

  async #watch(): Promise<void> {
    const { signal } = this.#ended;
    let missed = 0;
    while (await sleep(this.times.lookMs, true, { signal }).catch(() => false)) {
      try {
        const view = await this.#overview.look(false);
        if (signal.aborted) return;
        // A single failed poll may be caused by a late response, so it is not reported.
        missed = hasMajority(view) ? 0 : missed + 1;
        if (missed !== 1) this.trouble.is(missed === 0 ? undefined : await this.#whoIsMissing());
        if (view.leader === view.self) await this.#spread(await this.#overview.look(true));
      } catch (error) {
        // The node's own connection reports broker outages.
        this.log.debug("cannot read broker cluster status", { error: String(error) });
      }
    }
  }

  /** Moves at most one stream leader, and only after leadership has been stable for a while. */
  async #spread(view: ClusterView): Promise<void> {
    const leaders = leadersIn(view);
    if (leaders !== this.#leaders) [this.#leaders, this.#since] = [leaders, performance.now()];
    if (performance.now() - this.#since < this.times.restMs) return;
    const move = nextMove(view);
    if (move === undefined) return;
    const client = await (this.#client ??= this.#connect());
    await stepDown(client, move);
    this.log.info("stream leadership transferred to balance load", { ...move });
    // This transfer was intentional, so it must not restart the stability timer.
    const after = await this.#overview.look(true);
    this.#leaders = leadersIn(after);
  }

  #connect(): Promise<NatsConnection> {
    const { url, credentialsFile, tls } = this.server;
    const authenticator = authenticatorOf({ kind: "credentials", file: credentialsFile }, []);
    const encryption = tls === undefined ? {} : { tls };
    const options = { name: "marmot caretaker", servers: url, maxReconnectAttempts: -1, ...encryption };
    const connecting = connectTransport({ ...options, ...(authenticator === undefined ? {} : { authenticator }) });
    connecting.catch(() => this.#client = undefined);
    return connecting;
  }
}

async function stepDown(client: NatsConnection, { stream, to }: Move): Promise<void> {
  const request = JSON.stringify({ placement: { preferred: to } });
  await client.request(`${STEP_DOWN}.${stream}`, request, { timeout: STEP_DOWN_TIMEOUT_MS });
}

function leadersIn({ running, streams }: ClusterView): string {
  return JSON.stringify([running, streams.map(({ leader }) => leader)]);
}
