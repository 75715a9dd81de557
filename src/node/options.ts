/** What a program, or the command line, says of the node that it starts, and what it gets. */
import type { ArrivedTransaction, ChangesOptions } from "./change_feed.ts";
import type { Broker } from "../core/broker_interface.ts";
import { DEFAULT_SHARDS } from "../core/defaults.ts";
import type { MarmotError } from "../core/errors.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { ListedNode } from "../cluster/node_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { SchemaMode } from "../schema/cluster_schema.ts";
import type { SnapshotPlan } from "../backup/snapshot/scheduler.ts";
import type { NodeStatus } from "../state/status.ts";
import type { TablePatterns } from "../core/table_filter.ts";

export const DEFAULTS = {
  create: false,
  heal: true,
  wal: false,
  backfill: false,
  rowidTables: false,
  include: [],
  exclude: [],
  fixedColumns: [],
  shards: DEFAULT_SHARDS as number,
} as const;

/** A running node. */
export interface Node {
  /** 32 hex digits, made once and kept in the database */
  readonly id: string;
  readonly dbPath: string;
  status(): NodeStatus;
  /** of each shard the last sequence that was applied, as in the status, but cheap enough to be asked all the time */
  cursors(): readonly number[];
  /**
   * all nodes of the cluster, as they say themselves; rejects while the broker is away. With `recent`, for who asks again and
   * again, as they said some seconds ago, if anybody has asked them
   */
  nodes(options?: { readonly recent?: boolean }): Promise<readonly ListedNode[]>;
  /** resolves when all that was committed before the call was read back from the stream */
  settled(signal?: AbortSignal): Promise<void>;
  /**
   * What arrives from other nodes, in order, until the node stops. Each transaction comes once; one that was not dealt with
   * when this process ended comes again, if the next one goes on from the last that was (`since`).
   */
  changes(options?: ChangesOptions): AsyncIterable<ArrivedTransaction>;
  /** publishes what is captured if the broker is there, and lets go of everything */
  stop(): Promise<void>;
  /** resolves when the node can't go on by itself: another process has its identity */
  readonly failed: Promise<MarmotError>;
}

/** What is left out is as on the command line: no switch set, all tables, one shard. */
export interface NodeOptions extends Partial<TablePatterns> {
  readonly dbPath: string;
  /** start with an empty database where there is no file */
  readonly create?: boolean;
  /** switch the database to WAL */
  readonly wal?: boolean;
  /** first start: publish the rows that are there */
  readonly backfill?: boolean;
  /** capture tables without a primary key by their rowid */
  readonly rowidTables?: boolean;
  /** as many as the broker has streams */
  readonly shards?: number;
  /** ids in a block, of those that the database assigns: an even number; the first node decides for all */
  readonly idBlock?: number | undefined;
  /** do changes of the schema travel? The first node decides for all; "local" where it says nothing */
  readonly schema?: SchemaMode | undefined;
  /** a batch of other nodes that would hold the write lock for longer, ms, is applied in several transactions; else in one */
  readonly maxLockMs?: number | undefined;
  /** Maximum number of entries in the conflict log. */
  readonly conflictLimit?: number | undefined;
  /** Maximum total size of the rows in the conflict log. */
  readonly conflictBytes?: number | undefined;
  /** when the streams no longer have what this node needs, it gets its state from another one; otherwise it stops by name */
  readonly heal?: boolean;
  /** the nodes of a cluster that have it make snapshots in turns */
  readonly snapshots?: SnapshotPlan | undefined;
  /** without `snapshots` the broker keeps the two newest; so much time is between two, ms, an hour when left out */
  readonly snapshotEveryMs?: number | undefined;
  /** all tables are compared so often, ms, unless nobody has written, by one node for all; a day when left out */
  readonly verifyEveryMs?: number | undefined;
  /** called again later when it rejects with BrokerUnreachableError */
  connect(place: NodePlace, signal: AbortSignal): Promise<Broker>;
  readonly runtime: Runtime;
  /** ends a start that is still waiting */
  readonly signal?: AbortSignal;
}

/** With what was left out. */
export type Settings =
  & NodeOptions
  & Required<
    Omit<
      NodeOptions,
      | "signal"
      | "idBlock"
      | "schema"
      | "maxLockMs"
      | "snapshots"
      | "snapshotEveryMs"
      | "verifyEveryMs"
      | "conflictLimit"
      | "conflictBytes"
    >
  >;
