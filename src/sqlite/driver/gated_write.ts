/** Begins a write transaction during which other processes wait to read. See docs/internals/schema.md#the-reader-gate. */
import type { Database } from "../../core/database_interface.ts";
import { sqliteProblem } from "./connection.ts";

/** How long writes wait for the application's open transactions before they proceed without the gate. */
export const PATIENCE_MS = 1_000;
const RETRY_MS = 10;

export interface GateRequest {
  /** False if the write must proceed even while the application has a transaction open. */
  readonly mayWait: boolean;
}

/**
 * Implements `Database.beginGated`. It begins no transaction in WAL mode.
 * @param timeoutMs how long to block the thread before it throws a busy error
 */
export function beginGated(db: Database, request: GateRequest, timeoutMs = 0): boolean {
  for (const deadline = performance.now() + Math.min(timeoutMs, PATIENCE_MS);;) {
    try {
      return db.beginExclusive?.(0) ?? false;
    } catch (error) {
      if (sqliteProblem(error) !== "busy") throw error;
      if (!request.mayWait) return false;
      if (performance.now() >= deadline) throw error;
    }
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, RETRY_MS);
  }
}
