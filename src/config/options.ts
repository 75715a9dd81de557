/**
 * Defines every option. Flags, MARMOT_* variables, TOML keys, --help, `marmot config`, the library's options, a node's
 * settings and the reference documentation are all derived from this table.
 * After changing it, run `deno task docs`.
 */
import * as v from "valibot";
import { EMBEDDED, embeddedBrokerOptions } from "./broker_options.ts";
import {
  boolean,
  choice,
  duration,
  evenNumber,
  hostPort,
  matching,
  option,
  optionalChoice,
  optionalDuration,
  type OptionMetadata,
  type OptionSyntax,
  size,
  string,
  strings,
  urls,
  wholeNumber,
} from "./option_types.ts";
import { proxyOptions } from "./proxy_options.ts";
import { siteOptions } from "./site_options.ts";
import { formatDuration, formatSize } from "./value_parsers.ts";
import {
  DEFAULT_CONFLICT_BYTES,
  DEFAULT_CONFLICT_LIMIT,
  DEFAULT_MAX_APPLY_DELAY_MS,
  DEFAULT_REPLICAS,
  DEFAULT_RETENTION_AGE_MS,
  DEFAULT_RETENTION_BYTES,
  DEFAULT_SHARDS,
  DEFAULT_STREAM_PREFIX,
  DEFAULT_SUBJECT_PREFIX,
  MAX_CONFLICT_LIMIT,
  MAX_ID_BLOCK,
} from "../core/defaults.ts";

/** Lower values would have no effect, because a message is always applied in one transaction. */
const MIN_MAX_LOCK = "100ms";
const MAX_MAX_LOCK = "1h";
const MIN_CONFLICT_BYTES = "1MiB";
const MAX_CONFLICT_BYTES = "4GiB";
const MAX_APPLY_DELAY = "1m";
const MAX_SHARDS = 256;
const MIN_ID_BLOCK = 8;
/** JetStream's limit. */
const MAX_REPLICAS = 5;
/** With a shorter retention, a restart could leave a node behind the retention window. */
const MIN_RETENTION_AGE = "1m";
const MAX_RETENTION_AGE = "3650d";
const MIN_RETENTION_BYTES = "1MiB";
const MAX_RETENTION_BYTES = "8000TiB";

const MIN_VERIFY_EVERY = "1m";
const MAX_VERIFY_EVERY = "365d";
const MIN_SNAPSHOT_EVERY = "1m";
const MAX_SNAPSHOT_EVERY = "365d";
const MAX_SNAPSHOTS = 100_000;
const DEFAULT_SNAPSHOTS = 48;

export const VARIABLE_PREFIX = "MARMOT_";

const DATABASE = "Database";
const TABLES = "Tables";
const STREAMS = "Streams (must match on all nodes)";
const EXTERNAL = "External NATS server";
const SNAPSHOTS = "Backup";
const OUTPUT = "Monitoring, logging and configuration";
/** The library accepts the options of these groups, unless its caller provides the broker. */
export const CLUSTER_GROUPS: readonly string[] = [STREAMS, EXTERNAL, EMBEDDED, SNAPSHOTS];

const FIXED = "start a new cluster from a backup";
const UPDATE_STREAMS = "start a node with the new value and --update-streams";

export const configSchema = v.object({
  dbPath: option(string("FILE"), {
    group: DATABASE,
    node: true,
    help: "the SQLite database to replicate",
    example: "app.db",
    path: true,
  }),
  create: option(boolean(), {
    group: DATABASE,
    node: true,
    help: "if the database file is missing, restore it from the store or create an empty one instead of failing",
  }),
  startOver: option(boolean(), {
    group: DATABASE,
    node: true,
    help: "start without restoring a backup, or without a lost data directory; files and backups are kept",
  }),
  wal: option(boolean(), {
    group: DATABASE,
    node: true,
    help: "switch the database to WAL mode, in which readers and writers do not block each other",
  }),
  maxLock: option(optionalDuration(MIN_MAX_LOCK, MAX_MAX_LOCK), {
    group: DATABASE,
    node: true,
    help:
      "split a replicated transaction that would hold the write lock longer than this; readers can see it partly applied",
    unset: "no limit; transactions are never split",
    example: "1s",
  }),
  maxApplyDelay: option(optionalDuration("0ms", MAX_APPLY_DELAY), {
    group: DATABASE,
    node: true,
    help: "how long replicated changes may wait for open transactions; use 0ms if all writes use BEGIN IMMEDIATE",
    unset: `${formatDuration(DEFAULT_MAX_APPLY_DELAY_MS)}, but only briefly while transactions overlap`,
    example: "5s",
  }),
  heal: option(boolean(true), {
    group: DATABASE,
    node: true,
    help: "resync from another node after falling behind the retention window; with --no-heal, stop with an error",
  }),
  conflictLimit: option(wholeNumber(1, MAX_CONFLICT_LIMIT, DEFAULT_CONFLICT_LIMIT), {
    group: DATABASE,
    node: true,
    help: "maximum number of entries in the conflict log; further unresolved ones move to a file in the data directory",
  }),
  conflictBytes: option(size(MIN_CONFLICT_BYTES, MAX_CONFLICT_BYTES, formatSize(DEFAULT_CONFLICT_BYTES)), {
    group: DATABASE,
    node: true,
    help: "maximum total size of the rows in the conflict log",
  }),
  verifyEvery: option(duration(MIN_VERIFY_EVERY, MAX_VERIFY_EVERY, "1d"), {
    group: DATABASE,
    node: true,
    help: "interval at which one node compares all tables across the cluster; skipped if nothing was written",
  }),
  readOnly: option(boolean(), {
    group: DATABASE,
    node: true,
    help: "make local writes to replicated tables fail, until Marmot is started without this option",
  }),
  backfill: option(boolean(), {
    group: DATABASE,
    node: true,
    help: "publish the database's existing rows; use only for the first start of the first node",
  }),
  join: option(string("INVITATION"), {
    group: DATABASE,
    help: "join a cluster with the output of `marmot invite`, a file that contains it, or - for standard input",
    example: "invitation",
    secret: true,
    noFile: true,
  }),
  schema: option(optionalChoice("WHERE", ["replicated", "local"]), {
    group: TABLES,
    cluster: "run `marmot schema`",
    node: true,
    help: "whether schema changes are sent to all nodes (replicated) or each node runs its own migrations (local)",
    unset: "the first node's setting, or replicated for a new cluster",
    example: "local",
  }),
  merge: option(optionalChoice("MODE", ["column", "row"]), {
    group: TABLES,
    cluster: "run `marmot merge --by`",
    node: true,
    help: "whether an update replicates only the columns that it changes (column) or replaces the whole row (row)",
    unset: "the first node's setting, or column for a new cluster",
    example: "row",
  }),
  ids: option(optionalChoice("MODE", ["automatic", "manual"]), {
    group: TABLES,
    cluster: "run `marmot ids --manual` or `marmot doctor --fix`",
    node: true,
    help:
      "whether Marmot adds AUTOINCREMENT to tables whose IDs could collide (automatic) or leaves that to you (manual)",
    unset: "the first node's setting, or automatic for a new cluster",
    example: "manual",
  }),
  rowidTables: option(boolean(), {
    group: TABLES,
    node: true,
    shared: true,
    help: "identify rows of tables without a primary key by rowid; inserts on different nodes can overwrite each other",
  }),
  virtualTables: option(boolean(), {
    group: TABLES,
    cluster: "start any node with it; it cannot be turned off",
    node: true,
    help: "replicate FTS3, FTS4, FTS5 and R-tree tables that have their own content; permanent for the whole cluster",
  }),
  include: option(strings("PATTERN"), {
    group: TABLES,
    node: true,
    shared: true,
    help: "replicate only tables that match one of these patterns (* matches any text, ? one character)",
    example: ["users", "order_*"],
  }),
  exclude: option(strings("PATTERN"), {
    group: TABLES,
    node: true,
    shared: true,
    help: "do not replicate tables that match one of these patterns",
    example: ["cache_*"],
  }),
  fixedColumns: option(strings("PATTERN"), {
    group: TABLES,
    node: true,
    shared: true,
    help: "use faster triggers for these tables; speeds up bulk writes, but SQLite then rejects DROP COLUMN",
    example: ["measurements"],
  }),
  files: option(strings("DIRECTORY"), {
    group: TABLES,
    path: true,
    help: "also replicate the files in this directory, such as uploads; it needs the same name on every node",
    example: ["uploads"],
  }),
  shards: option(wholeNumber(1, MAX_SHARDS, DEFAULT_SHARDS), {
    group: STREAMS,
    cluster: FIXED,
    node: true,
    shared: true,
    help: "number of streams that rows are distributed over; with 1, transactions are atomic on all nodes",
  }),
  idBlock: option(evenNumber(MIN_ID_BLOCK, MAX_ID_BLOCK), {
    group: STREAMS,
    cluster: "run `marmot ids --block`; it can only grow",
    node: true,
    shared: true,
    help:
      "number of AUTOINCREMENT IDs that a node reserves at a time; at least twice the rows that one statement inserts",
    unset: "the first node's setting, or 64",
    example: 16,
  }),
  replicas: option(wholeNumber(1, MAX_REPLICAS, DEFAULT_REPLICAS), {
    group: STREAMS,
    cluster: UPDATE_STREAMS,
    shared: true,
    help: "number of NATS servers that store each stream",
  }),
  streamPrefix: option(
    matching("NAME", /^[\w-]{1,32}$/, "1 to 32 letters, digits, dashes or underscores", DEFAULT_STREAM_PREFIX),
    { group: STREAMS, cluster: FIXED, shared: true, help: "prefix of the stream names: NAME-1, NAME-2 and so on" },
  ),
  subjectPrefix: option(
    matching(
      "NAME",
      /^[\w-]+(\.[\w-]+)*$/,
      "dot-separated words of letters, digits, dashes and underscores",
      DEFAULT_SUBJECT_PREFIX,
    ),
    { group: STREAMS, cluster: FIXED, shared: true, help: "prefix of the subject names: NAME-1, NAME-2 and so on" },
  ),
  retentionAge: option(duration(MIN_RETENTION_AGE, MAX_RETENTION_AGE, formatDuration(DEFAULT_RETENTION_AGE_MS)), {
    group: STREAMS,
    cluster: UPDATE_STREAMS,
    shared: true,
    help: "how long streams keep changes; a node that is offline for longer needs a resync",
  }),
  retentionBytes: option(size(MIN_RETENTION_BYTES, MAX_RETENTION_BYTES, formatSize(DEFAULT_RETENTION_BYTES)), {
    group: STREAMS,
    cluster: UPDATE_STREAMS,
    shared: true,
    help:
      "total size limit, divided equally among the streams (at least 1MiB each); a full stream drops its oldest changes",
  }),
  updateStreams: option(boolean(), {
    group: STREAMS,
    help: "update existing streams to match these settings instead of only reporting differences",
  }),
  natsUrl: option(urls("nats", "tls", "marmot"), {
    group: EXTERNAL,
    shared: true,
    help: "URL of a NATS server; list several for a cluster",
    example: ["nats://nats.example:4222"],
    url: true,
    commas: true,
  }),
  natsUser: option(string("USER"), { group: EXTERNAL, shared: true, help: "user name", example: "marmot" }),
  natsPassword: option(string("PASSWORD"), {
    group: EXTERNAL,
    help: "password for nats_user",
    example: "a secret",
    secret: true,
    noFlag: true,
  }),
  natsPasswordFile: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "file that contains the password for nats_user",
    example: "nats.password",
    path: true,
  }),
  natsToken: option(string("TOKEN"), {
    group: EXTERNAL,
    help: "authentication token, as an alternative to a user and password",
    example: "a secret",
    secret: true,
    noFlag: true,
  }),
  natsTokenFile: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "file that contains the authentication token",
    example: "nats.token",
    path: true,
  }),
  natsCredentials: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "NATS .creds file, or an nkey seed file such as the one that an embedded broker generates",
    example: "marmot.creds",
    path: true,
  }),
  natsCa: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "certificate of the CA that signed the server certificates (PEM)",
    example: "ca.pem",
    path: true,
  }),
  natsCert: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "client certificate (PEM); requires nats_key",
    example: "client.pem",
    path: true,
  }),
  natsKey: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "private key for nats_cert (PEM)",
    example: "client-key.pem",
    path: true,
  }),
  ...embeddedBrokerOptions,
  store: option(string("STORE"), {
    group: SNAPSHOTS,
    help: "backup location for snapshots and changes: a directory, s3://BUCKET/PREFIX?region=REGION&endpoint=URL, " +
      "webdavs://HOST/PATH or sftp://USER@HOST/PATH; a node keeps it until the value is off",
    example: "/mnt/backup/my",
    path: true,
  }),
  storeKeyId: option(string("ID"), {
    group: SNAPSHOTS,
    help: "S3 access key ID or WebDAV user name",
    unset: "AWS_ACCESS_KEY_ID",
    example: "AKIAEXAMPLE",
  }),
  storeSecret: option(string("SECRET"), {
    group: SNAPSHOTS,
    help: "S3 secret access key or WebDAV password",
    unset: "AWS_SECRET_ACCESS_KEY",
    example: "a secret",
    secret: true,
    noFlag: true,
  }),
  storeSecretFile: option(string("FILE"), {
    group: SNAPSHOTS,
    help: "file that contains the S3 secret access key or WebDAV password",
    example: "store.secret",
    path: true,
  }),
  storePassphraseFile: option(string("FILE"), {
    group: SNAPSHOTS,
    help: "encrypt backups with the passphrase in this file; they cannot be restored without it",
    example: "store.passphrase",
    path: true,
  }),
  snapshotEvery: option(duration(MIN_SNAPSHOT_EVERY, MAX_SNAPSHOT_EVERY, "1h"), {
    group: SNAPSHOTS,
    node: true,
    help:
      "how often to check whether a snapshot is due. If any snapshot option is set, each interval with changes gets " +
      "one; otherwise a database that changes little gets one a day. Without a store, the broker keeps the last two",
  }),
  snapshotKeep: option(wholeNumber(1, MAX_SNAPSHOTS, DEFAULT_SNAPSHOTS), {
    group: SNAPSHOTS,
    help: "keep this many scheduled snapshots, such as 31 daily ones for a month. While no snapshot option is set, " +
      "Marmot keeps those that cover the last 48 hours with changes",
  }),
  snapshotMaxAge: option(optionalDuration(MIN_SNAPSHOT_EVERY, MAX_RETENTION_AGE), {
    group: SNAPSHOTS,
    help: "also delete the snapshots that are not needed to go back this far",
    unset: "no age limit",
    example: "30d",
  }),
  ...siteOptions,
  ...proxyOptions,
  http: option(hostPort("127.0.0.1:9180"), {
    group: OUTPUT,
    help: "serve health checks (/healthz, /readyz), Prometheus metrics (/metrics) and a dashboard (/) on this address",
    unset: "off",
    example: "127.0.0.1:9180",
  }),
  httpTokenFile: option(string("FILE"), {
    group: OUTPUT,
    help: "file that contains the access token for --http; required if other machines can reach the address",
    example: "http.token",
    path: true,
  }),
  logFormat: option(choice("FORMAT", "text", ["text", "json"]), {
    group: OUTPUT,
    help: "format of the log on stderr: text or json",
  }),
  logLevel: option(choice("LEVEL", "info", ["debug", "info", "warn", "error"]), {
    group: OUTPUT,
    help: "minimum level to log: debug, info, warn or error",
  }),
  config: option(string("FILE"), {
    group: OUTPUT,
    help: "read options from this TOML file; variables and flags override it",
    path: true,
    noFile: true,
  }),
});

export type Config = v.InferOutput<typeof configSchema>;
export type OptionKey = keyof Config;

/** An option with its flag, variable and TOML names. */
export interface ConfigOption extends OptionSyntax, OptionMetadata {
  readonly key: OptionKey;
  /** For example `db-path`. */
  readonly flag: string;
  /** For example `MARMOT_DB_PATH`. */
  readonly variable: string;
  /** For example `db_path`. */
  readonly tomlKey: string;
  /** The default as it would be written in the TOML file, or undefined if there is none. */
  readonly default: unknown;
  readonly schema: v.GenericSchema;
}

/** All options, in table order. */
export const OPTIONS: readonly ConfigOption[] = Object.entries(configSchema.entries).map(([key, schema]) => {
  const words = key.replace(/[A-Z]/g, (capital) => ` ${capital.toLowerCase()}`);
  return {
    key: key as OptionKey,
    flag: words.replaceAll(" ", "-"),
    variable: VARIABLE_PREFIX + words.replaceAll(" ", "_").toUpperCase(),
    tomlKey: words.replaceAll(" ", "_"),
    default: v.getDefault(schema),
    schema,
    ...v.getMetadata(schema),
  };
});

/** The options that a node receives, by their names in `NodeOptions`. */
export const NODE_OPTIONS: ReadonlyMap<string, ConfigOption> = new Map(
  OPTIONS.filter(({ node }) => node).map((option) => [option.key + (option.kind === "duration" ? "Ms" : ""), option]),
);
