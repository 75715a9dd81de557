/** Looks after the cluster that the embedded broker is a part of: who is missing, and whether its leaders are spread evenly. */
import { setTimeout as sleep } from "node:timers/promises";
import { headers, type NatsConnection } from "@nats-io/transport-node";
import { BrokerUnreachableError, ClusterAwaitedError } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { authenticatorOf } from "../../nats/credentials.ts";
import { connectTransport } from "../../nats/transport.ts";
import { type ClusterOptions, hostPort } from "./server_config.ts";
import { nextMove } from "./leader_balancing.ts";
import { type ClusterView, hasMajority, type Move, Overview, silentPeers } from "./cluster_view.ts";
import type { EmbeddedServer } from "./supervisor.ts";

export interface CareTimes {
  readonly lookMs: number;
  /** Leaders are left where they are until nothing has changed for this long: a restart of all brokers, say, takes some time */
  readonly restMs: number;
  /**
   * How long others may take to take over from a broker that stops, which has two seconds for everything: what is left then they
   * find out by themselves, some seconds later
   */
  readonly handOverMs: number;
}

export const CARE_TIMES: CareTimes = { lookMs: 3_000, restMs: 15_000, handOverMs: 400 };
const MEANWHILE = "What is written here is captured meanwhile";
const STEP_DOWN = "$JS.API.STREAM.LEADER.STEPDOWN";
const STEP_DOWN_TIMEOUT_MS = 3_000;

/** What may come after that */
const FAREWELL_MS = 100;
const HANDED_OVER_POLL_MS = 20;
/** As nats-server says it to those that ask for each message; it has no word for those that are sent them */
const SHUTDOWN = [409, "Server Shutdown"] as const;

/** Called with who is missing when the cluster has lost its majority, and with undefined when it has one again. */
export type TroubleListener = (reason: string | undefined) => void;

/** What is in the way of a cluster, for listeners that may be there before it. */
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
  /** leaders as they were seen last, and since when */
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

  /** @throws ClusterAwaitedError, with the names of those that are missing, while the cluster can't store anything */
  async requireMajority(): Promise<void> {
    const view = await this.#overview.look(false).catch(() => undefined);
    if (view === undefined || !hasMajority(view)) throw new ClusterAwaitedError(await this.#whoIsMissing());
  }

  /** Why a stream can't be used yet: there is a majority, but some brokers have never been there. */
  async explain(error: unknown): Promise<unknown> {
    if (!(error instanceof BrokerUnreachableError)) return error;
    const silent = await silentPeers(this.cluster, this.server.certificate);
    const message = silent.length === 0 ? `${error.message} ${MEANWHILE}.` : await this.#whoIsMissing();
    return new ClusterAwaitedError(message, { cause: error });
  }

  /** To be called right before the broker is stopped: others take over at once what it does for them. */
  async close(): Promise<void> {
    this.#ended.abort();
    const leaving = this.#handOver(AbortSignal.timeout(this.times.handOverMs)).catch((error) => {
      this.log.debug("The embedded broker stops before others have taken over from it", { error: String(error) });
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
    // what is sent to them ends with the broker, which they would notice seconds later
    for (const subject of part.readers) client.publish(subject, undefined, { headers: headers(...SHUTDOWN) });
    await client.flush();
  }

  async #whoIsMissing(): Promise<string> {
    const { peers, listen } = this.cluster;
    if (peers.length === 0) {
      return `The cluster waits for another broker, which comes with --cluster-peers ${
        hostPort(listen)
      }. ${MEANWHILE}.`;
    }
    const silent = await silentPeers(this.cluster, this.server.certificate);
    if (silent.length === 0) return `The brokers of the cluster are agreeing on a leader. ${MEANWHILE}.`;
    return `The cluster waits for the brokers at ${silent.join(", ")}. ${MEANWHILE}.`;
  }

  async #watch(): Promise<void> {
    const { signal } = this.#ended;
    let missed = 0;
    while (await sleep(this.times.lookMs, true, { signal }).catch(() => false)) {
      try {
        const view = await this.#overview.look(false);
        if (signal.aborted) return;
        // one answer may be late
        missed = hasMajority(view) ? 0 : missed + 1;
        if (missed !== 1) this.trouble.is(missed === 0 ? undefined : await this.#whoIsMissing());
        if (view.leader === view.self) await this.#spread(await this.#overview.look(true));
      } catch (error) {
        // the connection of the node tells that the broker is away
        this.log.debug("The cluster can't be looked at for now", { error: String(error) });
      }
    }
  }

  /** One leader at a time, and none while things change by themselves. */
  async #spread(view: ClusterView): Promise<void> {
    const leaders = leadersIn(view);
    if (leaders !== this.#leaders) [this.#leaders, this.#since] = [leaders, performance.now()];
    if (performance.now() - this.#since < this.times.restMs) return;
    const move = nextMove(view);
    if (move === undefined) return;
    const client = await (this.#client ??= this.#connect());
    await stepDown(client, move);
    this.log.info("Another broker leads a stream now, so that all have equally much to do", { ...move });
    // this change was meant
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
