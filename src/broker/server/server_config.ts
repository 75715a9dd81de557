/** Generates the nats-server configuration file of the embedded broker. */
import { resolve } from "node:path";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { BrokerFiles } from "./files.ts";
import { stripUserInfo } from "../../core/redaction.ts";
import type { NatsTls } from "../../nats/options.ts";
import type { BrokerCertificate, CertificateFiles } from "./certificate.ts";
import type { HostPort } from "../../config/value_parsers.ts";

const MAX_LOG_BYTES = 1024 * 1024;
/** The current log file and its predecessor. */
const MAX_LOG_FILES = 2;
/** Larger than any disk. Otherwise JetStream rejects streams whose size limit exceeds the currently free space. */
const MAX_STORE_SIZE = "4PB";
/**
 * How far a stream's leader sends ahead to replicas that catch up. They queue it in memory, and the leader does not
 * know how much they have, so every broker lowers the default of 64 MB.
 */
const MAX_CATCH_UP_SIZE = "8MB";
/**
 * nats-server limits the total time of a write, which may be JetStream's whole 32 MiB flow control window. That takes
 * 70 minutes at 64 kbit/s. Pings detect dead clients.
 */
const WRITE_DEADLINE = "2h";
/** nats-server's default, which is kept for routes between brokers. */
const ROUTE_WRITE_DEADLINE = "10s";
/**
 * A route is closed after this many unanswered pings. When a machine changes its IP address, its old routes stay open
 * and block their replacements, by default for 90 seconds.
 */
const ROUTE_PING = { interval: "5s", max: 3 };
/** An overloaded machine may take seconds to sign its login. The defaults are 2 seconds, and 1 second for routes. */
const LOGIN_TIMEOUT_S = 10;
/** nats-server's default. */
const MAX_PAYLOAD_BYTES = 1024 * 1024;
const CLUSTER_USER = "marmot";
const LEAF_DOMAIN = "marmot";

export type { HostPort };

export interface ClusterOptions {
  readonly name: string;
  readonly listen: HostPort;
  /** The cluster addresses of the other brokers. Empty for the first broker, which waits for others to connect. */
  readonly peers: readonly string[];
  /** Display names by peer address, for addresses that would mean nothing to a user, such as local proxies. */
  readonly names?: ReadonlyMap<string, string>;
}

export interface LeafOptions {
  /** The addresses of the hub's leaf node listener, such as `nats-leaf://host:7422`, `tls://…` or `wss://…`. */
  readonly urls: readonly string[];
  /** The TLS options for `tls://` and `wss://` addresses. */
  readonly tls?: NatsTls | undefined;
  /** The credentials for the hub: a .creds file or a file that contains an nkey user seed. */
  readonly credentialsFile?: string | undefined;
}

/** A leaf node's credentials. nats-server reads a .creds file itself, but needs an nkey seed in its configuration. */
export type LeafLogin = { readonly kind: "creds"; readonly file: string } | {
  readonly kind: "nkey";
  readonly seed: string;
};

/** The hub of a leaf node. It stores the streams, because the leaf has no JetStream. */
export interface Hub {
  readonly urls: readonly string[];
  readonly login?: LeafLogin | undefined;
  /** The hub's JetStream domain, to which all JetStream requests are forwarded. */
  readonly domain: string;
  /** The hub's maximum message size in bytes. The hub disconnects a leaf node that exceeds it. */
  readonly maxPayload?: number | undefined;
  readonly tls?: NatsTls | undefined;
}

export interface ServerConfiguration {
  readonly serverName: string;
  readonly listen: HostPort;
  /** The public nkeys of the accepted clients. */
  readonly users: readonly string[];
  /** The public nkey of the system account's user, which can query the cluster and move leaders. */
  readonly overseer?: string | undefined;
  readonly cluster?: (ClusterOptions & { readonly secret: string }) | undefined;
  readonly hub?: Hub | undefined;
  /** The address on which to accept leaf nodes. */
  readonly leafListen?: HostPort | undefined;
  /** The certificate presented to leaf nodes and other brokers. Other brokers must present one too. */
  readonly certificate?: BrokerCertificate | undefined;
  /** Whether client connections also use TLS with this certificate. */
  readonly encryptsClients?: boolean;
}

/** Quotes a string for nats-server's configuration format, which has `\xHH` but not JSON's `\uHHHH`, `\b` and `\f`. */
function quote(text: string): string {
  const escape = (character: string) =>
    character < " " ? `\\x${character.charCodeAt(0).toString(16).padStart(2, "0")}` : character;
  return `"${text.replace(/["\\]/g, "\\$&").replace(/\p{Cc}/gu, escape)}"`;
}

export function renderConfiguration(files: BrokerFiles, config: ServerConfiguration): string {
  const lines = [
    "# Written by Marmot at each start: changes are lost.",
    `server_name: ${quote(config.serverName)}`,
    `listen: ${quote(formatHostPort(config.listen))}`,
    `pid_file: ${quote(files.pid)}`,
    `ports_file_dir: ${quote(files.folder)}`,
    `log_file: ${quote(files.log)}`,
    `log_size_limit: ${MAX_LOG_BYTES}`,
    `log_max_num: ${MAX_LOG_FILES}`,
    `write_deadline: ${quote(WRITE_DEADLINE)}`,
    "authorization {",
    `  timeout: ${LOGIN_TIMEOUT_S}`,
    `  users: [ ${config.users.map((key) => `{ nkey: ${quote(key)} }`).join(", ")} ]`,
    "}",
  ];
  if (config.certificate !== undefined && config.encryptsClients) {
    lines.push(...renderListenerTls(config.certificate, ""));
  }
  if (config.overseer !== undefined) {
    lines.push("accounts {", `  $SYS { users: [ { nkey: ${quote(config.overseer)} } ] }`, "}");
  }
  if (config.hub === undefined) {
    // By default JetStream syncs every two minutes, so a power failure could lose acknowledged messages.
    lines.push("jetstream {", `  store_dir: ${quote(files.folder)}`, "  sync_interval: always");
    lines.push(`  max_file_store: ${MAX_STORE_SIZE}`, `  max_outstanding_catchup: ${MAX_CATCH_UP_SIZE}`);
    // Leaf nodes can only address JetStream through a domain.
    if (config.leafListen !== undefined) lines.push(`  domain: ${LEAF_DOMAIN}`);
    lines.push("}");
  }
  if (config.cluster !== undefined) {
    // A tag is the only way to place a stream on a particular broker.
    lines.push(
      `server_tags: [ ${quote(config.serverName)} ]`,
      ...renderClusterBlock(config.cluster, config.certificate),
    );
  }
  if (config.hub !== undefined || config.leafListen !== undefined) lines.push(...renderLeafBlock(config));
  return `${lines.join("\n")}\n`;
}

function renderClusterBlock(
  cluster: ClusterOptions & { secret: string },
  certificate: ServerConfiguration["certificate"],
): string[] {
  // A JetStream cluster requires at least one route, so the first broker gets a harmless route to itself.
  const { host, port } = toConnectableAddress(cluster.listen);
  const self = `nats-route://${formatHostPort({ host: certificate?.name ?? host, port })}`;
  const peers = cluster.peers.length > 0 ? cluster.peers : [self];
  const routes = peers.map((peer) => quote(buildRouteUrl(peer, cluster.secret, certificate !== undefined)));
  return [
    "cluster {",
    `  name: ${quote(cluster.name)}`,
    `  listen: ${quote(formatHostPort(cluster.listen))}`,
    `  write_deadline: ${quote(ROUTE_WRITE_DEADLINE)}`,
    `  ping_interval: ${quote(ROUTE_PING.interval)}`,
    `  ping_max: ${ROUTE_PING.max}`,
    "  authorization {",
    `    timeout: ${LOGIN_TIMEOUT_S}`,
    `    user: ${quote(CLUSTER_USER)}`,
    `    password: ${quote(cluster.secret)}`,
    "  }",
    `  routes: [ ${routes.join(", ")} ]`,
    ...(certificate === undefined ? [] : renderListenerTls(certificate, "  ")),
    // Each broker has its own user, so clients must not be redirected to another broker.
    "  no_advertise: true",
    "}",
  ];
}

function buildRouteUrl(peer: string, secret: string, isEncrypted: boolean): string {
  const displayUrl = stripUserInfo(peer);
  if (/^tls:/i.test(peer) && !isEncrypted) {
    throw new MarmotError(
      `Cannot use the cluster address ${displayUrl}: this broker has no TLS certificate. Set --tls-cert, --tls-key and ` +
        "--tls-ca on all nodes of the cluster.",
      EXIT.usage,
    );
  }
  const address = displayUrl.replace(/^[a-z-]+:\/\//i, "").replace(/\/+$/, "");
  if (displayUrl !== peer) return `nats-route://${peer.replace(/^[a-z-]+:\/\//i, "").replace(/\/+$/, "")}`;
  return `nats-route://${CLUSTER_USER}:${secret}@${address}`;
}

function renderLeafBlock({ hub, leafListen, certificate }: ServerConfiguration): string[] {
  const lines = ["leafnodes {"];
  if (leafListen !== undefined) lines.push(`  listen: ${quote(formatHostPort(leafListen))}`);
  if (leafListen !== undefined && certificate !== undefined) lines.push(...renderListenerTls(certificate, "  "));
  if (hub !== undefined) {
    lines.push("  remotes: [", "    {", `      urls: [ ${hub.urls.map((url) => quote(url)).join(", ")} ]`);
    if (hub.login?.kind === "creds") lines.push(`      credentials: ${quote(hub.login.file)}`);
    if (hub.login?.kind === "nkey") lines.push(`      nkey: ${quote(hub.login.seed)}`);
    if (hub.tls !== undefined) lines.push(...renderTlsBlock(hub.tls, "      "));
    lines.push("    }", "  ]");
  }
  lines.push("}");
  // Map local JetStream requests to the hub's domain. Key-value writes have no API prefix and need their own mapping.
  const api = hub === undefined ? "" : `$JS.${hub.domain}.API`;
  const mappings = [["$JS.API.>", `${api}.>`], ["$KV.>", `${api}.$KV.>`]].map((pair) =>
    pair.map((name) => quote(name))
  );
  if (hub !== undefined) lines.push("mappings {", ...mappings.map((pair) => `  ${pair.join(": ")}`), "}");
  if (hub?.maxPayload !== undefined) lines.push(`max_payload: ${Math.min(hub.maxPayload, MAX_PAYLOAD_BYTES)}`);
  return lines;
}

/** Returns a listener's tls block. nats-server requires a client certificate only on routes between brokers. */
function renderListenerTls(files: CertificateFiles, indent: string): string[] {
  return renderTlsBlock(files, indent, [`${indent}  timeout: ${LOGIN_TIMEOUT_S}`]);
}

function renderTlsBlock(
  { caFile, certFile, keyFile }: NatsTls,
  indent: string,
  extraLines: readonly string[] = [],
): string[] {
  const files = Object.entries({ ca_file: caFile, cert_file: certFile, key_file: keyFile });
  const fileLines = files.flatMap(([name, file]) =>
    file === undefined ? [] : [`${indent}  ${name}: ${quote(resolve(file))}`]
  );
  return [`${indent}tls {`, ...fileLines, ...extraLines, `${indent}}`];
}

export function formatHostPort({ host, port }: HostPort): string {
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}

/** Replaces a wildcard listen address with the loopback address, so that a local client can connect to it. */
export function toConnectableAddress({ host, port }: HostPort): HostPort {
  if (host === "0.0.0.0" || host === "") return { host: "127.0.0.1", port };
  return host === "::" ? { host: "::1", port } : { host, port };
}
