/**
 * The cluster's id. It is kept in the registry and in every database, so that two databases that happen to use one broker
 * don't mix their rows, and so that no node runs with a part of the rows: a database joins as a clone, with the rows that
 * the cluster began with, or empty where the streams contain all rows.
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
/** Metadata key of the cluster ID in a database */
const KEY = "cluster";
/** Among the facts of a database that is captured before it was in a cluster: its rows of then, until it is in one */
const BEGAN = "began";
/** If the first node's rows can't be read within this time, only clones can join, ms */
const FIRST_READ_MS = 10_000;
/** How long a broker that answered at first may say nothing before the start of a new node ends, ms */
const SILENT_MS = 60_000;
/** Bytes of messages looked at in one go */
const TAKE_BYTES = 64 * 1024;
/** Tables named in a refusal */
const TABLES_NAMED = 5;

const CLONE = "Make its database from a member's, with `marmot clone`";
const CLEAN_UP = "`marmot cleanup --force` takes out of this one what Marmot has put into it.";
const OTHER_CLUSTER = "give another --stream-prefix and --subject-prefix, if this is to be a cluster of its own";

/** A database that waited for its cluster, and can't be a part of it. */
class StrangerError extends MarmotError {}

/** Whether a node that was taken by no cluster until now never will be. */
export function isFinal(error: MarmotError): boolean {
  return error.exitCode === EXIT.conflict || error instanceof StrangerError;
}

/** What the registry says of the cluster. */
interface Known {
  readonly id: string;
  /** what the first node had before its first change; null when that is not known */
  readonly rows: Contents | null;
  /** the streams contain those rows too, so an empty database gets all of them */
  readonly inStreams: boolean;
  /** as the first node was told */
  readonly schema?: SchemaMode | undefined;
}

/** What of a node's options counts for what it replicates. */
export interface Replicated extends TablePatterns {
  readonly rowidTables: boolean;
  readonly backfill: boolean;
  readonly idBlock?: number | undefined;
  readonly schema?: SchemaMode | undefined;
}

/** @returns undefined before the first node, and where the registry knows no facts */
export async function clusterIn(registry: Registry): Promise<string | undefined> {
  return (await CLUSTER_KEY.get(registry))?.id;
}

/** @returns undefined where the database has been in none */
export function clusterOf(dbPath: string): string | undefined {
  const db = openDatabase(dbPath, { readOnly: true });
  try {
    return readFact(db, KEY);
  } finally {
    db.close();
  }
}

export class Membership {
  private reader: ContentsReader | undefined;
  /** this node made the cluster, and what it said of its rows may not be so */
  private isFirst = false;
  /** the cluster that this node would make: the same at each attempt, since an earlier one may still arrive */
  private own: Known | undefined;
  private isOutdated = false;
  /** what a database has that is captured before its cluster is there; null when that can't be read in time */
  private began: Contents | null | undefined;
  private readonly lanes: LaneKeeper;

  /** @param possible runs an action on the database once no lock is in its way */
  constructor(
    private readonly tables: Replicated,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
    private readonly possible: <T>(action: () => T) => Promise<T>,
  ) {
    this.lanes = new LaneKeeper(tables.idBlock, runtime, signal, possible);
  }

  /**
   * Decides whether a database that was never replicated may be a node's. Nothing is written to it.
   * @throws MarmotError (refused) when it lacks rows of the cluster, or has others
   */
  async enter(db: Database, broker: Broker): Promise<void> {
    const reader = this.reader = await this.newReader(db);
    const judge = () => this.judge(broker, () => this.readInTime(reader), () => this.readAtRest(reader));
    await retryBroker(judge, this.runtime.clock, this.signal, SILENT_MS);
  }

  /**
   * The same while the cluster is still to form: the database is captured from now on, and judged by the rows that it has now
   * once it can be. Resolves when they are known.
   * @param error why the broker can't be used; thrown unless it is that
   */
  async enterLater(db: Database, error: unknown): Promise<undefined> {
    if (!(error instanceof ClusterAwaitedError)) throw error;
    this.runtime.log.warn(error.message);
    this.began = await this.readInTime(await this.newReader(db));
  }

  /** Right after a first install. */
  captured(db: Database): void {
    if (this.began === undefined) return;
    writeFact(db, BEGAN, JSON.stringify(this.began));
    this.began = undefined;
  }

  /** @param first the rows of a cluster that this node makes; @param own those of one that is there, null if not known */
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
    if (!isWhole) reasons.push("the streams no longer contain all changes since the cluster began");
    if (reasons.length > 0) throw refusal(reasons, known.inStreams);
  }

  /** Called right before the triggers are there: until then, what the application writes is in no stream. */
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
   * Compares the ids of database and cluster; whichever has none gets the other's. Then the node gets its lane of row ids.
   * @throws MarmotError (refused) when they differ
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

  /** @throws StrangerError when it may not join: what was captured meanwhile is of no use to the cluster */
  private async enterAtLast(rows: Contents | null, broker: Broker): Promise<void> {
    const known = () => Promise.resolve(rows);
    await this.judge(broker, known, known).catch((error) => {
      if (error instanceof BrokerUnreachableError || !(error instanceof MarmotError)) throw error;
      throw new StrangerError(`${error.message} ${CLEAN_UP}`, error.exitCode, { cause: error });
    });
  }

  /** @returns what the registry says after it: another node may have been faster */
  private async found(
    registry: Registry,
    ends: readonly { readonly lastSequence: number }[],
    first: () => Promise<Contents | null>,
  ): Promise<Known> {
    if (ends.some(({ lastSequence }) => lastSequence > 0)) {
      throw refusal(["the cluster is older than its id, and does not say which rows it began with"], false);
    }
    const own = this.own ??= await this.begin(first);
    return (await CLUSTER_KEY.setIfAbsent(registry, own))!;
  }

  private async begin(first: () => Promise<Contents | null>): Promise<Known> {
    const { backfill, schema } = this.tables;
    const rows = await first();
    return { id: this.newId(), rows, inStreams: backfill || isEmpty(rows), schema };
  }

  /** The first node decides; `marmot schema` changes it. */
  private async agreeSchemaMode(registry: Registry, first: SchemaMode | undefined): Promise<void> {
    const agreed = first === undefined
      ? await SCHEMA_MODE_KEY.get(registry)
      : await SCHEMA_MODE_KEY.setIfAbsent(registry, first);
    const { schema } = this.tables;
    if (schema === undefined || schema === agreed) return;
    this.runtime.log.warn(`--schema ${schema} changes nothing: the cluster has another agreement`, {
      schema: agreed,
      change: `marmot schema ${schema}`,
    });
  }

  /**
   * The application wrote between the first look at its rows and the first trigger. What it writes from now on is in the
   * streams, and does no harm to what is read meanwhile.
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

  /** The application may be making its tables just now. */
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

  private async readInTime(reader: ContentsReader): Promise<Contents | null> {
    const { clock } = this.runtime;
    const end = clock.now() + FIRST_READ_MS;
    const late = new Error("there are too many rows");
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

/** The change logs' shards are baked into what was published. */
export function requireShards(db: Database, shards: number): void {
  const known = hasOwnTables(db) ? readFact(db, "shards") : undefined;
  if (known === undefined || Number(known) === shards) return;
  throw new MarmotError(
    `Cannot start with ${shards} shards: this database was replicated with ${known}. Give --shards ${known}.`,
    EXIT.refused,
  );
}

/** A shard without a stream would never be published. Closes a broker that has another number of them. */
export async function requireStreams(broker: Broker, shards: number): Promise<Broker> {
  if (broker.streams.length === shards) return broker;
  await broker.close();
  throw new MarmotError(
    `Cannot start with ${shards} shards: the broker was given ${broker.streams.length}. Give both the same.`,
    EXIT.usage,
  );
}

function isEmpty(rows: Contents | null): boolean {
  return rows !== null && Object.keys(rows).length === 0;
}

/** What differs, table by table. A table that is not replicated here is not asked for. */
function differences(here: Contents | null, there: Contents | null, patterns: TablePatterns): string[] {
  if (here === null) return ["which rows this database began with is not known"];
  if (there === null) return ["which rows the cluster began with is not known"];
  const tables = new Set([...Object.keys(here), ...Object.keys(there)]);
  const found = [...tables].filter((table) => whyExcluded(table, patterns) === undefined).flatMap((table) => {
    const [own, others] = [here[table] ?? [0, 0], there[table] ?? [0, 0]];
    if (own[0] !== others[0]) return [`${table} has ${own[0]} rows here, and had ${others[0]} there`];
    return own[1] === others[1] ? [] : [`the ${own[0]} rows of ${table} are not the same`];
  });
  if (found.length <= TABLES_NAMED) return found;
  return [...found.slice(0, TABLES_NAMED), `${found.length - TABLES_NAMED} more tables differ`];
}

function refusal(reasons: readonly string[], emptyWillDo: boolean): MarmotError {
  const empty = emptyWillDo
    ? "or start with an empty database, which gets all rows"
    : "or begin that new cluster with --backfill on its first node: then the others may start with an empty database";
  return new MarmotError(
    `Cannot join the cluster on this broker: this database does not contain the rows that the cluster began with ` +
      `(${reasons.join("; ")}). ${CLONE}; ${OTHER_CLUSTER}; ${empty}.`,
    EXIT.refused,
  );
}

function otherCluster(): MarmotError {
  return new MarmotError(
    "Cannot join the cluster on this broker: this database belongs to another one, and their rows would mix. " +
      `Give the address of its own broker, or the prefixes that it had; or ${OTHER_CLUSTER}. If its own cluster is gone for ` +
      "good, keep a copy of the database, remove the file, and start again in the same way: the node gets the database of this " +
      "cluster (docs/BACKUP.md, When something dies).",
    EXIT.refused,
  );
}

/** Was anything published but the markers, with which every publisher begins? */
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

/** A stream that gives no answer may give one later. */
async function asked<T>(question: () => Promise<T>): Promise<T> {
  try {
    return await question();
  } catch (error) {
    if (error instanceof MarmotError) throw error;
    throw new BrokerUnreachableError(`Cannot ask the streams: ${errorMessage(error)}`, {
      cause: error,
    });
  }
}
