/**
 * Manages a node's embedded broker, which runs standalone, in a static cluster or in an automatically formed cluster.
 */
import type { Registry } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { Door } from "../broker/gateway/server.ts";
import { DoorFolder } from "../broker/gateway/store.ts";
import { bringStoreHome, ClusterBroker } from "../broker/autocluster/clustered_server.ts";
import { comeBack, findForgotten } from "../broker/autocluster/seed_rejoin.ts";
import { Founder } from "../broker/autocluster/seed.ts";
import { type ClusterPlan, PlanFolder } from "../broker/server/cluster_topology.ts";
import { findTaker } from "../broker/autocluster/candidates.ts";
import { Caretaker, Trouble } from "../broker/server/cluster_monitor.ts";
import type { HostPort } from "../broker/server/server_config.ts";
import { brokerFiles, publicKeyOf, readState, writeState } from "../broker/server/files.ts";
import { DEFAULT_LISTEN, type EmbeddedServer, type ServerOptions, startServer } from "../broker/server/supervisor.ts";
import type { Log } from "../core/runtime_interface.ts";
import { supportsKeys } from "../core/registry_client.ts";
import { addressesOf, nameOfHere } from "./local_addresses.ts";

const RETRY_MS = 1_000;

export interface RunningServer {
  readonly server: EmbeddedServer;
  /** The cluster monitor, if the broker is part of a cluster. */
  readonly caretaker?: Caretaker | undefined;
  stop(): Promise<void>;
}

export interface OwnServerOptions {
  readonly server: Omit<ServerOptions, "folder" | "signal">;
  /** Whether the broker may form a cluster automatically with invited nodes. */
  readonly grows: boolean;
  /** How long a broker of an automatic cluster may be offline before it is replaced. */
  readonly replaceAfterMs: number;
  /** The command-line flags that the gateway passes to joining nodes. */
  readonly flags: readonly string[];
}

/** Owns the broker process, the gateway and the seed node's role in forming a cluster. */
export class OwnServer {
  readonly trouble = new Trouble();
  #running: RunningServer | undefined;
  #starting: Promise<RunningServer> | undefined;
  #door: Door | undefined;
  #founder: Founder | undefined;
  /** Aborts a startup, which can be slow if the server has gigabytes of streams to read. */
  #giveUp = new AbortController();

  constructor(private readonly options: OwnServerOptions, private readonly log: Log) {}

  /**
   * Starts the broker and the gateway. Concurrent and repeated calls share one broker, and a failed start can be
   * retried.
   */
  async start({ folder }: NodePlace): Promise<RunningServer> {
    if (this.#running !== undefined) return this.#running;
    if (this.#starting === undefined) {
      this.#giveUp = new AbortController();
      this.#starting = refuseOld(folder, this.log).then(() => this.#launch(folder));
    }
    try {
      const running = this.#running = await this.#starting;
      // A static cluster or a hub may have recorded revocations while this node was down.
      const { cluster, leaf } = this.options.server;
      const isStale = () => (cluster ?? leaf) !== undefined && this.#door?.revocations.hasSynced !== true;
      const address = async () => ({
        clients: isStale() ? undefined : addressOf(running.server),
        tls: running.server.tls,
        routes: (await new PlanFolder(folder).ports()).routes,
      });
      const host = { address, reload: async () => await this.#running?.server.reload() };
      this.#door ??= new Door(folder, host, this.options.flags, this.log);
      return running;
    } finally {
      this.#starting = undefined;
    }
  }

  /** Makes the gateway apply the cluster's revocations. Call this whenever the node has a new connection. */
  async followRevocations({ folder, dbPath }: NodePlace, registry: Registry): Promise<void> {
    const key = await publicKeyOf(brokerFiles(folder).credentials);
    this.#door?.revocations.follow({ registry, key, name: nameOfHere(dbPath), isSeed: true });
  }

  /** Starts watching for two other nodes with which to form a cluster. Call this once the node is connected. */
  found({ folder, dbPath }: NodePlace, registry: Registry): void {
    // Even if growth is disabled, the seed of an existing cluster must keep publishing the members that it admits.
    if (!this.options.grows && new PlanFolder(folder).read()?.ready !== true) return;
    if (!supportsKeys(registry)) return;
    this.#founder ??= new Founder({
      folder,
      name: nameOfHere(dbPath),
      program: this.options.server.program,
      registry,
      addressesOf,
      exchange: (move) => this.#exchange(folder, move),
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
    this.#giveUp.abort();
    await this.#founder?.close();
    const running = this.#running ?? await this.#starting?.catch(() => undefined);
    const door = this.#door;
    this.#running = this.#door = this.#founder = undefined;
    // Close the gateway last, because the other brokers connect through it while this broker hands over its streams.
    await running?.stop();
    await door?.close();
  }

  /**
   * Starts the server process, standalone or clustered according to the saved plan.
   * @param address The previous listen address, reused on a restart so that clients can reconnect.
   */
  async #launch(folder: string, address?: HostPort): Promise<RunningServer> {
    const { server: given } = this.options;
    const plan = given.cluster === undefined ? await planOf(folder, this.log) : undefined;
    const listen = address ?? given.listen;
    if (plan?.ready === true) {
      const files = brokerFiles(folder);
      const key = await publicKeyOf(files.credentials);
      const state = await readState(files);
      if (state !== undefined && state.mode !== "moved") writeState(files, { ...state, mode: "moved" });
      const before = { ...DEFAULT_LISTEN, port: state?.port ?? DEFAULT_LISTEN.port };
      const admitted = () => new DoorFolder(folder).members().map((member) => member.key);
      const users = () => [...new Set([...new PlanFolder(folder).read()?.users ?? [], ...admitted()])];
      const options = { folder, key, plan, program: given.program, listen: listen ?? before, users };
      const broker = await ClusterBroker.start(options, this.log);
      broker.caretaker.trouble.listen((reason) => this.trouble.is(reason));
      return broker;
    }
    const server = await startServer({ ...given, listen, folder, signal: this.#giveUp.signal }, this.log);
    const caretaker = given.cluster && new Caretaker(server, given.cluster, this.log);
    caretaker?.trouble.listen((reason) => this.trouble.is(reason));
    const stop = async () => {
      await caretaker?.close();
      await server.stop();
    };
    return { server, caretaker, stop };
  }

  /** Stops the broker, runs `move` and restarts the broker at the same address, even if `move` fails. */
  async #exchange(folder: string, move: () => Promise<void>): Promise<void> {
    const { signal } = this.#giveUp;
    const before = this.#running!;
    const address = addressOf(before.server);
    const started = performance.now();
    await before.stop();
    try {
      await move();
    } finally {
      for (let failure = ""; !signal.aborted;) {
        try {
          this.#running = await this.#launch(folder, address);
          if (signal.aborted) await this.#running.stop();
          this.log.info("embedded broker restarted", { pausedMs: Math.round(performance.now() - started) });
          break;
        } catch (error) {
          const reason = String(error);
          if (reason !== failure) {
            this.log.error("cannot restart the embedded broker; retrying", { reason });
          }
          failure = reason;
          await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
        }
      }
    }
  }
}

/** Reads the cluster plan. If the cluster has shrunk to this broker, moves its store back and returns undefined. */
async function planOf(folder: string, log: Log): Promise<ClusterPlan | undefined> {
  const plan = new PlanFolder(folder).read();
  if (plan?.ready !== true || plan.members.length > 1) return plan;
  await bringStoreHome(folder, log);
  return undefined;
}

/**
 * Checks for a data directory that predates the current cluster, and rejoins the cluster if possible. A stale broker
 * would accept changes that the other nodes never receive.
 * @throws MarmotError if the broker cannot rejoin automatically
 */
async function refuseOld(folder: string, log: Log): Promise<void> {
  const plan = new PlanFolder(folder).read();
  if (plan?.ready !== true) {
    const { by, part } = await findForgotten(folder) ?? {};
    if (part === "too old") throw fromBefore(folder, by!, "the brokers formed a cluster");
    if (part !== undefined) await comeBack(folder, part, log);
  } else if (plan.members.length > 1) {
    const taker = await findTaker(plan, await publicKeyOf(brokerFiles(folder).credentials));
    if (taker !== undefined) throw fromBefore(folder, taker.name, `${taker.name} took over the cluster`);
  }
}

function fromBefore(folder: string, successor: string, before: string): MarmotError {
  return new MarmotError(
    `Cannot start the embedded broker: ${folder} is out of date, because it dates from before ${before}. ` +
      `Remove that directory, run \`marmot invite\` on ${successor}, and start this node with --join.`,
    EXIT.refused,
  );
}

function addressOf({ url }: EmbeddedServer): HostPort {
  const { hostname, port } = new URL(url);
  return { host: hostname, port: Number(port) };
}
