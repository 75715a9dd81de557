/** Defines the embedded broker's options, which are part of the option table in options.ts. */
import { boolean, checkedStrings, choice, duration, hostPort, matching, option, string, urls } from "./option_types.ts";
import { parseHostPort } from "./value_parsers.ts";

const DEFAULT_CLUSTER_NAME = "marmot";
export const EMBEDDED = "Embedded broker (used unless nats_url is set)";

const isHost = (text: string) => (parseHostPort(text) ?? parseHostPort(`${text}:1`)) !== undefined;

export const embeddedBrokerOptions = {
  peers: option(checkedStrings("HOST", isHost, "a host with an optional port, such as node-a or 10.0.0.1:4223"), {
    group: EMBEDDED,
    help: "gateways of the nodes that form the cluster, the same on every node; a new node joins their cluster, or " +
      "creates it once all have answered that they have none",
    example: ["node-a", "node-b", "node-c"],
    commas: true,
  }),
  peerSecretFile: option(string("FILE"), {
    group: EMBEDDED,
    help: "file that contains the secret for peers, of at least 32 random characters; it admits full members",
    example: "peer.secret",
    path: true,
  }),
  natsServer: option(string("PATH"), {
    group: EMBEDDED,
    help: "path of the nats-server executable",
    unset: "the bundled server, or a compatible one from PATH or the user's cache",
    example: "/usr/local/bin/nats-server",
    path: true,
  }),
  listen: option(hostPort(), {
    group: EMBEDDED,
    help: "address on which the broker accepts connections from other nodes",
    unset: "127.0.0.1:4222, or a free port if that is in use; the port is kept across restarts",
    example: "0.0.0.0:4222",
  }),
  clusterName: option(
    matching("NAME", /^[\w-]{1,64}$/, "1 to 64 letters, digits, dashes or underscores", DEFAULT_CLUSTER_NAME),
    { group: EMBEDDED, help: "name of the NATS cluster that the embedded brokers form" },
  ),
  clusterAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "address on which the broker accepts cluster routes from other embedded brokers",
    example: "0.0.0.0:6222",
  }),
  clusterPeers: option(urls("nats", "nats-route", "tls"), {
    group: EMBEDDED,
    help: "cluster addresses of the other embedded brokers",
    example: ["nats://node-b:6222", "nats://node-c:6222"],
    url: true,
    commas: true,
  }),
  broker: option(choice("WHEN", "auto", ["auto", "never"]), {
    group: EMBEDDED,
    help: "with auto, three nodes that joined by invitation form a broker cluster that survives the loss of one; " +
      "use never to keep a node, such as a laptop, from running one of those brokers",
  }),
  replaceAfter: option(duration("1s", "3650d", "10m"), {
    group: EMBEDDED,
    shared: true,
    help: "how long a broker of an automatic cluster may be offline before another node replaces it, " +
      "and an ephemeral node before it is forgotten",
  }),
  ephemeral: option(boolean(), {
    group: EMBEDDED,
    help: "leave the cluster at a stop, for a machine whose disk ends with its process; also works with nats_url",
  }),
  brokerAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "address of the TLS gateway for invited nodes and their brokers; opened by peers or the first invitation",
    unset: "0.0.0.0:4223",
    example: "10.0.0.1:4223",
  }),
  advertiseAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "address at which other nodes reach this node's gateway, such as a DNS name or a forwarded port",
    unset: "broker_addr, or this machine's IP addresses and host name",
    example: "node-a.example:4223",
  }),
  leafAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "address on which the broker accepts leaf nodes, which store no streams themselves",
    example: "0.0.0.0:7422",
  }),
  tlsCert: option(string("FILE"), {
    group: EMBEDDED,
    help: "TLS certificate (PEM) for listen, cluster_addr and leaf_addr; may be renewed in place",
    example: "node.pem",
    path: true,
  }),
  tlsKey: option(string("FILE"), {
    group: EMBEDDED,
    help: "private key for tls_cert (PEM)",
    example: "node-key.pem",
    path: true,
  }),
  tlsCa: option(string("FILE"), {
    group: EMBEDDED,
    help: "certificate of the CA that signed the certificates of all brokers in the cluster (PEM)",
    example: "ca.pem",
    path: true,
  }),
  leafUrl: option(urls("nats", "nats-leaf", "tls", "ws", "wss"), {
    group: EMBEDDED,
    help: "run as a leaf node of this NATS server and use its streams; supports wss:// and nats_credentials",
    example: ["nats-leaf://hub.example:7422"],
    url: true,
    commas: true,
  }),
};
