/** The options of the embedded broker; a part of the schema in src/config/options.ts. */
import { choice, duration, hostPort, matching, option, string, urls } from "./option_types.ts";

const DEFAULT_CLUSTER_NAME = "marmot";
const EMBEDDED = "The embedded broker, which runs when no nats_url is given";

export const embeddedBroker = {
  natsServer: option(string("PATH"), {
    group: EMBEDDED,
    help: "the nats-server program to run",
    unset: "the one in PATH or in this user's cache, if its version fits",
    example: "/usr/local/bin/nats-server",
    path: true,
  }),
  listen: option(hostPort(), {
    group: EMBEDDED,
    help: "where other nodes connect",
    unset: "127.0.0.1:4222, or a free port when that one is busy; the same again at each start",
    example: "0.0.0.0:4222",
  }),
  clusterName: option(
    matching("NAME", /^[\w-]{1,64}$/, "1 to 64 letters, digits, dashes or underscores", DEFAULT_CLUSTER_NAME),
    { group: EMBEDDED, help: "name of the cluster that the embedded brokers form" },
  ),
  clusterAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "where the embedded brokers of other nodes connect to form a cluster",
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
    help:
      "auto: three nodes that joined by invitations become a cluster, which does without any one of them; never: not with " +
      "this node, such as a laptop",
  }),
  replaceAfter: option(duration("1s", "3650d", "10m"), {
    group: EMBEDDED,
    shared: true,
    help: "of three brokers that found each other, one may be away this long before another node's takes its place",
  }),
  brokerAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "where nodes and brokers of other machines come in once there are invitations, encrypted",
    unset: "0.0.0.0:4223",
    example: "10.0.0.1:4223",
  }),
  leafAddr: option(hostPort(), {
    group: EMBEDDED,
    help: "where the embedded brokers of other nodes connect as leaf nodes, which store nothing themselves",
    example: "0.0.0.0:7422",
  }),
  tlsCert: option(string("FILE"), {
    group: EMBEDDED,
    help: "encrypt what listen, cluster_addr and leaf_addr open, with this certificate (PEM); renewed in place",
    example: "node.pem",
    path: true,
  }),
  tlsKey: option(string("FILE"), {
    group: EMBEDDED,
    help: "key of that certificate (PEM)",
    example: "node-key.pem",
    path: true,
  }),
  tlsCa: option(string("FILE"), {
    group: EMBEDDED,
    help: "certificate of the authority that signed it, and those of the other brokers in the cluster (PEM)",
    example: "ca.pem",
    path: true,
  }),
  leafUrl: option(urls("nats", "nats-leaf", "tls", "ws", "wss"), {
    group: EMBEDDED,
    help: "be a leaf node of the NATS server at this address (also wss://), with nats_credentials, and use its streams",
    example: ["nats-leaf://hub.example:7422"],
    url: true,
    commas: true,
  }),
};
