/** Defines what the write lease uses of the replication loop's other components. */
import type { Broker } from "../../core/broker_interface.ts";
import type { IdSequences } from "../../sqlite/metadata/id_partitions.ts";
import type { ParkedTable } from "../../sqlite/metadata/parked_changes.ts";
import type { SentLog } from "../../state/sent_log.ts";
import type { Activity, MigrationState } from "./migration_state.ts";
import type { EngineComponents } from "../repair/context.ts";
import type { Subscriber } from "../stream/subscriber.ts";

/** See engine.ts. */
export interface LeaseEngine extends EngineComponents {
  readonly nodeId: string;
  readonly parkedTables: readonly ParkedTable[];
  readonly dataVersion: number;
  readonly ids: IdSequences;
  readonly sentLogs: readonly SentLog[];
  restartPublishers(reason: string): void;
  writeWithInstalledSchema(write: () => void): void;
}

/** See broker_link.ts. */
export interface LeaseLink {
  readonly broker: Broker | undefined;
  readonly isConnected: boolean;
  readonly subscribers: readonly Subscriber[];
}

/** See capture_scheduler.ts. */
export interface LeaseCapture {
  readonly scans: number;
  readonly scansWithChanges: number;
  requestScan(): void;
  requestImmediateScan(): void;
}

/** See migration/migrations.ts. */
export interface LeaseMigrations {
  readonly state: MigrationState;
  readonly needsLease: boolean;
  /** The last time at which a migration has advanced. */
  readonly progressAt: number;
  allows(activity: Activity): boolean;
  /** Sends the messages that are due. Call it during this node's turn, between batches. */
  advance(now: number, turn: MigrationTurn): void;
}

export interface MigrationTurn {
  readonly ticket: number;
  /** True if a command or a request that may have further steps is running. */
  readonly isWorkRunning: boolean;
  /** True if other work waits for the migration. */
  readonly isAwaited: boolean;
}
