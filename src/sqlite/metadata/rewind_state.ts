/** Stores which of this node's write lease tickets are known to have no unconfirmed writes. */
import type { Database } from "../../core/database_interface.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";

const SETTLED_TICKET_KEY = "settled ticket";
/** It applies neither to a clone nor after a run of 0.13, which would not have cleared it. Since version 0.14. */
const IDLE_HOLDER_KEY = "idle holder";

export function readSettledTicket(db: Database): number {
  return Number(readMetadata(db, SETTLED_TICKET_KEY) ?? 0);
}

export function writeSettledTicket(db: Database, ticket: number): void {
  writeMetadata(db, SETTLED_TICKET_KEY, String(ticket));
}

/** Names a node, and its publisher's last applied epoch. */
export interface IdleRecord {
  readonly nodeId: string;
  readonly epoch: number;
}

/** Returns true if the node has admitted no leased work since all of it was confirmed in that epoch. */
export function hasIdleRecord(db: Database, { nodeId, epoch }: IdleRecord): boolean {
  return readMetadata(db, IDLE_HOLDER_KEY) === `${nodeId} ${epoch}`;
}

/** Clears the record if none is given. */
export function writeIdleRecord(db: Database, record: IdleRecord | undefined): void {
  writeMetadata(db, IDLE_HOLDER_KEY, record === undefined ? "" : `${record.nodeId} ${record.epoch}`);
}
