/** Stores which of this node's write lease tickets are known to have no unconfirmed writes. */
import type { Database } from "../../core/database_interface.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";

const SETTLED_TICKET_KEY = "settled ticket";
/** Holds the node's ID, so that it does not apply to a clone. Since version 0.14. */
const IDLE_HOLDER_KEY = "idle holder";

export function readSettledTicket(db: Database): number {
  return Number(readMetadata(db, SETTLED_TICKET_KEY) ?? 0);
}

export function writeSettledTicket(db: Database, ticket: number): void {
  writeMetadata(db, SETTLED_TICKET_KEY, String(ticket));
}

/** Returns true if no leased work has been admitted since all of this node's work was confirmed. */
export function readIdleRecord(db: Database, nodeId: string): boolean {
  return readMetadata(db, IDLE_HOLDER_KEY) === nodeId;
}

export function writeIdleRecord(db: Database, nodeId: string, isIdle: boolean): void {
  writeMetadata(db, IDLE_HOLDER_KEY, isIdle ? nodeId : "");
}
