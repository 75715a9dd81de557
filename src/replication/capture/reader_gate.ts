/**
 * Decides when Marmot's write transactions keep the readers of a rollback journal out. A migration tool's next step then
 * waits before its first read, instead of failing at its first write. See docs/internals/schema.md#the-reader-gate.
 */
import type { Database } from "../../core/database_interface.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { hasInternalTables } from "../../sqlite/catalog/internal_tables.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import { isSchemaInstalled } from "../../sqlite/install/installed_state.ts";
import { readPendingMigration } from "../../sqlite/metadata/pending_migration.ts";

/** A further step is expected for this long, unless so many commits show that the application is serving. */
const MAX_PAUSE_MS = 15_000;
const SERVING_COMMITS = 50;
/** How long writes wait for the application's open transactions before they proceed without the gate. */
const PATIENCE_MS = 1_000;
const RETRY_MS = 10;

export interface GateRequest {
  /** False if the write must proceed even while the application has a transaction open. */
  readonly mayWait: boolean;
}

export interface ReaderGateOptions {
  /** Returns false if readers must not be delayed. */
  readonly isAllowed: () => boolean;
  /** Returns true if the next write must not wait for open transactions. */
  readonly isUrgent: () => boolean;
  /** Returns true while a schema change awaits its triggers. */
  readonly isInstalling: () => boolean;
}

export class ReaderGate {
  private lastStepAt = -Infinity;
  private commits = 0;
  /** The time of the first attempt since the last step or gated write. */
  private waitingSince: number | undefined;

  constructor(
    private readonly db: Database,
    private readonly clock: Clock,
    private readonly options: ReaderGateOptions,
  ) {
    if (db.beginExclusive === undefined) return;
    // Marmot may have restarted during a series of migrations.
    if (hasInternalTables(db) && (!isSchemaInstalled(db) || readPendingMigration(db))) this.recordStep();
  }

  /** Serves as the `gate` of the connection's transactions. */
  readonly tryBegin = (hasJournalLock: boolean): boolean => {
    // Triggers must not wait for a gap between readers. `JournalLock` queues behind them, and keeps new ones out too.
    if (hasJournalLock && this.options.isInstalling()) return false;
    const request = this.startAttempt();
    const hasBegun = request !== undefined && beginGated(this.db, request);
    if (hasBegun) this.recordWrite();
    return hasBegun;
  };

  private get isActive(): boolean {
    return this.db.beginExclusive !== undefined && this.clock.now() < this.lastStepAt + MAX_PAUSE_MS &&
      this.commits < SERVING_COMMITS && this.options.isAllowed();
  }

  /** Records that the application has changed its schema or its migration history. */
  recordStep(): void {
    [this.lastStepAt, this.commits, this.waitingSince] = [this.clock.now(), 0, undefined];
  }

  recordApplicationCommit(): void {
    this.commits++;
  }

  /** Returns undefined if the next write needs no gate. Call `recordWrite` once it has succeeded. */
  startAttempt(): GateRequest | undefined {
    if (!this.isActive) return undefined;
    const now = this.clock.now();
    this.waitingSince ??= now;
    return { mayWait: now < this.waitingSince + PATIENCE_MS && !this.options.isUrgent() };
  }

  recordWrite(): void {
    this.waitingSince = undefined;
  }
}

/**
 * Begins a write transaction during which other processes wait to read. It begins none in WAL mode.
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
