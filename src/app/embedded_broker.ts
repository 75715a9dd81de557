/**
 * Manages a node's embedded broker, which runs standalone, in a static cluster or in an automatically formed cluster.
 */
import { sleepUnlessAborted } from "../core/async.ts";
import type { Registry } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { AddressExchange } from "../broker/gateway/address_exchange.ts";
import { Gateway } from "../broker/gateway/server.ts";
import { GatewayStore } from "../broker/gateway/store.ts";
import { ClusterBroker, convertToStandaloneStore } from "../broker/autocluster/clustered_server.ts";
import { findClusterToRejoin, prepareRejoin } from "../broker/autocluster/seed_rejoin.ts";
import { ClusterSeed } from "../broker/autocluster/seed.ts";
import { type BrokerCandidate, type ClusterPlan, ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { findTakeoverNode } from "../broker/autocluster/candidates.ts";
import { ClusterMonitor, QuorumStatus } from "../broker/server/cluster_monitor.ts";
import type { HostPort } from "../broker/server/server_config.ts";
import { getBrokerFiles, loadOrCreatePublicKey, readBrokerState, writeBrokerState } from "../broker/server/files.ts";
import { reservePort } from "../broker/server/ports.ts";
import { DEFAULT_LISTEN, type EmbeddedServer, type ServerOptions, startServer } from "../broker/server/supervisor.ts";
import type { Log } from "../core/runtime_interface.ts";
import { supportsKeys } from "../core/registry_client.ts";
import { formatNodeName, listAdvertisedAddresses } from "./local_addresses.ts";
import { retry, type RetryPolicy } from "../core/retry.ts";
import { systemClock } from "../runtime/system_runtime.ts";

const RETRY_INTERVAL_MS = 1_000;
const TAKEOVER_CHECK_INTERVAL_MS = 10_000;

export interface RunningServer {
  readonly server: EmbeddedServer;
  /** The cluster monitor, if the broker is part of a cluster. */
  readonly monitor?: ClusterMonitor | undefined;
  /** Makes a broker of an automatic cluster use the other members' current addresses. */
  readonly refreshRoutes?: () => void;
  stop(): Promise<void>;
}

export interface EmbeddedBrokerOptions {
  readonly server: Omit<ServerOptions, "folder" | "signal">;
  /** Whether the broker may form a cluster automatically with invited nodes. */
  readonly canGrow: boolean;
  /** How long a broker of an automatic cluster may be offline before it is replaced. */
  readonly replaceAfterMs: number;
  /** The address at which other nodes reach the gateway (--advertise-addr). */
  readonly advertiseAddr?: string | undefined;
  /** The command-line flags that the gateway passes to joining nodes. */
  readonly flags: readonly string[];
}

/** Owns the broker process, the gateway and the seed node's role in forming a cluster. */
export class EmbeddedBroker {
  readonly trouble = new QuorumStatus();
  readonly #superseded = Promise.withResolvers<MarmotError>();
  /** Resolves if the cluster has continued without this broker, so that the node can never replicate again. */
  readonly failed: Promise<MarmotError> = this.#superseded.promise;
  #running: RunningServer | undefined;
  #starting: Promise<RunningServer> | undefined;
  #gateway: Gateway | undefined;
  #exchange: AddressExchange | undefined;
  #seed: ClusterSeed | undefined;
  #portReservation: Disposable | undefined;
  /** Aborts a startup, which can be slow if the server has gigabytes of streams to read. */
  #abortStartup = new AbortController();

  constructor(private readonly options: EmbeddedBrokerOptions, private readonly log: Log) {}

  /**
   * Starts the broker and the gateway. Concurrent and repeated calls share one broker, and a failed start can be
   * retried.
   */
  async start({ folder }: NodePlace): Promise<RunningServer> {
    if (this.#running !== undefined) return this.#running;
    if (this.#starting === undefined) {
      this.#abortStartup = new AbortController();
      this.#starting = this.#checkStaleBroker(folder).then(async () => {
        const running = await this.#launch(folder);
        this.#portReservation = await reservePort(parseServerAddress(running.server).port);
        void this.#watchForTakeover(folder, this.#abortStartup.signal);
        return running;
      });
    }
    try {
      const running = this.#running = await this.#starting;
      // A static cluster or a hub may have recorded revocations while this node was down.
      const { cluster, leaf } = this.options.server;
      const isStale = () => (cluster ?? leaf) !== undefined && this.#gateway?.revocations.hasSynced !== true;
      const address = async () => ({
        clients: isStale() ? undefined : parseServerAddress(running.server),
        tls: running.server.tls,
        routes: (await new ClusterPlanStore(folder).ports()).routes,
      });
      const host = {
        address,
        reload: async () => await this.#running?.server.reload(),
        exchangeAddresses: (announcement: unknown) => this.#exchange?.receive(announcement),
      };
      this.#gateway ??= new Gateway(folder, host, this.options.flags, this.log);
      void this.#gateway.opened.then(() => this.#exchange?.announce());
      return running;
    } finally {
      this.#starting = undefined;
    }
  }

  #openExchange(folder: string, key: string): AddressExchange {
    return this.#exchange ??= new AddressExchange({
      folder,
      key,
      keyFile: getBrokerFiles(folder).credentials,
      listOwnAddresses: () => {
        const listen = this.#gateway?.listen;
        return listen === undefined ? [] : listAdvertisedAddresses(listen, this.options.advertiseAddr);
      },
      onMove: () => this.#running?.refreshRoutes?.(),
    }, this.log);
  }

  /** Makes the gateway apply the cluster's revocations. Call this whenever the node has a new connection. */
  async followRevocations({ folder, dbPath }: NodePlace, registry: Registry): Promise<void> {
    const key = await loadOrCreatePublicKey(getBrokerFiles(folder).credentials);
    this.#gateway?.revocations.follow({ registry, key, name: formatNodeName(dbPath), isSeed: true });
  }

  /** Starts watching for two other nodes with which to form a cluster. Call this for each new connection. */
  startSeed({ folder, dbPath }: NodePlace, registry: Registry): void {
    // Even if growth is disabled, the seed of an existing cluster must keep publishing the members that it admits.
    if (!this.options.canGrow && new ClusterPlanStore(folder).read()?.ready !== true) return;
    if (!supportsKeys(registry) || this.#abortStartup.signal.aborted) return;
    this.#seed?.follow(registry);
    this.#seed ??= new ClusterSeed({
      folder,
      name: formatNodeName(dbPath),
      program: this.options.server.program,
      registry,
      addressesOf: (listen) => listAdvertisedAddresses(listen, this.options.advertiseAddr),
      restartBroker: (move) => this.#restartAround(folder, move),
      server: () => this.#running?.server,
      reload: async () => await this.#running?.server.reload(),
      replaceAfterMs: this.options.replaceAfterMs,
    }, this.log);
  }

  /** The broker's server name, which changes when it joins a cluster. */
  get name(): string | undefined {
    return this.#running?.server.name;
  }

  async close(): Promise<void> {
    this.#abortStartup.abort();
    await this.#seed?.close();
    const running = this.#running ?? await this.#starting?.catch(() => undefined);
    const gateway = this.#gateway;
    this.#exchange?.close();
    this.#exchange = undefined;
    this.#running = this.#gateway = this.#seed = undefined;
    // Close the gateway last, because the other brokers connect through it while this broker hands over its streams.
    await running?.stop();
    await gateway?.close();
    this.#portReservation?.[Symbol.dispose]();
    this.#portReservation = undefined;
  }

  /**
   * Checks for a data directory that predates the current cluster, and rejoins the cluster if possible. A stale broker
   * would accept changes that the other nodes never receive.
   * @throws MarmotError if the broker cannot rejoin automatically
   */
  async #checkStaleBroker(folder: string): Promise<void> {
    const plan = new ClusterPlanStore(folder).read();
    if (plan?.ready !== true) {
      const { by, part } = await findClusterToRejoin(folder) ?? {};
      if (part === "too old") throw staleDirectoryError(folder, by!, "the brokers formed a cluster");
      if (part !== undefined) await prepareRejoin(folder, part, this.log);
    } else if (plan.members.length > 1) {
      const key = await loadOrCreatePublicKey(getBrokerFiles(folder).credentials);
      const exchange = this.#openExchange(folder, key);
      const successor = await findTakeoverNode(plan, key, (member) => exchange.listAddresses(member));
      if (successor !== undefined) {
        throw staleDirectoryError(folder, successor.name, `${successor.name} took over the cluster`);
      }
    }
  }

  /** A node that was cut off during a shrink or takeover would otherwise serve stale reads forever. */
  async #watchForTakeover(folder: string, signal: AbortSignal): Promise<void> {
    while (await sleepUnlessAborted(systemClock, TAKEOVER_CHECK_INTERVAL_MS, signal)) {
      try {
        if (this.trouble.isLost && new ClusterPlanStore(folder).read()?.ready) await this.#checkStaleBroker(folder);
      } catch (error) {
        if (error instanceof MarmotError && error.exitCode === EXIT.refused) return this.#superseded.resolve(error);
        this.log.debug("cannot check for a takeover", { error: String(error) });
      }
    }
  }

  /**
   * Starts the server process, standalone or clustered according to the saved plan.
   * @param address The previous listen address, reused on a restart so that clients can reconnect.
   */
  async #launch(folder: string, address?: HostPort): Promise<RunningServer> {
    const { server: serverOptions } = this.options;
    const plan = serverOptions.cluster === undefined ? await loadClusterPlan(folder, this.log) : undefined;
    const listen = address ?? serverOptions.listen;
    if (plan?.ready === true) {
      const files = getBrokerFiles(folder);
      const key = await loadOrCreatePublicKey(files.credentials);
      const state = readBrokerState(files);
      if (state !== undefined && state.mode !== "moved") writeBrokerState(files, { ...state, mode: "moved" });
      const previousPort = state?.port ?? DEFAULT_LISTEN.port;
      const admitted = () => new GatewayStore(folder).members().map((member) => member.key);
      const users = () => [...new Set([...new ClusterPlanStore(folder).read()?.users ?? [], ...admitted()])];
      const options = { folder, key, plan, program: serverOptions.program, listen, previousPort, users };
      const exchange = this.#openExchange(folder, key);
      const locate = (member: BrokerCandidate) => exchange.listAddresses(member);
      const broker = await ClusterBroker.start({ ...options, locate }, this.log);
      const { port } = parseServerAddress(broker.server);
      if (state !== undefined && listen === undefined && port !== previousPort) {
        writeBrokerState(files, { ...state, mode: "moved", port });
      }
      broker.monitor.quorumStatus.subscribe((reason) => this.trouble.update(reason));
      return broker;
    }
    // A shrinking cluster may have lost its quorum as the other brokers left.
    this.trouble.update(undefined);
    const server = await startServer({ ...serverOptions, listen, folder, signal: this.#abortStartup.signal }, this.log);
    this.#openExchange(folder, await loadOrCreatePublicKey(server.credentialsFile));
    const monitor = serverOptions.cluster && new ClusterMonitor(server, serverOptions.cluster, this.log);
    monitor?.quorumStatus.subscribe((reason) => this.trouble.update(reason));
    const stop = async () => {
      await monitor?.close();
      await server.stop();
    };
    return { server, monitor, stop };
  }

  /** Stops the broker, runs `move` and restarts the broker at the same address, even if `move` fails. */
  async #restartAround(folder: string, move: () => Promise<void>): Promise<void> {
    const { signal } = this.#abortStartup;
    const previous = this.#running!;
    const address = parseServerAddress(previous.server);
    const started = performance.now();
    await previous.stop();
    try {
      await move();
    } finally {
      let lastReason = "";
      const restart = async () => {
        if (signal.aborted) return;
        this.#running = await this.#launch(folder, address);
        if (signal.aborted) await this.#running.stop();
        this.log.info("embedded broker restarted", { pausedMs: Math.round(performance.now() - started) });
      };
      const policy: RetryPolicy = (error) => {
        const reason = String(error);
        if (reason !== lastReason) this.log.error("cannot restart the embedded broker; retrying", { reason });
        lastReason = reason;
        return RETRY_INTERVAL_MS;
      };
      // An aborted signal ends the retries through `restart`, so that an error of `move` is not replaced.
      await retry(restart, policy, systemClock);
    }
  }
}

/** Reads the cluster plan. If the cluster has shrunk to this broker, moves its store back and returns undefined. */
async function loadClusterPlan(folder: string, log: Log): Promise<ClusterPlan | undefined> {
  const plan = new ClusterPlanStore(folder).read();
  if (plan?.ready !== true || plan.members.length > 1) return plan;
  await convertToStandaloneStore(folder, log);
  return undefined;
}

function staleDirectoryError(folder: string, successor: string, event: string): MarmotError {
  return new MarmotError(
    `Cannot run the embedded broker: ${folder} is out of date, because it dates from before ${event}. ` +
      `Remove that directory, run \`marmot invite\` on ${successor}, and start this node with --join.`,
    EXIT.refused,
  );
}

export function parseServerAddress({ url }: EmbeddedServer): HostPort {
  const { hostname, port } = new URL(url);
  return { host: hostname, port: Number(port) };
}
