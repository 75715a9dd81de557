/**
 * Lets the reports of a running node read on the node's own connection. A new connection must parse the whole schema,
 * which takes longer than the report if there are many tables.
 */
import type { Database } from "../core/database_interface.ts";
import { isReplaced, locateReplicated, openDatabase, sqliteProblem } from "../sqlite/driver/connection.ts";

/** The connections of the nodes in this process, by path. */
const shared = new Map<string, Database>();

/**
 * Offers a connection that is never in a transaction between two tasks.
 * @returns A function that withdraws the offer. Call it before closing the connection.
 */
export function shareWithReports(db: Database): () => void {
  shared.set(db.path, db);
  return () => void (shared.get(db.path) === db && shared.delete(db.path));
}

/**
 * Runs `read`, which must not write, on the node's connection if that shows the current file, and otherwise on a new one.
 * @param busyTimeoutMs How long to wait for a lock. The node's connection never waits, so a new one does that.
 */
export function readForReport<T>(path: string, busyTimeoutMs: number, read: (db: Database) => T): T {
  const own = shared.get(locateReplicated(path));
  try {
    if (own !== undefined && !own.isSuspended && !isReplaced(own)) return read(own);
  } catch (error) {
    if (busyTimeoutMs === 0 || sqliteProblem(error) !== "busy") throw error;
  }
  return readOnNewConnection(path, busyTimeoutMs, read);
}

export function readOnNewConnection<T>(path: string, busyTimeoutMs: number, read: (db: Database) => T): T {
  using db = openDatabase(path, { readOnly: true, busyTimeoutMs });
  return read(db);
}
