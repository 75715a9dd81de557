/**
 * Provides a node's broker connection: to an external NATS server, to a gateway, or to an embedded broker started on
 * demand.
 */
import { readFileSync } from "node:fs";
import { hostname } from "node:os";
import { untilAborted } from "../core/async.ts";
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { Config } from "../config/options.ts";
import type { EffectiveConfig } from "../config/effective.ts";
import { parseHostPort } from "../config/value_parsers.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../core/errors.ts";
import { quoteShellWord } from "../core/format.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { type BrokerOptions, connectBroker, type NatsBroker } from "../nats/jetstream_broker.ts";
import type { NatsAuth } from "../nats/credentials.ts";
import { classifyConnectError, isCertificateUntrusted } from "../nats/errors.ts";
import { requireValidClock } from "../broker/gateway/client.ts";
import { ClusterPlanStore } from "../broker/server/cluster_topology.ts";
import { readFreeBytes } from "../broker/server/disk_space.ts";
import { formatHostPort, type HostPort } from "../broker/server/server_config.ts";
import type { EmbeddedServer } from "../broker/server/supervisor.ts";
import type { Log } from "../core/runtime_interface.ts";
import { WILDCARD_HOSTS } from "./local_addresses.ts";
import { buildJoinInfo, formatJoinCommands, type JoinInfo, saveJoinInfo } from "./join_info.ts";
import { MemberBrokerProvider, type StandaloneHost } from "./member_broker.ts";
import { EmbeddedBroker, type EmbeddedBrokerOptions, parseServerAddress } from "./embedded_broker.ts";
import { resolveNatsAuth } from "./resolve_config.ts";

export interface BrokerProvider {
  /**
   * Connects to the broker. Rejects with BrokerUnreachableError if a retry may succeed, or another MarmotError if not.
   */
  readonly connect: (place: NodePlace, signal: AbortSignal) => Promise<Broker>;
  /** Stops the embedded broker if it is running. Closing a connection does not, because other nodes depend on it. */
  readonly close: () => Promise<void>;
  /** Resolves with an error of the embedded broker that ends the node. */
  readonly failed?: Promise<MarmotError>;
}

/** Returns the provider that the configuration selects. */
export function createBrokerProvider(effective: EffectiveConfig, log: Log): BrokerProvider {
  const announce = createAnnouncer(log);
  if (effective.config.natsUrl.length === 0) {
    const own = new EmbeddedBrokerProvider(effective, log, announce);
    return {
      connect: (place, signal) => own.connect(place, signal),
      close: () => own.close(),
      failed: own.embedded.failed,
    };
  }
  const connect = async (place: NodePlace, signal: AbortSignal, urls?: readonly string[]) => {
    const { config } = effective;
    const natsUrl = [...urls ?? config.natsUrl];
    const broker = await connectServer({ ...effective, config: { ...config, natsUrl } }, log, signal);
    announce(place, buildJoinInfo(effective));
    return broker;
  };
  if (!effective.config.natsUrl.some(isGatewayUrl)) {
    return { connect: (place, signal) => connect(place, signal), close: () => Promise.resolve() };
  }
  // A member runs the only broker if the cluster shrinks to it.
  const ownBroker = { natsUrl: [], natsCredentials: undefined, natsCa: undefined, broker: "auto" as const };
  const own = new EmbeddedBrokerProvider(
    { ...effective, config: { ...effective.config, ...ownBroker } },
    log,
    announce,
  );
  const member = new MemberBrokerProvider(
    effective,
    log,
    connect,
    (other, signal) => connectServer(other, log, signal),
    own,
  );
  return {
    connect: (place, signal) => member.connect(place, signal),
    close: () => member.close(),
    failed: own.embedded.failed,
  };
}

function isGatewayUrl(url: string): boolean {
  return url.startsWith("marmot://");
}

type Announce = (place: NodePlace, info: JoinInfo) => void;

/** Returns a function that saves the information for `marmot join-command` and, on its first call, logs how to join. */
function createAnnouncer(log: Log): Announce {
  let hasAnnounced = false;
  return ({ dbPath, folder }, info) => {
    try {
      saveJoinInfo(folder, info);
    } catch (error) {
      // A full disk must not prevent the node from connecting.
      log.warn("cannot save the join information for `marmot join-command`", {
        error: String(error),
      });
    }
    // Members log no join commands, because further nodes join by invitation from a node that runs a broker.
    if (!hasAnnounced && (info.isOwn || !info.flags.some(isGatewayUrl))) {
      const commands = info.isOwn ? `marmot invite ${quoteShellWord(dbPath)}` : formatJoinCommands(dbPath, info);
      log.info(`to add another node, run:\n${commands}`);
    }
    hasAnnounced = true;
  };
}

/** Connects to the NATS servers listed in `nats_url`. */
export async function connectServer(effective: EffectiveConfig, log: Log, signal: AbortSignal): Promise<NatsBroker> {
  const { config } = effective;
  const auth = resolveNatsAuth(effective);
  const options = { ...buildBrokerOptions(effective), urls: config.natsUrl, auth, tls: buildClientTls(config) };
  try {
    return await connectUnlessAborted(options, log, signal);
  } catch (error) {
    if (config.natsCa !== undefined && isCertificateUntrusted(error)) {
      requireValidClock(readFileSync(config.natsCa, "utf8"), "connect to NATS");
    }
    throw error;
  }
}

/** Starts the embedded broker on demand and connects to it. */
class EmbeddedBrokerProvider implements StandaloneHost {
  readonly embedded: EmbeddedBroker;

  constructor(
    private readonly effective: EffectiveConfig,
    private readonly log: Log,
    private readonly announce: Announce,
  ) {
    const { config } = effective;
    // Leaf nodes address JetStream by its domain, and an automatically formed cluster has no domain.
    const canGrow = config.broker === "auto" && config.clusterAddr === undefined && config.leafUrl.length === 0 &&
      config.leafAddr === undefined && !(config.tlsCert !== undefined && config.listen !== undefined);
    const { flags } = buildJoinInfo(effective);
    const { replaceAfter: replaceAfterMs, advertiseAddr } = config;
    this.embedded = new EmbeddedBroker(
      { server: buildServerOptions(config), canGrow, replaceAfterMs, advertiseAddr, flags },
      log,
    );
  }

  async connect(place: NodePlace, signal: AbortSignal): Promise<Broker> {
    const { config } = this.effective;
    rejectTlsInAutoCluster(config, place);
    const { server, monitor } = await untilAborted(this.embedded.start(place), signal);
    const { credentialsFile } = server;
    const auth: NatsAuth = { kind: "credentials", file: credentialsFile };
    await monitor?.requireQuorum();
    const options = { ...buildBrokerOptions(this.effective), urls: [server.url], auth, tls: server.tls };
    const broker = await connectUnlessAborted(options, this.log, signal).catch(async (error) => {
      throw await monitor?.explainError(error) ?? (config.leafUrl.length > 0 ? error : explainOwnBrokerError(error));
    });
    await this.#follow(place, server, broker.registry);
    return {
      ...broker,
      description: `embedded ${broker.description}`,
      server: () => this.embedded.name,
      freeBytes: async () => config.leafUrl.length > 0 ? undefined : await readFreeBytes(place.folder),
      onTrouble: (listener) => this.embedded.trouble.subscribe(listener),
    };
  }

  async adopt(place: NodePlace, registry: Registry): Promise<HostPort> {
    const { server } = await this.embedded.start(place);
    await this.#follow(place, server, registry);
    return parseServerAddress(server);
  }

  /** Starts the work that needs the registry, and records how commands reach the broker. */
  async #follow(place: NodePlace, server: EmbeddedServer, registry: Registry): Promise<void> {
    const { credentialsFile, tls } = server;
    const url = buildAdvertisedUrl(server, this.effective.config);
    this.announce(place, buildJoinInfo(this.effective, { url, credentialsFile, caFile: tls?.caFile }));
    this.embedded.startSeed(place, registry);
    await this.embedded.followRevocations(place, registry);
  }

  close(): Promise<void> {
    return this.embedded.close();
  }
}

/** Replaces the advice to check an address that the operator has never configured. */
function explainOwnBrokerError(error: unknown): unknown {
  if (!(error instanceof BrokerUnreachableError)) return error;
  const { state } = classifyConnectError(error.cause ?? error);
  const message = `Cannot use this node's broker yet: ${state}. Check the machine's CPU load and disk.`;
  return new BrokerUnreachableError(message, { cause: error });
}

function buildBrokerOptions({ config, origins }: EffectiveConfig): Omit<BrokerOptions, "urls"> {
  const { streamPrefix, subjectPrefix, shards, replicas, retentionAge, retentionBytes, updateStreams } = config;
  return {
    streamPrefix,
    subjectPrefix,
    shards,
    // Pass the replica count only if it was set explicitly, so that the default does not shrink a grown cluster's
    // streams.
    ...(origins.has("replicas") ? { replicas } : {}),
    retentionAgeMs: retentionAge,
    ...(origins.has("retentionBytes") ? { retentionBytes } : {}),
    updateStreams,
  };
}

function buildClientTls({ natsCa, natsCert, natsKey }: Config): BrokerOptions["tls"] {
  if (natsCa === undefined && natsCert === undefined) return undefined;
  return {
    ...(natsCa === undefined ? {} : { caFile: natsCa }),
    ...(natsCert === undefined ? {} : { certFile: natsCert }),
    ...(natsKey === undefined ? {} : { keyFile: natsKey }),
  };
}

function buildServerOptions(config: Config): EmbeddedBrokerOptions["server"] {
  const address = (text: string | undefined) => text === undefined ? undefined : parseHostPort(text);
  const clusterListen = address(config.clusterAddr);
  return {
    program: config.natsServer,
    listen: address(config.listen),
    cluster: clusterListen && { name: config.clusterName, listen: clusterListen, peers: config.clusterPeers },
    leaf: config.leafUrl.length === 0
      ? undefined
      : { urls: config.leafUrl, credentialsFile: config.natsCredentials, tls: buildClientTls(config) },
    leafListen: address(config.leafAddr),
    tls: buildServerTls(config),
  };
}

function buildServerTls({ tlsCert, tlsKey, tlsCa }: Config): EmbeddedBrokerOptions["server"]["tls"] {
  if (tlsCert === undefined || tlsKey === undefined || tlsCa === undefined) return undefined;
  return { certFile: tlsCert, keyFile: tlsKey, caFile: tlsCa };
}

/**
 * Rejects --tls-cert for an automatically formed cluster, whose brokers generate their own certificates and accept only
 * local clients.
 */
function rejectTlsInAutoCluster({ tlsCert }: Config, { folder }: NodePlace): void {
  const plan = tlsCert === undefined ? undefined : new ClusterPlanStore(folder).read();
  if (plan?.ready !== true || plan.members.length < 2) return;
  throw new MarmotError(
    "Cannot use --tls-cert: this node's broker belongs to a cluster formed by invitation, which already encrypts all " +
      "traffic between machines. Remove --tls-cert, --tls-key and --tls-ca.",
    EXIT.usage,
  );
}

/**
 * Returns the URL for other nodes. A wildcard address is replaced by the host name, or by a name that the certificate
 * covers.
 */
function buildAdvertisedUrl({ url, tls, certificate }: EmbeddedServer, { listen }: Config): string {
  const configured = listen === undefined ? undefined : parseHostPort(listen);
  if (configured === undefined) return url;
  const host = WILDCARD_HOSTS.includes(configured.host) ? hostname() : configured.host;
  if (tls !== undefined && certificate !== undefined) {
    return `tls://${
      formatHostPort({ host: certificate.isFor(host) ? host : certificate.name, port: configured.port })
    }`;
  }
  return WILDCARD_HOSTS.includes(configured.host) ? `nats://${host}:${configured.port}` : url;
}

function connectUnlessAborted(options: BrokerOptions, log: Log, signal: AbortSignal): Promise<NatsBroker> {
  signal.throwIfAborted();
  const connecting = connectBroker(options, log);
  return untilAborted(connecting, signal).catch((error) => {
    connecting.then((late) => late.close(), () => {/* The caller gets this error, or has stopped waiting. */});
    throw error;
  });
}
