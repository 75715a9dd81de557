/** Stores which of this node's write lease tickets are known to have no unconfirmed writes. */
import type { Database } from "../../core/database_interface.ts";
import { readMetadata, writeMetadata } from "../catalog/internal_tables.ts";

const SETTLED_TICKET_KEY = "settled ticket";

export function readSettledTicket(db: Database): number {
  return Number(readMetadata(db, SETTLED_TICKET_KEY) ?? 0);
}

export function writeSettledTicket(db: Database, ticket: number): void {
  writeMetadata(db, SETTLED_TICKET_KEY, String(ticket));
}
