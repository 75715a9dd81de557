/** Defines what the write lease uses of the replication loop's other components. */
import type { Broker } from "../../core/broker_interface.ts";
import type { ParkedTable } from "../../sqlite/metadata/parked_changes.ts";
import type { EngineComponents } from "../repair/context.ts";
import type { Subscriber } from "../stream/subscriber.ts";

/** See engine.ts. */
export interface LeaseEngine extends EngineComponents {
  readonly nodeId: string;
  readonly parkedTables: readonly ParkedTable[];
  readonly dataVersion: number;
  restartPublishers(reason: string): void;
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
  readonly isHoldingForMigration: boolean;
  requestScan(): void;
  requestImmediateScan(): void;
}
