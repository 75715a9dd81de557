/**
 * Decides whether a database may join a cluster.
 *
 * The cluster ID is stored in the registry and in every database, so that unrelated databases on one broker cannot mix
 * their rows. A node must also have all of the cluster's rows. A database can therefore join only if it is a clone, has
 * the cluster's initial rows, or is empty while the streams contain every row.
 */
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { BrokerUnreachableError, ClusterAwaitedError, errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { type LaneHolder, LaneKeeper } from "./id_allocator.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { SCHEMA_MODE_KEY, type SchemaMode } from "../schema/cluster_schema.ts";
import { type Contents, ContentsReader } from "../sqlite/copy/content_digest.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { hasOwnTables, readFact, writeFact } from "../sqlite/catalog/internal_tables.ts";
import { isPartlyInstalled } from "../sqlite/install/installed_state.ts";
import { type TablePatterns, whyExcluded } from "../core/table_filter.ts";
import { retryBroker } from "../core/retry.ts";
import { jsonKey, supportsKeys } from "../core/registry_client.ts";
import { hex } from "../wire/bytes.ts";
import { decodeMessage } from "../wire/message_codec.ts";

const CLUSTER_KEY = jsonKey<Known | undefined>("cluster", undefined);
/** Metadata key of the cluster ID in a database. */
const KEY = "cluster";
/** Metadata key of the table digests that a database had when capture began, if the cluster had not yet formed. */
const BEGAN = "began";
/** If the first node's rows cannot be read within this time, only clones can join. */
const FIRST_READ_MS = 10_000;
/** A new node fails to start if a broker that it has reached then stays unreachable for this long. */
const SILENT_MS = 60_000;
/** Maximum number of message bytes to read at a time. */
const TAKE_BYTES = 64 * 1024;
/** Maximum number of differing tables to list in an error. */
const TABLES_NAMED = 5;

const CLONE = "Create this node's database from a member's with `marmot clone`";
const CLEAN_UP = "To remove Marmot's tables and triggers from this database, run `marmot cleanup --force`.";
const OTHER_CLUSTER = "use a different --stream-prefix and --subject-prefix to start a separate cluster";

/** The database began capturing before its cluster formed, and was then found to be incompatible with it. */
class StrangerError extends MarmotError {}

/** Returns true if retrying cannot help a node whose attempt to join failed with this error. */
export function isFinal(error: MarmotError): boolean {
  return error.exitCode === EXIT.conflict || error instanceof StrangerError;
}

/** The registry entry that identifies the cluster. */
interface Known {
  readonly id: string;
  /** Digests of the first node's rows before its first captured change, or null if unknown. */
  readonly rows: Contents | null;
  /** True if the streams also contain the initial rows, so that an empty database will receive them. */
  readonly inStreams: boolean;
  /** The schema mode that the first node was started with. */
  readonly schema?: SchemaMode | undefined;
}

/** The node options that determine what is replicated. */
export interface Replicated extends TablePatterns {
  readonly rowidTables: boolean;
  readonly backfill: boolean;
  readonly idBlock?: number | undefined;
  readonly schema?: SchemaMode | undefined;
}

/** Returns the cluster ID in the registry, or undefined if no node has joined or the registry cannot store keys. */
export async function clusterIn(registry: Registry): Promise<string | undefined> {
  return (await CLUSTER_KEY.get(registry))?.id;
}

/** Returns the cluster ID in a database, or undefined if it has never joined a cluster. */
export function clusterOf(dbPath: string): string | undefined {
  const db = openDatabase(dbPath, { readOnly: true });
  try {
    return readFact(db, KEY);
  } finally {
    db.close();
  }
}

/** Checks that a node's database belongs to the cluster, and creates the cluster if there is none. */
export class Membership {
  private reader: ContentsReader | undefined;
  /** True if this node created the cluster. The initial digests that it stored may need correcting. */
  private isFirst = false;
  /**
   * The entry with which this node would create the cluster. Retries reuse it, because a failed write may still
   * succeed.
   */
  private own: Known | undefined;
  private isOutdated = false;
  /** The initial digests of a database whose cluster has not formed, or null if reading them timed out. */
  private began: Contents | null | undefined;
  private readonly lanes: LaneKeeper;

  /** @param retryDatabase runs a database operation, retrying while the database is locked */
  constructor(
    private readonly tables: Replicated,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
    private readonly possible: <T>(action: () => T) => Promise<T>,
  ) {
    this.lanes = new LaneKeeper(tables.idBlock, runtime, signal, possible);
  }

  /**
   * Checks that a database that has never been replicated may join. Does not write to the database.
   * @throws MarmotError (refused) if its rows differ from the cluster's initial rows
   */
  async enter(db: Database, broker: Broker): Promise<void> {
    const reader = this.reader = await this.newReader(db);
    const judge = () => this.judge(broker, () => this.readInTime(reader), () => this.readAtRest(reader));
    await retryBroker(judge, this.runtime.clock, this.signal, SILENT_MS);
  }

  /**
   * Defers the admission check until the cluster has formed. Reads the table digests now, so that capture can begin and
   * the check can later use the database's initial state.
   * @param error the connection error, which is rethrown unless it is a ClusterAwaitedError
   */
  async enterLater(db: Database, error: unknown): Promise<undefined> {
    if (!(error instanceof ClusterAwaitedError)) throw error;
    this.runtime.log.warn(error.message);
    this.began = await this.readInTime(await this.newReader(db));
  }

  /** Stores the digests read by `deferAdmission`. Call it immediately after the first installation. */
  captured(db: Database): void {
    if (this.began === undefined) return;
    writeFact(db, BEGAN, JSON.stringify(this.began));
    this.began = undefined;
  }

  /**
   * Creates the cluster, or compares this database with the cluster's initial rows. Both callbacks return null if the
   * digests are unknown.
   * @param readSeedDigests called if this node creates the cluster
   * @param readOwnDigests called if the cluster exists
   */
  private async judge(
    { registry, streams }: Broker,
    first: () => Promise<Contents | null>,
    own: () => Promise<Contents | null>,
  ): Promise<void> {
    const { tables } = this;
    if (!supportsKeys(registry)) return;
    const ends = await Promise.all(streams.map((stream) => asked(() => stream.state())));
    const known = await CLUSTER_KEY.get(registry) ?? await this.found(registry, ends, first);
    this.isFirst = known.id === this.own?.id;
    if (this.isFirst) return;
    const isWhole = ends.every(({ firstSequence }) => firstSequence <= 1);
    const isUnused = tables.backfill && isEmpty(known.rows) && !await hasChanges(streams);
    const rows = await own();
    const isIncluded = known.inStreams && isEmpty(rows);
    const reasons = isIncluded || isUnused ? [] : differences(rows, known.rows, tables);
    if (!isWhole) reasons.push("the streams no longer contain all changes since the cluster was created");
    if (reasons.length > 0) throw refusal(reasons, known.inStreams);
  }

  /**
   * Detects writes since the digests were read, which no stream will contain. Call it just before installing triggers.
   */
  beforeCapture(db: Database): void {
    if (this.isFirst && this.reader?.db === db) this.isOutdated = this.reader.isOutdated;
    // The seed node was interrupted during its first installation, and the application may have written since.
    else if (isPartlyInstalled(db)) this.isOutdated = true;
  }

  /**
   * Returns true if triggers may be installed in batches. During a first installation, writes between two batches are not
   * captured. Only the seed node can allow that, because its rows define the initial state of the cluster.
   */
  allowsBatches(db: Database): boolean {
    return hasOwnTables(db) || (this.isFirst && this.reader?.db === db);
  }

  /**
   * Compares the cluster IDs in the database and the registry, and copies the ID to whichever has none. Then acquires
   * the node's ID partition.
   * @throws MarmotError (refused) if the cluster IDs differ
   */
  async belong(db: Database, broker: Broker, node: LaneHolder): Promise<void> {
    const { possible } = this;
    const { registry } = broker;
    if (!supportsKeys(registry)) return;
    const own = await possible(() => readFact(db, KEY));
    const began = own === undefined ? await possible(() => readFact(db, BEGAN)) : undefined;
    if (began !== undefined) await this.enterAtLast(JSON.parse(began), broker);
    const unknown = { id: own ?? this.newId(), rows: null, inStreams: false };
    const known = (await CLUSTER_KEY.setIfAbsent(registry, unknown))!;
    const { id } = known;
    if (own === undefined) await possible(() => node.between(() => writeFact(db, KEY, id)));
    else if (own !== id) throw otherCluster();
    if (this.isOutdated) await this.correct(db, registry);
    await this.agreeSchemaMode(registry, known.schema);
    await this.lanes.take(registry, node);
  }

  /**
   * Runs a deferred admission check.
   * @throws AdmissionError if the database may not join. The changes that it has captured are then of no use.
   */
  private async enterAtLast(rows: Contents | null, broker: Broker): Promise<void> {
    const known = () => Promise.resolve(rows);
    await this.judge(broker, known, known).catch((error) => {
      if (error instanceof BrokerUnreachableError || !(error instanceof MarmotError)) throw error;
      throw new StrangerError(`${error.message} ${CLEAN_UP}`, error.exitCode, { cause: error });
    });
  }

  /** Creates the cluster and returns its registry entry, which is another node's if that node wrote first. */
  private async found(
    registry: Registry,
    ends: readonly { readonly lastSequence: number }[],
    first: () => Promise<Contents | null>,
  ): Promise<Known> {
    if (ends.some(({ lastSequence }) => lastSequence > 0)) {
      throw refusal(["the cluster predates cluster IDs and has no record of its initial rows"], false);
    }
    const own = this.own ??= await this.begin(first);
    return (await CLUSTER_KEY.setIfAbsent(registry, own))!;
  }

  private async begin(first: () => Promise<Contents | null>): Promise<Known> {
    const { backfill, schema } = this.tables;
    const rows = await first();
    return { id: this.newId(), rows, inStreams: backfill || isEmpty(rows), schema };
  }

  /**
   * Stores the first node's schema mode if none is set, and warns if --schema differs. `marmot schema` changes the
   * mode.
   */
  private async agreeSchemaMode(registry: Registry, first: SchemaMode | undefined): Promise<void> {
    const agreed = first === undefined
      ? await SCHEMA_MODE_KEY.get(registry)
      : await SCHEMA_MODE_KEY.setIfAbsent(registry, first);
    const { schema } = this.tables;
    if (schema === undefined || schema === agreed) return;
    this.runtime.log.warn(`ignoring --schema ${schema}; the cluster uses a different schema mode`, {
      schema: agreed,
      change: `marmot schema ${schema}`,
    });
  }

  /**
   * Recomputes the cluster's initial digests after the application wrote between the first read and trigger
   * installation. Writes during this second read are harmless, because they are captured and reach the streams.
   */
  private async correct(db: Database, registry: Registry): Promise<void> {
    const { tables } = this;
    const say = (rows: Contents | null) =>
      CLUSTER_KEY.update(registry, (known) => ({ ...known!, rows, inStreams: tables.backfill || isEmpty(rows) }));
    await say(null);
    await say(await this.readInTime(new ContentsReader(db, tables, tables.rowidTables)));
    this.isOutdated = false;
  }

  private newId(): string {
    return hex(this.runtime.random.bytes(16));
  }

  private newReader(db: Database): Promise<ContentsReader> {
    return this.possible(() => new ContentsReader(db, this.tables, this.tables.rowidTables));
  }

  /** Rereads the digests until no write occurs during a read. The application may still be creating its tables. */
  private async readAtRest(reader: ContentsReader): Promise<Contents> {
    for (;;) {
      const rows = await this.read(reader);
      if (!reader.isOutdated) return rows;
    }
  }

  private read(reader: ContentsReader, meanwhile = () => {}): Promise<Contents> {
    return reader.read(this.possible, async () => {
      meanwhile();
      await this.runtime.clock.sleep(0, this.signal);
    });
  }

  /** Reads the digests, or returns null on timeout. */
  private async readInTime(reader: ContentsReader): Promise<Contents | null> {
    const { clock } = this.runtime;
    const end = clock.now() + FIRST_READ_MS;
    const late = new Error("reading the table digests timed out");
    try {
      return await this.read(reader, () => {
        if (clock.now() > end) throw late;
      });
    } catch (error) {
      if (error !== late) throw error;
      return null;
    }
  }
}

/** Rejects a change in the number of shards, because published changes are already assigned to shards. */
export function requireShards(db: Database, shards: number): void {
  const known = hasOwnTables(db) ? readFact(db, "shards") : undefined;
  if (known === undefined || Number(known) === shards) return;
  throw new MarmotError(
    `Cannot start with ${shards} shards: this database was replicated with ${known}. Use --shards ${known}.`,
    EXIT.refused,
  );
}

/** Closes the broker and throws unless it has one stream per shard. A shard without a stream could never publish. */
export async function requireStreams(broker: Broker, shards: number): Promise<Broker> {
  if (broker.streams.length === shards) return broker;
  await broker.close();
  throw new MarmotError(
    `Cannot start with ${shards} shards: the broker is configured with ${broker.streams.length}. Use the same number for both.`,
    EXIT.usage,
  );
}

function isEmpty(rows: Contents | null): boolean {
  return rows !== null && Object.keys(rows).length === 0;
}

/** Describes how two sets of digests differ, ignoring tables that this node excludes. */
function differences(here: Contents | null, there: Contents | null, patterns: TablePatterns): string[] {
  if (here === null) return ["the initial rows of this database are unknown"];
  if (there === null) return ["the initial rows of the cluster are unknown"];
  const tables = new Set([...Object.keys(here), ...Object.keys(there)]);
  const found = [...tables].filter((table) => whyExcluded(table, patterns) === undefined).flatMap((table) => {
    const [own, others] = [here[table] ?? [0, 0], there[table] ?? [0, 0]];
    if (own[0] !== others[0]) {
      return [`${table} has ${own[0]} rows in this database but initially had ${others[0]} in the cluster`];
    }
    return own[1] === others[1] ? [] : [`the ${own[0]} rows of ${table} have different contents`];
  });
  if (found.length <= TABLES_NAMED) return found;
  return [...found.slice(0, TABLES_NAMED), `${found.length - TABLES_NAMED} more tables differ`];
}

function refusal(reasons: readonly string[], emptyWillDo: boolean): MarmotError {
  const empty = emptyWillDo
    ? "or start with an empty database, which will receive all rows"
    : "or create a new cluster with --backfill on its first node, so that other nodes can start with an empty database";
  return new MarmotError(
    "Cannot join the cluster on this broker: this database does not match the cluster's initial rows " +
      `(${reasons.join("; ")}). ${CLONE}; ${OTHER_CLUSTER}; ${empty}.`,
    EXIT.refused,
  );
}

function otherCluster(): MarmotError {
  return new MarmotError(
    "Cannot join the cluster on this broker: this database belongs to a different cluster. " +
      `Use the broker address and prefixes of its own cluster, or ${OTHER_CLUSTER}. If its cluster is permanently lost, ` +
      "keep a copy of the database, delete the file, and start the node again with the same options. It will then fetch " +
      'this cluster\'s database (see "Recover from a failure" in docs/guides/backup.md).',
    EXIT.refused,
  );
}

/** Returns true if a stream contains any message other than the marker that each publisher sends first. */
async function hasChanges(streams: readonly ChangeStream[]): Promise<boolean> {
  for (const stream of streams) {
    const { firstSequence, lastSequence } = await asked(() => stream.state());
    if (lastSequence < firstSequence) continue;
    const subscription = await asked(() => stream.subscribe(firstSequence));
    try {
      for (let at = 0; at < lastSequence;) {
        const messages = await asked(() => subscription.take(TAKE_BYTES, AbortSignal.timeout(FIRST_READ_MS)));
        if (messages.some(({ data }) => decodeMessage(data).number > 1)) return true;
        at = messages.at(-1)!.sequence;
      }
    } finally {
      await subscription.close();
    }
  }
  return false;
}

/** Runs a stream request, and converts unclassified failures to BrokerUnreachableError so that they are retried. */
async function asked<T>(question: () => Promise<T>): Promise<T> {
  try {
    return await question();
  } catch (error) {
    if (error instanceof MarmotError) throw error;
    throw new BrokerUnreachableError(`Cannot query the streams: ${errorMessage(error)}`, {
      cause: error,
    });
  }
}
