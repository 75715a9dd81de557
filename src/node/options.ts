/** Defines the options for starting a node and the interface of a running node. */
import type { ArrivedTransaction, ChangesOptions } from "./change_feed.ts";
import type { Broker } from "../core/broker_interface.ts";
import { DEFAULT_SHARDS } from "../core/defaults.ts";
import type { MarmotError } from "../core/errors.ts";
import type { Problems } from "../core/problems.ts";
import type { WriteLease } from "../core/write_lease_interface.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { SchemaMode, SchemaSetting } from "../schema/cluster_schema.ts";
import type { SnapshotPlan } from "../snapshot/scheduler.ts";
import type { NodeStatus } from "../state/status.ts";
import type { ReplicationSettings } from "../replication/settings.ts";
import type { IdMode } from "../sqlite/metadata/autoincrement_policy.ts";
import type { MergeMode } from "../sqlite/metadata/merge_policy.ts";

export const DEFAULTS = {
  create: false,
  heal: true,
  wal: false,
  backfill: false,
  rowidTables: false,
  virtualTables: false,
  triggeredTables: false,
  readOnly: false,
  include: [],
  exclude: [],
  fixedColumns: [],
  shards: DEFAULT_SHARDS as number,
} as const;

/** What the library's `Node` takes unchanged from the running node. */
export interface NodeBase {
  /** The node ID: 32 hexadecimal digits, generated once and stored in the database. */
  readonly id: string;
  readonly dbPath: string;
  status(): NodeStatus;
  /** Returns the last applied sequence of each shard. It is much cheaper than `status`, so it can be polled. */
  cursors(): readonly number[];
  /**
   * Polls all nodes of the cluster for their status. Rejects while the broker is unreachable. With `recent`, it may
   * reuse a result that is a few seconds old, which suits frequent callers.
   */
  nodes(options?: { readonly recent?: boolean }): Promise<readonly ListedNode[]>;
  /**
   * Yields the transactions received from other nodes, in order and once each, until the node stops. To resume after a
   * restart, pass the ID of the last processed transaction as `since`.
   */
  changes(options?: ChangesOptions): AsyncIterable<ArrivedTransaction>;
  /**
   * Runs `action` while this node holds the cluster's write lease, and resolves with its result once its writes are
   * confirmed. It sees all earlier confirmed writes. Calls on one node share the lease and can overlap.
   * @param action receives a signal that is aborted if the lease is lost
   * @throws LeaseUnavailableError if `action` has not started, or OutcomeUnknownError if its writes were not confirmed
   */
  withWriteLease<T>(
    action: (lost: AbortSignal) => T | Promise<T>,
    options?: { readonly signal?: AbortSignal },
  ): Promise<T>;
  /** Publishes pending changes if the broker is reachable, then releases all resources. */
  stop(): Promise<void>;
  /** Resolves if the node fails permanently, for example because another process is using its node ID. */
  readonly failed: Promise<MarmotError>;
}

/** A running node. */
export interface Node extends NodeBase {
  /** Resolves when everything committed before the call has been published and read back from the stream. */
  settled(signal?: AbortSignal): Promise<void>;
  /** See `waitUntilInSync`. */
  inSync(signal: AbortSignal): Promise<void>;
  readonly writeLease: WriteLease;
  /** See `ConflictRecorder.contestedRows`. */
  readonly contestedRows: ReadonlyMap<string, number>;
  /** The problems that `status` reports. */
  readonly problems: Problems;
}

/** Options for a node. The defaults match the command line: all tables, one shard, and no optional flags. */
export interface NodeOptions extends Partial<ReplicationSettings> {
  readonly dbPath: string;
  /** Create an empty database if the file does not exist. */
  readonly create?: boolean;
  /** Switch the database to WAL mode. */
  readonly wal?: boolean;
  /** Make the whole cluster replicate the full-text and R-tree tables that have their own content, permanently. */
  readonly virtualTables?: boolean;
  /** The number of shards, which must equal the broker's number of streams. */
  readonly shards?: number;
  /** Whether Marmot adds AUTOINCREMENT where IDs could collide. The first node sets it. Defaults to "automatic". */
  readonly ids?: IdMode | undefined;
  /** Like `ids`, but an existing cluster with another mode causes no warning. @internal */
  readonly defaultIds?: IdMode | undefined;
  /**
   * True if the application writes under the lease, so that a new cluster can give its rows consecutive IDs.
   * @internal
   */
  readonly usesLease?: boolean | undefined;
  /** The number of row IDs in a block, which must be even. The first node sets it for the cluster. */
  readonly idBlock?: number | undefined;
  /** Whether schema changes are replicated. The first node sets it for the cluster. See `chooseSchemaSetting`. */
  readonly schema?: SchemaMode | undefined;
  /** Like `schema`, but an existing cluster with another mode causes no warning. @internal */
  readonly defaultSchema?: SchemaSetting | undefined;
  /** Whether an update replicates its changed columns or its whole row. The first node sets it for the cluster. */
  readonly merge?: MergeMode | undefined;
  /** Maximum number of entries in the conflict log. */
  readonly conflictLimit?: number | undefined;
  /** Maximum total size of the rows in the conflict log. */
  readonly conflictBytes?: number | undefined;
  /** Resync from another node after falling behind the stream's retention window. If false, the shard stops instead. */
  readonly heal?: boolean;
  /** Where and how often to store snapshots. Nodes that have this option take turns. */
  readonly snapshots?: SnapshotPlan | undefined;
  /**
   * The interval between snapshots cached in the broker, which keeps the two newest. Only used without `snapshots`.
   * Defaults to one hour.
   */
  readonly snapshotEveryMs?: number | undefined;
  /** The interval at which one node verifies all tables, unless the cluster has been idle. Defaults to one day. */
  readonly verifyEveryMs?: number | undefined;
  /** Connects to the broker. It is called again later if it rejects with BrokerUnreachableError. */
  connect(place: NodePlace, signal: AbortSignal): Promise<Broker>;
  readonly runtime: Runtime;
  /** Aborts a start that is still waiting. */
  readonly signal?: AbortSignal;
}

/** What only the command line provides, because it receives the signals. */
export interface StopOptions {
  /** Called by a stop with pending changes, which waits for the broker until the returned signal is aborted, if any. */
  readonly useGracePeriod?: () => AbortSignal | undefined;
}

/** Node options with the defaults applied. */
export type Settings = NodeOptions & StopOptions & Required<Pick<NodeOptions, keyof typeof DEFAULTS>>;
