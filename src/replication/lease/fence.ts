/**
 * Handles the revocation of this node's lease. From the commit that applies it until the ticket is settled, the node
 * publishes and applies nothing. Both facts are in the database, so a crash or a resync cannot skip the rewind.
 */
import type { Condition } from "../../core/problems.ts";
import { transaction } from "../../sqlite/driver/connection.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";
import { readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import { readSettledTicket, writeSettledTicket } from "../../sqlite/metadata/rewind_state.ts";
import { listOpenTickets } from "../../wire/lease_records.ts";
import type { Components } from "./components.ts";

const RECHECK_MS = 250;

export interface FenceOptions
  extends Pick<Components, "db" | "problems" | "lease" | "engine" | "migrations" | "inCommitWindow"> {
  /** Starts the rewind, which ends this session. Returns the reason if it cannot start. */
  readonly rewind: () => string | undefined;
}

export class Fence {
  /** No ticket up to this one has unconfirmed writes, and none may admit more work. */
  settledTicket = 0;
  private readonly rewinding: Condition;

  constructor(private readonly options: FenceOptions) {
    const message = "write lease was revoked; rewinding";
    this.rewinding = options.problems.condition({ subject: "node", message, level: "warn" });
  }

  /** Reads the stored state, and returns true if leased work may have run. Call it after the installation. */
  load(): boolean {
    const { db, engine } = this.options;
    this.settledTicket = readSettledTicket(db);
    // Work is admitted only after its grant has been committed, so that commit records that it may have run.
    const [holder] = listOpenTickets(engine.applier.getAcceptanceState(0));
    const wasHolder = holder?.origin === engine.nodeId && holder.ticket > this.settledTicket;
    const isWithoutWork = engine.applier.getLastAccepted(0, engine.nodeId)?.lease?.withoutWork !== undefined;
    return (wasHolder || this.isFenced) && !isWithoutWork;
  }

  /** This node's latest revoked ticket as of the cursor, or 0. */
  get revokedTicket(): number {
    const { engine } = this.options;
    return engine.applier.getLastAccepted(0, engine.nodeId)?.lease?.fence?.ticket ?? 0;
  }

  get isFenced(): boolean {
    return this.revokedTicket > this.settledTicket;
  }

  get isRewinding(): boolean {
    return this.isFenced && this.options.lease.mayHaveUnconfirmed === true;
  }

  /** Records that a ticket has no unconfirmed writes. Throws if the database is locked. */
  settle(ticket: number): void {
    const { db, inCommitWindow } = this.options;
    inCommitWindow(() => transaction(db, "IMMEDIATE", () => writeSettledTicket(db, ticket)));
    this.settledTicket = ticket;
  }

  /** Resumes or rewinds a fenced node. Returns the time until the next call is due, in milliseconds. */
  step(): number {
    const { db, lease, engine, migrations, rewind } = this.options;
    if (!this.isFenced) return Infinity;
    if (lease.running.size > 0) {
      this.rewinding.raise("work that began under the lease is still running; replication resumes when it has ended");
      return Infinity;
    }
    if (lease.mayHaveUnconfirmed) {
      // A resync is restoring the rows, or an installation may still find rows that were written without triggers.
      const isBusy = engine.publishers.length === 0 || schemaVersion(db) !== engine.installed.version ||
        migrations.state.local === "undecided";
      if (isBusy || migrations.state.local !== "none" || this.hasLocalChanges()) {
        const reason = isBusy ? undefined : rewind();
        // A local undo is already complete.
        if (this.isRewinding) this.rewinding.raise(reason ?? "restoring the rows of unconfirmed writes");
        return RECHECK_MS;
      }
    }
    this.settle(this.revokedTicket);
    lease.settleWork();
    this.rewinding.clear();
    return 0;
  }

  private hasLocalChanges(): boolean {
    const { db, engine } = this.options;
    const hasEntries = engine.mapping.logs.values().some((log) => log.lowest() !== undefined);
    return hasEntries || engine.applier.isPartiallyApplied || readGaps(db).length > 0 ||
      engine.mapping.blobs.listDiffering().length > 0 ||
      engine.mapping.mirrors.some((mirror) => transaction(db, "DEFERRED", () => mirror.listUncaptured().length > 0));
  }
}
