/**
 * Decides whether a database may join a cluster.
 *
 * The cluster ID is stored in the registry and in every database, so that unrelated databases on one broker cannot mix
 * their rows. A node must also have all of the cluster's rows. A database can therefore replay the streams only if it
 * has the cluster's initial rows, or is empty while the streams contain every row. See also state/start_decision.ts.
 */
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import type { Database } from "../core/database_interface.ts";
import {
  BrokerUnreachableError,
  ClusterNotFormedError,
  errorMessage,
  EXIT,
  MarmotError,
  MessageFormatError,
  unlessFailing,
} from "../core/errors.ts";
import { IdAllocator } from "./id_allocator.ts";
import { type IdOptions, InitialIds } from "./initial_ids.ts";
import type { SharedAutoincrementPolicy } from "../sqlite/metadata/autoincrement_policy.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { SCHEMA_SETTING_KEY, type SchemaMode, type SchemaSetting, toSchemaMode } from "../schema/cluster_schema.ts";
import { hasMigrationTool } from "../sqlite/ddl/migration_tables.ts";
import { chooseSchemaSetting } from "./initial_schema.ts";
import { ContentDigestReader, type TableDigests } from "../sqlite/copy/content_digest.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { hasInternalTables, readMetadata, writeMetadata } from "../sqlite/catalog/internal_tables.ts";
import { isPartlyInstalled } from "../sqlite/install/installed_state.ts";
import { getExclusionReason, type TablePatterns } from "../core/table_filter.ts";
import { waitForBroker } from "../core/retry.ts";
import { jsonKey, supportsKeys } from "../core/registry_client.ts";
import { writeFileAtomic } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { readIfExists } from "../runtime/files.ts";
import { bytesToHex } from "../wire/bytes.ts";
import { decodeMessage } from "../wire/message_codec.ts";
import { readSchema } from "../sqlite/catalog/introspect.ts";
import { hasDerivedKey, readKeylessMode } from "../sqlite/catalog/keyless_tables.ts";
import {
  isSamePolicy,
  MERGE_POLICY_KEY,
  type MergeMode,
  type MergePolicy,
  ROW_POLICY,
} from "../sqlite/metadata/merge_policy.ts";
import { DEFAULT_SETTINGS, readInitialSettings, readSettings } from "../sqlite/metadata/restored_settings.ts";
import { DELETE_ACTIONS_KEY } from "../sqlite/metadata/deleted_parents.ts";
import { usesLegacyNames } from "../sqlite/catalog/name_rules.ts";
import { areMirrorsEnabled, MIRROR_SETTINGS, type MirrorSetting } from "../sqlite/mirror/virtual_tables.ts";
import type { Problems } from "../core/problems.ts";
import { type FollowingNode, SettingsFollower } from "./settings_follower.ts";
import { NODES_KEY } from "./status_poll.ts";
import { followTablePatterns, type PatternRole } from "./table_patterns.ts";

const CLUSTER_KEY = jsonKey<ClusterEntry | undefined>("cluster", undefined);
/** Metadata key of the cluster ID in a database. */
const CLUSTER_ID_METADATA_KEY = "cluster";
/** Metadata key of the table digests that a database had when capture began, if the cluster had not yet formed. */
const INITIAL_DIGESTS_METADATA_KEY = "began";
/** If the first node's rows cannot be read within this time, only clones can join. */
const INITIAL_READ_TIMEOUT_MS = 10_000;
/** Maximum number of message bytes to read at a time. */
const READ_BATCH_BYTES = 64 * 1024;
/** Maximum number of differing tables to list in an error. */
const MAX_LISTED_TABLES = 5;

const CLONE_ADVICE = "Create this node's database from a member's with `marmot clone DATABASE COPY`";
const CLEANUP_ADVICE = "To remove Marmot's tables and triggers from this database, run `marmot cleanup --force`.";
const SEPARATE_CLUSTER_ADVICE = "use a different --stream-prefix and --subject-prefix to start a separate cluster";

/** The database began capturing before its cluster formed, and was then found to be incompatible with it. */
class AdmissionError extends MarmotError {}

/** The database cannot catch up by replaying the streams from their start. */
export class RowMismatchError extends MarmotError {
  /** True if the only reason is that the first changes have expired. */
  hasInitialRows = false;
}

/** Returns true if retrying cannot help a node whose attempt to join failed with this error. */
export function isPermanentJoinError(error: MarmotError): boolean {
  return error.exitCode === EXIT.conflict || error instanceof AdmissionError;
}

/** The registry entry that identifies the cluster. */
interface ClusterEntry {
  readonly id: string;
  /** Digests of the first node's rows before its first captured change, or null if unknown. */
  readonly rows: TableDigests | null;
  /** True if the streams also contain the initial rows, so that an empty database will receive them. */
  readonly inStreams: boolean;
  /** The schema setting that the cluster was created with. */
  readonly schema?: SchemaSetting | undefined;
  /** True if tables without a primary key are replicated. Clusters created by older versions lack it. */
  readonly keyless?: true | undefined;
  /** True if virtual tables are replicated. It is never unset. */
  readonly virtualTables?: true | undefined;
  /** True if that includes the virtual tables that triggers fill. It is never unset. */
  readonly triggeredTables?: true | undefined;
  /** True if it includes those that triggers fill with the application's functions. It is never unset. */
  readonly computedIndexes?: true | undefined;
  /** True if the tables that version 0.7 excludes by name are replicated. It is never unset. */
  readonly allNames?: true | undefined;
  /** True if that was so from the start, so that `rows` covers them. */
  readonly rowsHaveAllNames?: true | undefined;
  /** True if ON DELETE actions reach late children. Only a cluster with one shard is created with it. */
  readonly deleteActions?: true | undefined;
  /** The merge mode that the cluster was created with. Older versions omit it, which means "row". */
  readonly merge?: MergeMode | undefined;
  /** The exceptions to that mode, if the cluster was created from a backup that had any. */
  readonly mergeTables?: MergePolicy["tables"] | undefined;
  /** The AUTOINCREMENT policy that the cluster was created with. Without one, tables stay as they are declared. */
  readonly autoincrement?: SharedAutoincrementPolicy | undefined;
}

/** The operations that joining needs from the local node. */
export interface JoiningNode extends FollowingNode {
  /** Stops capturing tables without a primary key and discards their entries. Nothing may have been published. */
  discardKeylessTables(): void;
  readonly engine: FollowingNode["engine"] & {
    requestMirrors(setting: MirrorSetting): void;
  };
}

/** The node options that determine what is replicated. */
export interface MembershipOptions extends IdOptions {
  readonly patternRole?: PatternRole | undefined;
  readonly hasTakenOver?: boolean | undefined;
  /** To an operator, a site's further databases belong to the cluster of its main one. */
  readonly isAuxiliary?: boolean;
  readonly rowidTables: boolean;
  readonly virtualTables?: boolean | undefined;
  readonly triggeredTables?: boolean | undefined;
  readonly backfill: boolean;
  readonly readOnly?: boolean | undefined;
  readonly usesLease?: boolean | undefined;
  readonly idBlock?: number | undefined;
  readonly schema?: SchemaMode | undefined;
  readonly defaultSchema?: SchemaSetting | undefined;
  readonly shards?: number;
  readonly merge?: MergeMode | undefined;
}

/** Returns the cluster ID in the registry, or undefined if no node has joined or the registry cannot store keys. */
export async function readRegistryClusterId(registry: Registry): Promise<string | undefined> {
  return (await CLUSTER_KEY.get(registry))?.id;
}

export async function replicatesKeylessTables(registry: Registry): Promise<boolean> {
  return (await CLUSTER_KEY.get(registry))?.keyless === true;
}

/** Makes every node replicate its tables without a primary key, permanently. Does nothing if there is no cluster. */
export async function enableKeylessTables(registry: Registry): Promise<void> {
  await CLUSTER_KEY.update(registry, (cluster) => cluster && { ...cluster, keyless: true });
}

/** Returns the cluster ID in a database, or undefined if it has never joined a cluster. */
export function readDatabaseClusterId(dbPath: string): string | undefined {
  using db = openDatabase(dbPath, { readOnly: true });
  return readMetadata(db, CLUSTER_ID_METADATA_KEY);
}

/** Checks that a node's database belongs to the cluster, and creates the cluster if there is none. */
export class Membership {
  /** True once the cluster is known to replicate tables without a primary key, or is expected to be new. */
  keylessTables = false;
  /** True if this database was admitted without comparing the tables that version 0.7 excludes by name. */
  legacyNames = false;
  /** Which virtual tables the cluster replicated when this database was admitted. */
  mirrorSettings: readonly MirrorSetting[] = [];
  private following: AbortController | undefined;
  /** The cluster's merge policy when this database was admitted, so that its first triggers already follow it. */
  mergePolicy: MergePolicy | undefined;
  /** The settings with which this node would create the cluster, unless its options override them. */
  private initialSettings = DEFAULT_SETTINGS;
  private hasMigrationTool = false;
  private reader: ContentDigestReader | undefined;
  /** True if this node created the cluster. The initial digests that it stored may need correcting. */
  private isSeed = false;
  /**
   * The entry with which this node would create the cluster. Retries reuse it, because a failed write may still
   * succeed.
   */
  private proposedEntry: ClusterEntry | undefined;
  private isOutdated = false;
  /** The initial digests of a database whose cluster has not formed, or null if reading them timed out. */
  private initialDigests: TableDigests | null | undefined;
  private readonly idAllocator: IdAllocator;
  readonly initialIds: InitialIds;

  /**
   * @param retryDatabase runs a database operation, retrying while the database is locked
   * @param foundingPath the file that has the ID of the cluster that this node is creating, until the database has it
   */
  constructor(
    private readonly options: MembershipOptions,
    private readonly runtime: Runtime,
    private readonly signal: AbortSignal,
    private readonly retryDatabase: <T>(action: () => T) => Promise<T>,
    private readonly problems: Problems,
    private readonly foundingPath: string,
  ) {
    this.idAllocator = new IdAllocator(options.idBlock, runtime, signal, retryDatabase, options.hasTakenOver);
    this.initialIds = new InitialIds(options, runtime.log);
  }

  /**
   * Checks that a database that has never been replicated may join. Does not write to the database.
   * @throws MarmotError (refused) if its rows differ from the cluster's initial rows
   */
  async checkAdmission(db: Database, broker: Broker): Promise<void> {
    // A file that replaces the one with which this node created the cluster must be compared like any other.
    this.proposedEntry = undefined;
    await this.proposeSettings(db);
    const { keyless } = this.initialSettings;
    // The setting determines which tables are compared.
    const isKeyless = async () => {
      const cluster = await CLUSTER_KEY.get(broker.registry);
      this.legacyNames = cluster !== undefined && !cluster.rowsHaveAllNames;
      return supportsKeys(broker.registry) && (cluster === undefined ? keyless : cluster.keyless === true);
    };
    const waiting = "waiting for the broker to admit this node";
    this.keylessTables = await waitForBroker(waiting, isKeyless, this.runtime, this.signal);
    const reader = this.reader = await this.newReader(db);
    const admit = () => this.admit(broker, () => this.readWithTimeout(reader), () => this.readUntilStable(reader));
    await waitForBroker(waiting, admit, this.runtime, this.signal);
  }

  /** Reads what determines the settings if this node creates the cluster. */
  private async proposeSettings(db: Database): Promise<void> {
    const read = () => [readInitialSettings(db), hasMigrationTool(db)] as const;
    [this.initialSettings, this.hasMigrationTool] = await this.retryDatabase(read);
    await this.retryDatabase(() => this.initialIds.propose(db));
  }

  /**
   * Defers the admission check until the cluster has formed. Reads the table digests now, so that capture can begin and
   * the check can later use the database's initial state.
   * @param error the connection error, which is rethrown unless it is a ClusterNotFormedError
   */
  async deferAdmission(db: Database, error: unknown): Promise<undefined> {
    if (!(error instanceof ClusterNotFormedError)) throw error;
    this.runtime.log.warn(error.message);
    // This is provisional. `joinCluster` undoes it if the cluster turns out to exist without the setting.
    this.keylessTables = (await this.retryDatabase(() => readInitialSettings(db))).keyless;
    this.initialDigests = await this.readWithTimeout(await this.newReader(db));
  }

  /** Stores the digests read by `deferAdmission`. Call it immediately after the first installation. */
  storeInitialDigests(db: Database): void {
    if (this.initialDigests === undefined) return;
    writeMetadata(db, INITIAL_DIGESTS_METADATA_KEY, JSON.stringify(this.initialDigests));
    this.initialDigests = undefined;
  }

  /**
   * Creates the cluster, or compares this database with the cluster's initial rows. Both callbacks return null if the
   * digests are unknown.
   * @param readSeedDigests called if this node creates the cluster
   * @param readOwnDigests called if the cluster exists
   */
  private async admit(
    { registry, streams }: Broker,
    readSeedDigests: () => Promise<TableDigests | null>,
    readOwnDigests: (cluster: ClusterEntry) => Promise<TableDigests | null>,
  ): Promise<void> {
    const { options } = this;
    this.mergePolicy = options.merge && { mode: options.merge, tables: [] };
    if (!supportsKeys(registry)) return;
    const streamStates = await Promise.all(streams.map((stream) => queryStream(() => stream.state())));
    const cluster = await CLUSTER_KEY.get(registry) ??
      await this.createCluster(registry, streamStates, readSeedDigests);
    this.mergePolicy = await agreeMergePolicy(registry, cluster);
    await this.initialIds.agree(registry, cluster.autoincrement);
    this.mirrorSettings = MIRROR_SETTINGS.filter((setting) => cluster[setting]);
    this.isSeed = cluster.id === this.proposedEntry?.id;
    const hasMessages = streamStates.some(({ lastSequence }) => lastSequence > 0);
    const isFounder = cluster.id === readIfExists(this.foundingPath);
    // A read-only replica joins without a message.
    if (!this.isSeed && isFounder && !hasMessages && (await NODES_KEY.get(registry)).length === 0) {
      // The first start was interrupted before it had installed the triggers. The application may have written since.
      await this.publishInitialDigests(registry, await readSeedDigests());
      this.isSeed = true;
    }
    if (this.isSeed) {
      return this.runtime.log[options.isAuxiliary ? "debug" : "info"]("started a new cluster", { cluster: cluster.id });
    }
    const hasFullHistory = streamStates.every(({ firstSequence }) => firstSequence <= 1);
    const isUnused = options.backfill && isEmpty(cluster.rows) && await areUnused(streams, this.signal);
    const rows = await readOwnDigests(cluster);
    const isIncluded = cluster.inStreams && isEmpty(rows);
    const reasons = isIncluded || isUnused ? [] : describeDifferences(rows, cluster.rows, options);
    const hasInitialRows = reasons.length === 0 && !isUnused;
    if (!hasFullHistory) reasons.push("the streams no longer contain all changes since the cluster was created");
    if (reasons.length > 0) throw Object.assign(rowMismatchError(reasons, cluster.inStreams), { hasInitialRows });
  }

  /**
   * Detects writes since the digests were read, which no stream will contain. Call it just before installing triggers.
   */
  beforeCapture(db: Database): void {
    if (this.isSeed && this.reader?.db === db) this.isOutdated = this.reader.isOutdated;
    // The seed node was interrupted during its first installation, and the application may have written since.
    else if (isPartlyInstalled(db)) this.isOutdated = true;
  }

  /**
   * Returns true if triggers may be installed in batches. During a first installation, writes between two batches are not
   * captured. Only the seed node can allow that, because its rows define the initial state of the cluster.
   */
  allowsBatches(db: Database): boolean {
    return hasInternalTables(db) || (this.isSeed && this.reader?.db === db);
  }

  /**
   * Compares the cluster IDs in the database and the registry, and copies the ID to whichever has none. Then acquires
   * the node's ID partition, if it needs one.
   * @throws MarmotError (refused) if the cluster IDs differ
   */
  async joinCluster(db: Database, broker: Broker, node: JoiningNode, needsPartition = true): Promise<void> {
    const { retryDatabase } = this;
    const { registry } = broker;
    if (!supportsKeys(registry)) return;
    const localId = await retryDatabase(() => readMetadata(db, CLUSTER_ID_METADATA_KEY));
    const initialDigests = localId === undefined
      ? await retryDatabase(() => readMetadata(db, INITIAL_DIGESTS_METADATA_KEY))
      : undefined;
    const former = await retryDatabase(() => ({ ...readInitialSettings(db), ...readSettings(db) }));
    const hasKeylessSetting = await retryDatabase(() => readKeylessMode(db)) !== undefined;
    // A cluster whose registry was lost keeps its setting.
    this.keylessTables ||= hasKeylessSetting;
    if (initialDigests !== undefined) await this.runDeferredAdmission(db, JSON.parse(initialDigests), broker);
    const hasActions = await retryDatabase(() => readMetadata(db, DELETE_ACTIONS_KEY)) !== undefined;
    const fallbackEntry = {
      id: localId ?? this.newId(),
      rows: null,
      inStreams: false,
      deleteActions: hasActions || undefined,
      keyless: this.keylessTables || undefined,
    };
    const cluster = (await CLUSTER_KEY.setIfAbsent(registry, fallbackEntry))!;
    const { id } = cluster;
    if (localId === undefined) {
      if (this.keylessTables && !cluster.keyless) {
        // The node expected to create the cluster, but only the operator may change an existing one.
        await retryDatabase(() => node.discardKeylessTables());
        this.keylessTables = false;
      }
      await retryDatabase(() => node.inCommitWindow(() => writeMetadata(db, CLUSTER_ID_METADATA_KEY, id)));
    } else if (localId !== id) throw wrongClusterError();
    if (cluster.deleteActions && !hasActions) {
      await retryDatabase(() => node.inCommitWindow(() => writeMetadata(db, DELETE_ACTIONS_KEY, "1")));
    }
    if (this.isOutdated) await this.updateInitialDigests(db, registry);
    rmSync(this.foundingPath, { force: true });
    const { merge, readOnly, usesLease } = this.options;
    // The steps are independent, and each takes a round trip.
    await Promise.all([
      this.agreeSchemaMode(registry, cluster.schema),
      merge !== undefined && agreeMergePolicy(registry, cluster).then((policy) => this.warnIfMergeDiffers(policy)),
      this.initialIds.warnIfOptionDiffers(registry),
      readOnly !== true && needsPartition &&
      this.idAllocator.acquirePartition(registry, node, former, usesLease && cluster.autoincrement?.all),
    ]);
    await this.followSettings(db, registry, cluster, node);
  }

  /** Enables the switches that the cluster has before the node reads the streams, and follows later changes. */
  private async followSettings(
    db: Database,
    registry: Registry,
    cluster: ClusterEntry,
    node: JoiningNode,
  ): Promise<void> {
    const { options, runtime, problems, retryDatabase } = this;
    this.following?.abort();
    const signal = AbortSignal.any([(this.following = new AbortController()).signal, this.signal]);
    const follower = new SettingsFollower(registry, { db, node, runtime, problems, signal, retryDatabase });
    const followSwitch = (name: keyof ClusterEntry, enable: () => void, isRequested?: boolean) =>
      cluster[name] ? enable() : follower.followSwitch(CLUSTER_KEY, name, enable, isRequested);
    follower.start();
    await followTablePatterns(follower, options);
    if (await retryDatabase(() => readKeylessMode(db)) === undefined) {
      followSwitch("keyless", () => {
        this.keylessTables = true;
        node.reinstallWith({ keylessTables: true });
      });
    }
    for (const setting of MIRROR_SETTINGS) {
      const hasMirrors = await retryDatabase(() => areMirrorsEnabled(db, setting));
      const isRequested = hasMirrors ||
        (setting === "computedIndexes"
          ? (options.virtualTables || cluster.virtualTables) && !cluster.triggeredTables
          : options.virtualTables && options[setting]);
      const enable = () => void (hasMirrors || node.engine.requestMirrors(setting));
      followSwitch(setting, enable, isRequested);
    }
    if (await retryDatabase(() => usesLegacyNames(db))) {
      followSwitch("allNames", () => node.reinstallWith({ allNames: true }), true);
    }
  }

  /**
   * Runs a deferred admission check.
   * @throws AdmissionError if the database may not join. The changes that it has captured are then of no use.
   */
  private async runDeferredAdmission(db: Database, rows: TableDigests | null, broker: Broker): Promise<void> {
    await this.proposeSettings(db);
    const readDigests = () => Promise.resolve(rows);
    const readOwnDigests = async ({ keyless }: ClusterEntry) =>
      keyless || rows === null || this.options.rowidTables
        ? rows
        : await this.retryDatabase(() => omitKeylessTables(db, rows));
    await this.admit(broker, readDigests, readOwnDigests).catch((error) => {
      if (error instanceof BrokerUnreachableError || !(error instanceof MarmotError)) throw error;
      throw new AdmissionError(`${error.message} ${CLEANUP_ADVICE}`, error.exitCode, { cause: error });
    });
  }

  /** Creates the cluster and returns its registry entry, which is another node's if that node wrote first. */
  private async createCluster(
    registry: Registry,
    streamStates: readonly { readonly lastSequence: number }[],
    readSeedDigests: () => Promise<TableDigests | null>,
  ): Promise<ClusterEntry> {
    if (streamStates.some(({ lastSequence }) => lastSequence > 0)) {
      throw rowMismatchError(["the cluster predates cluster IDs and has no record of its initial rows"], false);
    }
    const proposedEntry = this.proposedEntry ??= await this.buildClusterEntry(readSeedDigests);
    writeFileAtomic(this.foundingPath, proposedEntry.id);
    return (await CLUSTER_KEY.setIfAbsent(registry, proposedEntry))!;
  }

  private async buildClusterEntry(readSeedDigests: () => Promise<TableDigests | null>): Promise<ClusterEntry> {
    const { mode, tables } = this.initialSettings.merge;
    const { backfill, defaultSchema, shards = 1, schema = this.initialSettings.schema, merge = mode } = this.options;
    const rows = await readSeedDigests();
    return {
      id: this.newId(),
      rows,
      inStreams: backfill || isEmpty(rows),
      virtualTables: this.options.virtualTables || this.initialSettings.virtualTables,
      computedIndexes: this.options.virtualTables || this.initialSettings.virtualTables,
      triggeredTables: this.options.virtualTables && this.options.triggeredTables || undefined,
      schema: chooseSchemaSetting(
        { schema, defaultSchema, shards, hasMigrationTool: this.hasMigrationTool },
        this.runtime.log,
      ),
      merge,
      autoincrement: this.initialIds.proposed,
      allNames: true,
      rowsHaveAllNames: true,
      deleteActions: shards === 1 || undefined,
      mergeTables: tables.length > 0 ? tables : undefined,
      keyless: this.keylessTables || undefined,
    };
  }

  /**
   * Stores the first node's schema mode if none is set, and warns if --schema differs. `marmot schema` changes the
   * mode.
   */
  private async agreeSchemaMode(registry: Registry, seedMode: SchemaSetting | undefined): Promise<void> {
    const setting = seedMode === undefined
      ? await SCHEMA_SETTING_KEY.get(registry)
      : await SCHEMA_SETTING_KEY.setIfAbsent(registry, seedMode);
    const agreed = toSchemaMode(setting);
    const { schema } = this.options;
    if (schema === undefined || schema === agreed) return;
    this.runtime.log.warn(`ignoring --schema ${schema}; the cluster uses a different schema mode`, {
      schema: agreed,
      change: `\`marmot schema ${schema}\``,
    });
  }

  private warnIfMergeDiffers({ mode }: MergePolicy = ROW_POLICY): void {
    const { merge } = this.options;
    if (merge === mode) return;
    this.runtime.log.warn(`ignoring --merge ${merge}; the cluster uses a different merge mode`, {
      merge: mode,
      change: `\`marmot merge --by ${merge}\``,
    });
  }

  /**
   * Recomputes the cluster's initial digests after the application wrote between the first read and trigger
   * installation. Writes during this second read are harmless, because they are captured and reach the streams.
   */
  private async updateInitialDigests(db: Database, registry: Registry): Promise<void> {
    await this.publishInitialDigests(registry, null);
    await this.publishInitialDigests(registry, await this.readWithTimeout(await this.newReader(db)));
    this.isOutdated = false;
  }

  private async publishInitialDigests(registry: Registry, rows: TableDigests | null): Promise<void> {
    const inStreams = this.options.backfill || isEmpty(rows);
    await CLUSTER_KEY.update(registry, (cluster) => ({ ...cluster!, rows, inStreams }));
  }

  private newId(): string {
    return bytesToHex(this.runtime.random.bytes(16));
  }

  private newReader(db: Database): Promise<ContentDigestReader> {
    const { keylessTables, legacyNames } = this;
    const options = { ...this.options, legacyNames };
    const { rowidTables } = options;
    return this.retryDatabase(() => new ContentDigestReader(db, options, rowidTables, keylessTables && !rowidTables));
  }

  /** Rereads the digests until no write occurs during a read. The application may still be creating its tables. */
  private async readUntilStable(reader: ContentDigestReader): Promise<TableDigests> {
    for (;;) {
      const rows = await this.read(reader);
      if (!reader.isOutdated) return rows;
    }
  }

  private read(reader: ContentDigestReader, betweenBatches = () => {}): Promise<TableDigests> {
    return reader.read(this.retryDatabase, async () => {
      betweenBatches();
      await this.runtime.clock.sleep(0, this.signal);
    });
  }

  /** Reads the digests, or returns null on timeout. */
  private async readWithTimeout(reader: ContentDigestReader): Promise<TableDigests | null> {
    const { clock } = this.runtime;
    const deadline = clock.now() + INITIAL_READ_TIMEOUT_MS;
    const timeout = new Error("reading the table digests timed out");
    try {
      return await this.read(reader, () => {
        if (clock.now() > deadline) throw timeout;
      });
    } catch (error) {
      if (error !== timeout) throw error;
      return null;
    }
  }
}

/** Stores the first node's merge policy if the cluster has none yet, and returns the policy, if any. */
function agreeMergePolicy(registry: Registry, cluster: ClusterEntry): Promise<MergePolicy | undefined> {
  const initial = { mode: cluster.merge ?? "row", tables: cluster.mergeTables ?? [] };
  if (isSamePolicy(initial, ROW_POLICY)) return MERGE_POLICY_KEY.get(registry);
  return MERGE_POLICY_KEY.setIfAbsent(registry, initial);
}

/** Rejects a change in the number of shards, because published changes are already assigned to shards. */
export function requireShards(db: Database, shards: number): void {
  const stored = hasInternalTables(db) ? readMetadata(db, "shards") : undefined;
  if (stored === undefined || Number(stored) === shards) return;
  throw new MarmotError(
    `Cannot start with ${shards} shards: this database was replicated with ${stored}. Use --shards ${stored}.`,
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

function omitKeylessTables(db: Database, rows: TableDigests): TableDigests {
  const keyless = [...readSchema(db, false, true).tables].filter(([, table]) => hasDerivedKey(table));
  const names = new Set(keyless.map(([name]) => name));
  return Object.fromEntries(Object.entries(rows).filter(([name]) => !names.has(name)));
}

function isEmpty(rows: TableDigests | null): boolean {
  return rows !== null && Object.keys(rows).length === 0;
}

/** Describes how two sets of digests differ, ignoring tables that this node excludes. */
function describeDifferences(
  local: TableDigests | null,
  initial: TableDigests | null,
  patterns: TablePatterns,
): string[] {
  if (local === null) return ["the initial rows of this database are unknown"];
  if (initial === null) return ["the initial rows of the cluster are unknown"];
  const tables = new Set([...Object.keys(local), ...Object.keys(initial)]);
  const descriptions = [...tables].filter((table) => getExclusionReason(table, patterns) === undefined).flatMap(
    (table) => {
      const [localDigest, clusterDigest] = [local[table] ?? [0, 0], initial[table] ?? [0, 0]];
      if (localDigest[0] !== clusterDigest[0]) {
        return [
          `${table} has ${localDigest[0]} rows in this database but initially had ${clusterDigest[0]} in the cluster`,
        ];
      }
      return localDigest[1] === clusterDigest[1]
        ? []
        : [`the ${localDigest[0]} rows of ${table} have different contents`];
    },
  );
  if (descriptions.length <= MAX_LISTED_TABLES) return descriptions;
  return [...descriptions.slice(0, MAX_LISTED_TABLES), `${descriptions.length - MAX_LISTED_TABLES} more tables differ`];
}

function rowMismatchError(reasons: readonly string[], canJoinEmpty: boolean): MarmotError {
  const empty = canJoinEmpty
    ? "or start with an empty database, which will receive all rows"
    : "or create a new cluster with --backfill on its first node, so that other nodes can start with an empty database";
  return new RowMismatchError(
    "Cannot join the cluster on this broker: this database does not match the cluster's initial rows " +
      `(${reasons.join("; ")}). ${CLONE_ADVICE}; ${SEPARATE_CLUSTER_ADVICE}; ${empty}.`,
    EXIT.refused,
  );
}

export function wrongClusterError(): MarmotError {
  return new MarmotError(
    "Cannot join the cluster on this broker: this database belongs to a different cluster. " +
      `Use the broker address and prefixes of its own cluster, or ${SEPARATE_CLUSTER_ADVICE}. If its cluster is permanently lost, ` +
      "keep a copy of the database, delete the file, and start the node again with the same options. It will then fetch " +
      'this cluster\'s database (see "Rejoin nodes from a previous cluster" in docs/operate/recover.md).',
    EXIT.refused,
  );
}

/**
 * Returns true if a stream contains, or has lost, any message other than the marker that each publisher sends first.
 * @param cursor the sequence after which to look
 */
export async function hasChanges(stream: ChangeStream, signal: AbortSignal, cursor = 0): Promise<boolean> {
  const { firstSequence, lastSequence } = await queryStream(() => stream.state());
  if (lastSequence <= cursor) return false;
  if (firstSequence > cursor + 1) return true;
  const subscription = await queryStream(() => stream.subscribe(cursor + 1));
  try {
    for (let sequence = 0; sequence < lastSequence;) {
      const messages = await queryStream(() => subscription.take(READ_BATCH_BYTES, signal));
      if (messages.some(({ data }) => !isMarker(data))) return true;
      sequence = messages.at(-1)!.sequence;
    }
    return false;
  } finally {
    await subscription.close();
  }
}

async function areUnused(streams: readonly ChangeStream[], signal: AbortSignal): Promise<boolean> {
  for (const stream of streams) {
    if (await hasChanges(stream, signal)) return false;
  }
  return true;
}

function isMarker(message: Uint8Array): boolean {
  // The subscriber reports a message that this version cannot read.
  const decoded = unlessFailing(() => decodeMessage(message), (error) => error instanceof MessageFormatError);
  return decoded !== undefined && decoded.number <= 1;
}

export function readLastSequences(streams: readonly ChangeStream[]): Promise<number[]> {
  return Promise.all(streams.map(async (stream) => (await queryStream(() => stream.state())).lastSequence));
}

/** Runs a stream request, and converts unclassified failures to BrokerUnreachableError so that they are retried. */
async function queryStream<T>(request: () => Promise<T>): Promise<T> {
  try {
    return await request();
  } catch (error) {
    if (error instanceof MarmotError) throw error;
    throw new BrokerUnreachableError(`Cannot query the streams: ${errorMessage(error)}`, {
      cause: error,
    });
  }
}
