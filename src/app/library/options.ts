/** What a program may say of the node that it starts. */
import type { NodeOptions } from "../../node/options.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";

/** Where the cluster is, as on the command line. With none of it the node runs a broker of its own. */
export interface ClusterOptions {
  /** join a cluster: the line that `marmot invite` prints, or a file that holds it */
  readonly join?: string;
  /** NATS servers of your own */
  readonly natsUrl?: string | readonly string[];
  readonly natsUser?: string;
  readonly natsPassword?: string;
  readonly natsPasswordFile?: string;
  readonly natsToken?: string;
  readonly natsTokenFile?: string;
  /** file: NATS .creds, or the nkey seed that the embedded broker of another node made */
  readonly natsCredentials?: string;
  /** PEM files */
  readonly natsCa?: string;
  readonly natsCert?: string;
  readonly natsKey?: string;
  /** the nats-server program for the embedded broker */
  readonly natsServer?: string;
  /** HOST:PORT of the embedded broker; 127.0.0.1:4222 when left out, or a free port */
  readonly listen?: string;
  /** of embedded brokers that form a cluster: HOST:PORT, and the addresses of the others */
  readonly clusterAddr?: string;
  readonly clusterPeers?: string | readonly string[];
  readonly clusterName?: string;
  /** of embedded brokers as leaf nodes: HOST:PORT where they connect, or the address of their hub */
  readonly leafAddr?: string;
  readonly leafUrl?: string | readonly string[];
  /** PEM files of the embedded broker, for what `listen`, `clusterAddr` and `leafAddr` open */
  readonly tlsCert?: string;
  readonly tlsKey?: string;
  readonly tlsCa?: string;
  readonly streamPrefix?: string;
  readonly subjectPrefix?: string;
  readonly replicas?: number;
  /** such as "7d" */
  readonly retentionAge?: string;
  /** such as "4GiB" */
  readonly retentionBytes?: string;
  readonly updateStreams?: boolean;
  /** where the cluster keeps snapshots: a folder, s3://BUCKET/PREFIX, webdavs://HOST/PATH or sftp://USER@HOST/PATH */
  readonly store?: string;
  readonly storeKeyId?: string;
  readonly storeSecret?: string;
  readonly storeSecretFile?: string;
  readonly storePassphraseFile?: string;
  /** such as "1h" */
  readonly snapshotEvery?: string;
  readonly snapshotKeep?: number;
  readonly snapshotMaxAge?: string;
}

/** `dbPath` is enough. What is left out is as on the command line, but for `create`. */
export interface StartOptions extends Omit<NodeOptions, "connect" | "runtime">, ClusterOptions {
  /** restore a missing database from the store, or create it; true when left out, unless `connect` is given */
  readonly create?: boolean;
  /** with `create`: create an empty database even if the store has a backup */
  readonly startOver?: boolean;
  /** a broker of your own making, in the place of ClusterOptions */
  readonly connect?: NodeOptions["connect"];
  readonly runtime?: Runtime;
  /** HOST:PORT that answers health checks, metrics and applications, and shows a page, as `--http` of the command */
  readonly http?: string;
  /** file with the token that `http` demands; needed on addresses that other machines reach */
  readonly httpTokenFile?: string;
  /** such as console; warnings and errors go to stderr when left out */
  readonly log?: Log;
}
