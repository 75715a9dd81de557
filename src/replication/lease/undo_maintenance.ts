/** Decides when a node starts to save undo records, and deletes those that no acknowledgement will. */
import type { Database } from "../../core/database_interface.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import { listUndoTables } from "../../sqlite/changelog/undo_log.ts";
import { sqliteProblem, transaction } from "../../sqlite/driver/connection.ts";
import { isLeaseInUse } from "../../wire/lease_records.ts";
import type { CommitWindowRunner } from "../repair/context.ts";
import type { LeaseEngine, LeaseLink } from "./context.ts";

const PRUNE_INTERVAL_MS = 10_000;
const PRUNE_RETRY_MS = 250;

export interface UndoMaintenanceOptions {
  readonly db: Database;
  readonly engine: LeaseEngine & { readonly isReadOnly: boolean };
  readonly link: LeaseLink;
  readonly inCommitWindow: CommitWindowRunner;
}

export class UndoMaintenance {
  private nextPruneAt = 0;

  constructor(private readonly options: UndoMaintenanceOptions) {}

  /**
   * Returns true if the undo triggers must be installed. A node needs them even if only others run leased work, because
   * it may be stopped at any time and then resync past that work.
   */
  step(now: number, mustNotWrite: boolean): boolean {
    const { engine, link } = this.options;
    if (engine.installed.hasUndo) {
      if (now >= this.nextPruneAt && !mustNotWrite) this.nextPruneAt = now + this.pruneUnchangedTables();
      return false;
    }
    if (engine.isReadOnly) return false;
    const origins = link.subscribers[0]?.origins ?? engine.applier.getAcceptanceState(0);
    return isLeaseInUse(origins);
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
