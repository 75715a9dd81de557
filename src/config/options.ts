/**
 * Every option there is, once: the flags, the MARMOT_* variables, the keys of the TOML file, docs/config.toml, --help and
 * `marmot config` are all made from this schema. To add an option, add an entry; `marmot config --template` then writes
 * docs/config.toml.
 */
import * as v from "valibot";
import { embeddedBroker } from "./broker_options.ts";
import {
  type About,
  boolean,
  choice,
  duration,
  evenNumber,
  type Form,
  hostPort,
  limit,
  matching,
  openChoice,
  option,
  size,
  string,
  strings,
  urls,
  wholeNumber,
} from "./option_types.ts";
import { formatDuration, formatSize } from "./value_parsers.ts";
import {
  DEFAULT_REPLICAS,
  DEFAULT_RETENTION_AGE_MS,
  DEFAULT_RETENTION_BYTES,
  DEFAULT_SHARDS,
  DEFAULT_STREAM_PREFIX,
  DEFAULT_SUBJECT_PREFIX,
} from "../core/defaults.ts";

/** one message is applied at once */
const MIN_MAX_LOCK = "100ms";
const MAX_MAX_LOCK = "1h";
const MAX_SHARDS = 256;
const MIN_ID_BLOCK = 8;
const MAX_ID_BLOCK = 65_536;
/** JetStream's own limit */
const MAX_REPLICAS = 5;
/** shorter, and a node that restarts falls out of the stream */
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
const TABLES = "Which tables are replicated";
const STREAMS = "Streams (the same on all nodes)";
const EXTERNAL = "A NATS server of your own";
const SNAPSHOTS = "Snapshots, kept outside of the cluster as its backup";
const OUTPUT = "Log and configuration";

export const configSchema = v.object({
  dbPath: option(string("FILE"), {
    group: DATABASE,
    help: "the SQLite database to replicate",
    example: "my.db",
    path: true,
  }),
  create: option(boolean(), {
    group: DATABASE,
    help: "if there is no database file, restore it from the store or create an empty one (otherwise that is an error)",
  }),
  startOver: option(boolean(), {
    group: DATABASE,
    help: "with --create: create an empty database even if the store has a backup; existing files and backups are kept",
  }),
  wal: option(boolean(), {
    group: DATABASE,
    help: "switch the database to WAL mode, in which readers and writers don't wait for each other",
  }),
  maxLock: option(limit(MIN_MAX_LOCK, MAX_MAX_LOCK), {
    group: DATABASE,
    help: "apply what would hold the write lock for longer in several transactions: readers see it in pieces then",
    unset: "transactions of other nodes stay whole, however long that takes",
    example: "1s",
  }),
  heal: option(boolean(true), {
    group: DATABASE,
    help:
      "after too long a time away, get the state of another node; with --no-heal the node stops instead, and says so",
  }),
  verifyEvery: option(duration(MIN_VERIFY_EVERY, MAX_VERIFY_EVERY, "1d"), {
    group: DATABASE,
    help:
      "compare all tables with those of the other nodes this often, unless nobody has written; one node does it for all",
  }),
  backfill: option(boolean(), {
    group: DATABASE,
    help: "publish the rows the database already has; for the first node only, on its first start",
  }),
  join: option(string("INVITATION"), {
    group: DATABASE,
    help: "join a cluster: the line of `marmot invite`, a file that holds it, or - for standard input",
    example: "invitation",
    secret: true,
    noFile: true,
  }),
  schema: option(openChoice("WHERE", ["replicated", "local"]), {
    group: TABLES,
    help: "replicated: CREATE TABLE and what else changes the schema travels too; local: each node migrates its own",
    unset: "what the first node was given, or local",
    example: "replicated",
  }),
  rowidTables: option(boolean(), {
    group: TABLES,
    shared: true,
    help: "replicate tables without a primary key too, by rowid: rows of two nodes can take each other's place",
  }),
  include: option(strings("PATTERN"), {
    group: TABLES,
    shared: true,
    help: "only tables that match one of these patterns (* is any text, ? is one character)",
    example: ["users", "order_*"],
  }),
  exclude: option(strings("PATTERN"), {
    group: TABLES,
    shared: true,
    help: "no tables that match one of these patterns",
    example: ["cache_*"],
  }),
  fixedColumns: option(strings("PATTERN"), {
    group: TABLES,
    shared: true,
    help: "tables that no column is ever dropped from: bulk writes are faster, and SQLite refuses DROP COLUMN",
    example: ["measurements"],
  }),
  shards: option(wholeNumber(1, MAX_SHARDS, DEFAULT_SHARDS), {
    group: STREAMS,
    shared: true,
    help: "how many streams share the rows; 1 keeps every transaction whole on all nodes",
  }),
  idBlock: option(evenNumber(MIN_ID_BLOCK, MAX_ID_BLOCK), {
    group: STREAMS,
    shared: true,
    help: "ids that a node takes at once for a table with AUTOINCREMENT: twice what one statement inserts at most",
    unset: "what the first node was given, or 64",
    example: 16,
  }),
  replicas: option(wholeNumber(1, MAX_REPLICAS, DEFAULT_REPLICAS), {
    group: STREAMS,
    shared: true,
    help: "how many servers of a NATS cluster store each stream",
  }),
  streamPrefix: option(
    matching("NAME", /^[\w-]{1,32}$/, "1 to 32 letters, digits, dashes or underscores", DEFAULT_STREAM_PREFIX),
    { group: STREAMS, shared: true, help: "streams are named NAME-1, NAME-2, …" },
  ),
  subjectPrefix: option(
    matching(
      "NAME",
      /^[\w-]+(\.[\w-]+)*$/,
      "words of letters, digits, dashes and underscores, with dots between",
      DEFAULT_SUBJECT_PREFIX,
    ),
    { group: STREAMS, shared: true, help: "subjects are named NAME-1, NAME-2, …" },
  ),
  retentionAge: option(duration(MIN_RETENTION_AGE, MAX_RETENTION_AGE, formatDuration(DEFAULT_RETENTION_AGE_MS)), {
    group: STREAMS,
    shared: true,
    help: "how long changes are kept; a node that was away for longer needs a fresh clone",
  }),
  retentionBytes: option(size(MIN_RETENTION_BYTES, MAX_RETENTION_BYTES, formatSize(DEFAULT_RETENTION_BYTES)), {
    group: STREAMS,
    shared: true,
    help:
      "how large all streams together may become: each drops its oldest changes when it has its part, 1MiB at least",
  }),
  updateStreams: option(boolean(), {
    group: STREAMS,
    help: "change existing streams to the settings above, instead of only comparing them",
  }),
  natsUrl: option(urls("nats", "tls", "marmot"), {
    group: EXTERNAL,
    shared: true,
    help: "a server's address; several for a cluster",
    example: ["nats://nats.example:4222"],
    url: true,
    commas: true,
  }),
  natsUser: option(string("USER"), { group: EXTERNAL, shared: true, help: "user name", example: "marmot" }),
  natsPassword: option(string("PASSWORD"), {
    group: EXTERNAL,
    help: "the user's password",
    example: "a secret",
    secret: true,
    noFlag: true,
  }),
  natsPasswordFile: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "file that holds the user's password",
    example: "nats.password",
    path: true,
  }),
  natsToken: option(string("TOKEN"), {
    group: EXTERNAL,
    help: "token, instead of a user",
    example: "a secret",
    secret: true,
    noFlag: true,
  }),
  natsTokenFile: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "file that holds the token",
    example: "nats.token",
    path: true,
  }),
  natsCredentials: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "credentials file: NATS .creds, or an nkey seed as the embedded broker of another node makes it",
    example: "marmot.creds",
    path: true,
  }),
  natsCa: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "certificate of the authority that signed the servers' certificates (PEM)",
    example: "ca.pem",
    path: true,
  }),
  natsCert: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "client certificate (PEM), with nats_key",
    example: "client.pem",
    path: true,
  }),
  natsKey: option(string("FILE"), {
    group: EXTERNAL,
    shared: true,
    help: "key of the client certificate (PEM)",
    example: "client-key.pem",
    path: true,
  }),
  ...embeddedBroker,
  store: option(string("STORE"), {
    group: SNAPSHOTS,
    help: "where snapshots and changes are kept: a folder, s3://BUCKET/PREFIX?region=REGION&endpoint=URL, " +
      "webdavs://HOST/PATH or sftp://USER@HOST/PATH",
    example: "/mnt/backup/my",
    path: true,
  }),
  storeKeyId: option(string("ID"), {
    group: SNAPSHOTS,
    help: "id of the access key for S3, or the user for WebDAV",
    unset: "AWS_ACCESS_KEY_ID",
    example: "AKIAEXAMPLE",
  }),
  storeSecret: option(string("SECRET"), {
    group: SNAPSHOTS,
    help: "the secret of that key, or the password of that user",
    unset: "AWS_SECRET_ACCESS_KEY",
    example: "a secret",
    secret: true,
    noFlag: true,
  }),
  storeSecretFile: option(string("FILE"), {
    group: SNAPSHOTS,
    help: "file that holds that secret or password",
    example: "store.secret",
    path: true,
  }),
  storePassphraseFile: option(string("FILE"), {
    group: SNAPSHOTS,
    help: "encrypt snapshots with the passphrase in this file; without it nobody can read them",
    example: "store.passphrase",
    path: true,
  }),
  snapshotEvery: option(duration(MIN_SNAPSHOT_EVERY, MAX_SNAPSHOT_EVERY, "1h"), {
    group: SNAPSHOTS,
    help:
      "how often one of the nodes makes a snapshot, unless nothing has changed; without a store the broker keeps the last two",
  }),
  snapshotKeep: option(wholeNumber(1, MAX_SNAPSHOTS, DEFAULT_SNAPSHOTS), {
    group: SNAPSHOTS,
    help: "how many snapshots stay; the oldest go first",
  }),
  snapshotMaxAge: option(limit(MIN_SNAPSHOT_EVERY, MAX_RETENTION_AGE), {
    group: SNAPSHOTS,
    help: "remove older snapshots, too; the newest one always stays",
    unset: "they may have any age",
    example: "30d",
  }),
  http: option(hostPort(), {
    group: OUTPUT,
    help: "answer health checks and Prometheus there, and show a page: /healthz, /readyz, /metrics, /",
    unset: "off",
    example: "127.0.0.1:9180",
  }),
  httpTokenFile: option(string("FILE"), {
    group: OUTPUT,
    help: "file with the token that --http demands; needed on addresses that other machines reach",
    example: "http.token",
    path: true,
  }),
  logFormat: option(choice("FORMAT", "text", ["text", "json"]), {
    group: OUTPUT,
    help: "text or json, on stderr",
  }),
  logLevel: option(choice("LEVEL", "info", ["debug", "info", "warn", "error"]), {
    group: OUTPUT,
    help: "debug, info, warn or error: this and what is graver",
  }),
  config: option(string("FILE"), {
    group: OUTPUT,
    help: "read this TOML file; variables and flags win over it",
    path: true,
    noFile: true,
  }),
});

export type Config = v.InferOutput<typeof configSchema>;
export type OptionKey = keyof Config;

/** An entry of the schema with the names it has elsewhere. */
export interface ConfigOption extends Form, About {
  readonly key: OptionKey;
  /** `db-path` */
  readonly flag: string;
  /** `MARMOT_DB_PATH` */
  readonly variable: string;
  /** `db_path` */
  readonly tomlKey: string;
  /** as it would be written in the file; undefined when there is none */
  readonly default: unknown;
  readonly schema: v.GenericSchema;
}

/** All options, in the order of the schema. */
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
