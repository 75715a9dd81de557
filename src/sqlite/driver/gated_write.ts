/** Begins a write transaction during which other processes wait to read. See docs/internals/schema.md#the-reader-gate. */
import type { Database } from "../../core/database_interface.ts";
import { closeWalToReaders } from "../../runtime/wal_read_locks.ts";
import { BusyError, sqliteProblem } from "./connection.ts";

/** SQLite fails a reader of a WAL after waiting for ten seconds, whatever its busy timeout. */
const MAX_CLOSED_MS = 5_000;
/** How long writes wait for the application's open transactions before they proceed without the gate. */
export const PATIENCE_MS = 1_000;
const RETRY_MS = 10;

export interface GateRequest {
  /** See `OpenTransactions.getDescriptor`. */
  readonly descriptor: number | undefined;
  /** False if the write must proceed even while the application has a transaction open. */
  readonly mayWait: boolean;
}

/**
 * Implements `Database.beginGated`.
 * @param timeoutMs how long to block the thread before it throws a busy error
 */
export function beginGated(db: Database, request: GateRequest, timeoutMs = 0): Disposable | undefined {
  for (const deadline = performance.now() + Math.min(timeoutMs, PATIENCE_MS);;) {
    try {
      if (db.beginExclusive?.(0)) return new DisposableStack();
      return request.descriptor === undefined ? undefined : beginInWal(db, request.descriptor);
    } catch (error) {
      if (sqliteProblem(error) !== "busy") throw error;
      if (!request.mayWait) return undefined;
      if (performance.now() >= deadline) throw error;
    }
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, RETRY_MS);
  }
}

function beginInWal(db: Database, descriptor: number): Disposable | undefined {
  const gate = closeWalToReaders(descriptor, () => db.walGuard?.beginRead());
  if (gate === "busy") throw new BusyError("the application is inside a transaction");
  if (gate === undefined) return undefined;
  using stack = new DisposableStack();
  stack.use(gate);
  stack.defer(() => db.beforeStatement = undefined);
  db.exec("BEGIN IMMEDIATE");
  // Opening early also ends the guard's read. That is safe, because only a writer with read lock 0 resets the WAL.
  const deadline = performance.now() + MAX_CLOSED_MS;
  db.beforeStatement = () => {
    if (performance.now() >= deadline) gate.dispose();
  };
  return stack.move();
}
