/**
 * Resyncs a node that needs messages that the streams no longer contain. See docs/internals/repair.md.
 *
 * The node fetches a copy of another node's database and adopts its rows and cursors. Local writes that the cluster has
 * not accepted are preserved and published afterwards. The application keeps running, because the existing file is
 * updated in short transactions.
 */
import { join } from "node:path";
import { errorMessage } from "../core/errors.ts";
import type { EventCode } from "../core/events.ts";
import { OwnEntries } from "../replication/apply/acknowledgements.ts";
import { RowsOfCopy } from "../replication/repair/table_diff.ts";
import type { ApplyTransaction } from "../replication/apply/transaction.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { type NodePlace, removeBesideWriters, removeDatabase } from "../state/data_directory.ts";
import { beginAnew, decide, findNeeds, HasMoreError, stepOver, whyUnfit } from "./stream_recovery.ts";
import type { Cause, Problems } from "../core/problems.ts";
import type { Replication } from "../replication/loop.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { Cursors } from "../sqlite/metadata/cursors.ts";
import { readGaps } from "../sqlite/metadata/capture_gaps.ts";
import { beginHealing, isHealing, takeOver, whyUnsettled } from "../sqlite/metadata/resync_state.ts";

/** The delay after a failed attempt if the tables have already been partly resynced. */
const RETRY_MS = 5_000;
/** The delay after a failed attempt if the tables are unchanged. The node replicates what it can during the delay. */
const LATER_MS = 60_000;
/** The delay after a failure that only an operator can resolve. */
const HAS_MORE_MS = 600_000;
/** The time allowed for other nodes to reconnect and report their state before a truncated stream is recovered. */
const GATHER_MS = 5_000;

export interface HealingOptions {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  /** Fetches a copy of another node's database that has no pending changes and has reached the given sequences. */
  readonly copy: (broker: Broker, to: string, from: readonly number[]) => Promise<unknown>;
  /** Reopens the database, after which the node calls `isDue`. */
  readonly begin: (event: EventCode, reason: string) => void;
  /** Runs a database operation, retrying while the database is locked. */
  readonly possible: <T>(action: () => T) => Promise<T>;
}

/** The schema or the database file changed during the resync, which must start over. */
class OutdatedError extends Error {}

/** "begin" reinitializes the streams from this node's state. "follow" resyncs this node from a peer. */
type WayOn = "begin" | "follow";

export class Healing {
  /** The recovery that has been requested and not yet started. */
  private way: WayOn | undefined;
  private notBefore = -Infinity;
  private deciding: Promise<void> | undefined;
  /** The reason why the last attempt failed. */
  private obstacle: string | undefined;
  private readonly waits: Cause;

  constructor(private readonly options: HealingOptions) {
    const says = "resync required but not yet possible; will retry";
    this.waits = options.problems.cause({ subject: "node", says, level: "warn", warnsOnly: true });
  }

  /**
   * Requests recovery from missing stream messages. The node reopens its database to perform it.
   * @param isTruncated true if the stream lacks messages that this node has applied. The nodes must then first agree on
   * which of them reinitializes it.
   * @returns the reason why recovery is not yet possible, if known
   */
  leftBehind(broker: Broker, reason: string, hasLostEnd: boolean): string | undefined {
    const { begin, runtime, signal } = this.options;
    if (this.way !== undefined || runtime.clock.now() < this.notBefore) return this.obstacle;
    if (!hasLostEnd) {
      this.way = "follow";
      begin("resyncStarted", reason);
    } else {
      this.deciding ??= this.decide(broker, reason).catch((error) => {
        if (!signal.aborted) runtime.log.debug("failed to check for truncated streams", { error: String(error) });
      }).finally(() => this.deciding = undefined);
    }
    return this.obstacle;
  }

  private async decide(broker: Broker, reason: string): Promise<void> {
    const { begin, place, runtime, signal } = this.options;
    await runtime.clock.sleep(GATHER_MS, signal);
    const db = openDatabase(place.dbPath, { readOnly: true });
    try {
      const decision = await decide({ db, broker, runtime, signal });
      this.obstacle = decision.kind === "wait" ? decision.reason : undefined;
      if (decision.kind !== "begin" || this.way !== undefined || signal.aborted) return;
    } finally {
      db.close();
    }
    this.way = "begin";
    begin("streamTruncated", reason);
  }

  /** Returns true if recovery has been requested or an earlier resync was interrupted. */
  async isDue(db: Database): Promise<boolean> {
    return this.way !== undefined || await this.options.possible(() => isHealing(db));
  }

  /**
   * Performs the recovery. Once any table has been modified, it retries until it succeeds.
   * @param replication a replication loop that is capturing but not connected
   * @returns true if the node's state has changed and the database must be reopened, or false if nothing has changed
   */
  async run(db: Database, replication: Replication, broker: Broker): Promise<boolean> {
    const { clock } = this.options.runtime;
    let begins = this.way === "begin";
    this.way = undefined;
    for (;; begins = false) {
      // Two nodes may have tried to reinitialize the stream at once, so decide again without delay.
      let patience = begins ? 0 : LATER_MS;
      const attempt = this.attempt(db, replication, broker, begins);
      this.obstacle = await attempt.catch((error) => {
        this.options.signal.throwIfAborted();
        if (error instanceof HasMoreError) patience = HAS_MORE_MS;
        return errorMessage(error);
      });
      if (this.obstacle === undefined) {
        this.waits.over();
        return true;
      }
      this.waits.met(this.obstacle);
      if (!await this.options.possible(() => isHealing(db))) {
        this.notBefore = clock.now() + patience;
        return false;
      }
      await clock.sleep(RETRY_MS, this.options.signal);
    }
  }

  /** Makes one recovery attempt. Returns the reason if recovery was not possible. */
  private async attempt(
    db: Database,
    replication: Replication,
    broker: Broker,
    begins: boolean,
  ): Promise<string | undefined> {
    const { copy: copyOther, place, problems, runtime, signal } = this.options;
    const write = (action: () => void) => this.lay(replication, action);
    const begun = begins ? await beginAnew({ db, broker, runtime, signal, write }) : [];
    if (begun.length > 0) return void problems.recordEvent("streamReinitialized", { streams: begun.join(", ") });
    if (await stepOver({ db, broker, write })) return void problems.recordEvent("streamResumed", {});
    if (readGaps(db).length > 0 && !isHealing(db)) {
      return "this node has rows that were written without capture triggers and have not been replicated";
    }
    const needs = await findNeeds(db, broker);
    const path = join(place.folder, "other-node.db");
    removeDatabase(path);
    try {
      await copyOther(broker, path, needs);
      const copy = openDatabase(path);
      try {
        const rows = new RowsOfCopy(db, copy, replication.engine.mapping);
        const reason = whyUnsettled(copy) ?? await whyUnfit(copy, db, needs, broker) ?? rows.misfit;
        if (reason === undefined) await this.take(db, replication, copy, rows);
        return reason;
      } finally {
        copy.close();
      }
    } finally {
      await removeBesideWriters(path, runtime.clock, signal);
    }
  }

  /** Runs one apply transaction, retrying while the database is locked. */
  private lay({ engine, between }: Replication, body: (work: ApplyTransaction) => void): Promise<void> {
    return this.options.possible(() =>
      between(() => {
        if (!engine.applier.applyOutOfBand(body)) {
          throw new OutdatedError("the database changed during the resync, which must start over");
        }
      })
    );
  }

  /** Makes the local rows match the copy, and then adopts the copy's cursors. */
  private async take(db: Database, replication: Replication, copy: Database, rows: RowsOfCopy): Promise<void> {
    const { problems, runtime: { clock } } = this.options;
    const lay = (body: (work: ApplyTransaction) => void) => this.lay(replication, body);
    await lay((work) => {
      beginHealing(db);
      this.acknowledge(replication.engine, copy, work);
    });
    for (const difference of rows.differences()) {
      if (difference !== undefined) await lay(difference);
      await clock.sleep(0, this.options.signal);
    }
    const unlogged = readGaps(db).map(({ table }) => table);
    await lay(() => takeOver(db, copy));
    // Uncaptured writes cannot be preserved, because they are indistinguishable from rows that were not yet resynced.
    if (unlogged.length > 0) problems.recordEvent("uncapturedWritesLost", { tables: unlogged.join(", ") });
    problems.recordEvent("resyncCompleted", {});
  }

  /** Deletes pending entries that the cluster has already accepted. Republishing them could overwrite newer changes. */
  private acknowledge(engine: Replication["engine"], copy: Database, work: ApplyTransaction): void {
    const cursors = new Cursors(copy);
    for (const [shard, log] of engine.sentLogs.entries()) {
      const accepted = cursors.readOrigins(shard).get(engine.installed.nodeId);
      let batch: Uint8Array[] = [];
      for (const { nonce, epoch, number, last, frame } of log.read()) {
        if (accepted?.nonce !== nonce || accepted.epoch !== epoch || number > accepted.number) continue;
        batch.push(frame);
        if (!last) continue;
        for (const one of batch) {
          for (const [log, { seqs }] of new OwnEntries(engine.mapping, one).logs) work.delete(log, seqs);
        }
        batch = [];
      }
    }
  }
}
