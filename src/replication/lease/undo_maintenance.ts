/** Decides when a node saves undo records, and deletes those that no acknowledgement will. */
import type { Database } from "../../core/database_interface.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import { listUndoTables } from "../../sqlite/changelog/undo_log.ts";
import { sqliteProblem, transaction } from "../../sqlite/driver/connection.ts";
import type { InstallRequest } from "../../sqlite/install/install.ts";
import { isLeaseInUse, listOpenTickets } from "../../wire/lease_records.ts";
import type { CommitWindowRunner } from "../repair/context.ts";
import type { LeaseEngine, LeaseLink } from "./context.ts";
import type { NodeWriteLease } from "./write_lease.ts";

/** The triggers slow down every new connection, but adding them delays a write. They outlast the work by this time. */
const KEEP_TRIGGERS_MS = 600_000;
const PRUNE_INTERVAL_MS = 10_000;
const PRUNE_RETRY_MS = 250;

export interface UndoMaintenanceOptions {
  readonly db: Database;
  readonly engine: LeaseEngine & { readonly isReadOnly: boolean };
  readonly link: LeaseLink;
  readonly lease: Pick<NodeWriteLease, "waiters" | "running" | "mayHaveUnconfirmed">;
  readonly inCommitWindow: CommitWindowRunner;
}

export class UndoMaintenance {
  private nextPruneAt = 0;
  /** The last time at which this node had leased work. The start counts too, because earlier work is unknown. */
  private workedAt: number | undefined;

  constructor(private readonly options: UndoMaintenanceOptions) {}

  /** Returns the settings that must be installed, if any. */
  step(now: number, mustNotWrite: boolean): Pick<InstallRequest, "usesLease" | "undo"> | undefined {
    const { engine, link, lease } = this.options;
    const origins = link.subscribers[0]?.origins ?? engine.applier.getAcceptanceState(0);
    // A request that waits for another holder may yet be forwarded. A migration takes the lease without a waiter.
    const hasWork = lease.running.size > 0 ||
      (lease.waiters.size > 0 && listOpenTickets(origins)[0]?.origin === engine.nodeId);
    if (this.workedAt === undefined || hasWork || lease.mayHaveUnconfirmed) this.workedAt = now;
    if (!engine.installed.hasUndoTriggers) {
      if (hasWork && !mustNotWrite) return { undo: true };
      if (engine.installed.hasUndo || engine.isReadOnly) return undefined;
      return isLeaseInUse(origins) ? { usesLease: true } : undefined;
    }
    if (now < this.nextPruneAt || mustNotWrite) return undefined;
    this.nextPruneAt = now + this.pruneUnchangedTables();
    // A node that is cut off may have to resync, which uses the records too.
    const isUnused = now - this.workedAt >= KEEP_TRIGGERS_MS && link.isConnected && !engine.capture.hasUnread(0);
    return isUnused ? { undo: false } : undefined;
  }

  /** A statement such as INSERT OR IGNORE can save a row without adding an entry. Returns the delay until the next call. */
  private pruneUnchangedTables(): number {
    const { db, engine: { installed, mapping }, inCommitWindow } = this.options;
    const list = () =>
      schemaVersion(db) !== installed.version
        ? []
        : listUndoTables(db).filter((name) => mapping.logs.get(name)?.lowest() === undefined);
    try {
      if (transaction(db, "DEFERRED", list).length === 0) return PRUNE_INTERVAL_MS;
      inCommitWindow(() =>
        transaction(db, "IMMEDIATE", () => list().forEach((name) => mapping.undoLogs.get(name)?.prune()))
      );
      return PRUNE_INTERVAL_MS;
    } catch (error) {
      if (sqliteProblem(error) !== "busy") throw error;
      return PRUNE_RETRY_MS;
    }
  }
}
