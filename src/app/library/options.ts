/** Defines the options of the library's `startNode`. */
import type { NodeOptions } from "../../node/options.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";

/**
 * Broker and backup options, equivalent to the command-line flags with the same names. Unless `join` or `natsUrl` is
 * set, the node runs an embedded broker.
 */
export interface ClusterOptions {
  /**
   * Joins a cluster with an invitation from `marmot invite`. The value is the invitation or the path of a file that
   * contains it.
   */
  readonly join?: string;
  /**
   * The HOST or HOST:PORT of each node that forms the cluster, including this one. The nodes may start in any order, and
   * `startNode` waits until this one has joined the cluster or created it. Requires `peerSecretFile`.
   */
  readonly peers?: string | readonly string[];
  /** The path of a file with the secret that admits the nodes of `peers`. It needs at least 32 random characters. */
  readonly peerSecretFile?: string;
  /** The URLs of external NATS servers to use instead of the embedded broker. */
  readonly natsUrl?: string | readonly string[];
  /** The user name for the NATS server. */
  readonly natsUser?: string;
  /** The password for `natsUser`. */
  readonly natsPassword?: string;
  /** The path of a file that contains the password for `natsUser`. */
  readonly natsPasswordFile?: string;
  /** The authentication token for the NATS server, as an alternative to a user and password. */
  readonly natsToken?: string;
  /** The path of a file that contains the authentication token. */
  readonly natsTokenFile?: string;
  /** The path of a NATS .creds file, or of an nkey seed file such as the one that an embedded broker generates. */
  readonly natsCredentials?: string;
  /** The path of the CA certificate (PEM) that signed the NATS servers' certificates. */
  readonly natsCa?: string;
  /** The path of the client certificate (PEM). Requires `natsKey`. */
  readonly natsCert?: string;
  /** The path of the private key (PEM) for `natsCert`. */
  readonly natsKey?: string;
  /** The path of the nats-server executable for the embedded broker. */
  readonly natsServer?: string;
  /**
   * The HOST:PORT on which the embedded broker listens. Defaults to 127.0.0.1:4222, or a free port if that is in use.
   */
  readonly listen?: string;
  /** With "never", an invited node never runs one of the cluster's brokers, which suits a laptop or another device. */
  readonly broker?: "auto" | "never";
  /** How long a broker of an automatic cluster may be offline before another node replaces it. Defaults to "10m". */
  readonly replaceAfter?: string;
  /** Leave the cluster in `stop`, and be forgotten after `replaceAfter` offline. For a disk that ends with the process. */
  readonly ephemeral?: boolean;
  /** The HOST:PORT on which the TLS gateway accepts invited nodes and their brokers. Defaults to 0.0.0.0:4223. */
  readonly brokerAddr?: string;
  /** The HOST:PORT at which other nodes reach the gateway, such as a DNS name. Defaults to the machine's addresses. */
  readonly advertiseAddr?: string;
  /** The HOST:PORT on which the embedded broker accepts routes from the other brokers of a static cluster. */
  readonly clusterAddr?: string;
  /** The cluster addresses of the other brokers, such as "nats://node-b:6222". */
  readonly clusterPeers?: string | readonly string[];
  /** The name of the NATS cluster that the embedded brokers form. Defaults to "marmot". */
  readonly clusterName?: string;
  /** The HOST:PORT on which the embedded broker accepts leaf nodes. */
  readonly leafAddr?: string;
  /** Runs the embedded broker as a leaf node of the NATS server at this URL. */
  readonly leafUrl?: string | readonly string[];
  /** The path of the embedded broker's TLS certificate (PEM) for `listen`, `clusterAddr` and `leafAddr`. */
  readonly tlsCert?: string;
  /** The path of the private key (PEM) for `tlsCert`. */
  readonly tlsKey?: string;
  /** The path of the CA certificate (PEM) that signed the certificates of all brokers in the cluster. */
  readonly tlsCa?: string;
  /** The prefix of the stream names. It must match on all nodes. Defaults to "marmot-changes". */
  readonly streamPrefix?: string;
  /** The prefix of the subject names. It must match on all nodes. Defaults to "marmot.changes". */
  readonly subjectPrefix?: string;
  /** The number of NATS servers that store each stream. */
  readonly replicas?: number;
  /** How long streams keep changes. A node that is offline for longer needs a resync. Defaults to "7d". */
  readonly retentionAge?: string;
  /** The total size limit of the streams, such as "4GiB". A full stream drops its oldest changes. */
  readonly retentionBytes?: string;
  /** Updates existing streams to match these settings instead of only reporting differences. */
  readonly updateStreams?: boolean;
  /** The backup store: a directory, s3://BUCKET/PREFIX, webdavs://HOST/PATH or sftp://USER@HOST/PATH. */
  readonly store?: string;
  /** The S3 access key ID or WebDAV user name. */
  readonly storeKeyId?: string;
  /** The S3 secret access key or WebDAV password. */
  readonly storeSecret?: string;
  /** The path of a file that contains the store's secret. */
  readonly storeSecretFile?: string;
  /** The path of a file with a passphrase that encrypts backups. They cannot be restored without it. */
  readonly storePassphraseFile?: string;
  /** The interval between snapshots, such as "1h". */
  readonly snapshotEvery?: string;
  /** The number of snapshots to keep. */
  readonly snapshotKeep?: number;
  /** The age after which snapshots are deleted, such as "30d". The newest snapshot is always kept. */
  readonly snapshotMaxAge?: string;
}

/** The options of `startNode`. Only `dbPath` is required. Defaults match the command line, except for `create`. */
export interface StartOptions extends Omit<NodeOptions, "connect" | "runtime">, ClusterOptions {
  /** Restores a missing database from the store, or creates it. Defaults to true unless `connect` is set. */
  readonly create?: boolean;
  /** With `create`, creates an empty database even if the store has a backup. */
  readonly startOver?: boolean;
  /** Connects to a broker that the caller provides. It cannot be combined with ClusterOptions. */
  readonly connect?: NodeOptions["connect"];
  /** Replaces the system clock, random source and logger. If it is set, `log` is ignored. */
  readonly runtime?: Runtime;
  /** The HOST:PORT on which to serve health checks, metrics, the HTTP API and the dashboard, like `--http`. */
  readonly http?: string;
  /**
   * The path of a file with the token that HTTP clients must present. Required unless `http` is a loopback address,
   * where rows need the token in the data directory's file `http-token` instead.
   */
  readonly httpTokenFile?: string;
  /** The logger, such as `console`. By default, warnings and errors are written to stderr. */
  readonly log?: Log;
}
