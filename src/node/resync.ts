/**
 * Resyncs a node that needs messages that the streams no longer contain. See docs/internals/repair.md.
 *
 * The node fetches a copy of another node's database and adopts its rows and cursors. Local writes that the cluster has
 * not accepted are preserved and published afterwards. The application keeps running, because the existing file is
 * updated in short transactions. A rewind, after a revocation of the write lease, discards the local writes instead.
 */
import { join } from "node:path";
import { errorMessage } from "../core/errors.ts";
import type { EventCode } from "../core/events.ts";
import { pollUntil, retryBroker } from "../core/retry.ts";
import { Rewind } from "../replication/lease/rewind.ts";
import type { NodeWriteLease } from "../replication/lease/write_lease.ts";
import { awaitsOwnMigration, readRebaseInput, UNSHARED_MIGRATION } from "../replication/migration/overlap.ts";
import type { AdoptJob } from "../replication/migration/receiver_jobs.ts";
import { TableDiff } from "../replication/repair/table_diff.ts";
import type { ApplyTransaction } from "../replication/apply/transaction.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { readAppliedSchema } from "../schema/cluster_schema.ts";
import { readDatabaseSize } from "../sqlite/driver/pragmas.ts";
import { deletePendingMigration, readPendingMigration } from "../sqlite/metadata/pending_migration.ts";
import { type NodePlace, removeDatabase, removeDatabaseGradually } from "../state/data_directory.ts";
import {
  decideRecovery,
  DivergedError,
  findCopyObjection,
  findRequiredSequences,
  listOwnRepublications,
  reinitializeStreams,
  skipToReinitializedStart,
} from "./stream_recovery.ts";
import { readNodeReports } from "../cluster/node_directory.ts";
import { findRepublisher, reportSplit } from "../cluster/splits.ts";
import { LostChanges, RepublicationBusyError } from "./lost_changes.ts";
import { type OwnAccepted, PublishedEntries } from "./published_entries.ts";
import type { Condition, Problems } from "../core/problems.ts";
import type { Replication } from "../replication/replication.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { openDatabase, sqliteProblem, transaction } from "../sqlite/driver/connection.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import { CursorStore, readOrigins } from "../sqlite/metadata/cursors.ts";
import { readGaps } from "../sqlite/metadata/capture_gaps.ts";
import {
  adoptSnapshotMetadata,
  cancelResync,
  findInconsistency,
  inheritGaps,
  isResyncInProgress,
  markResyncStarted,
} from "../sqlite/metadata/resync_state.ts";
import { writeSettledTicket } from "../sqlite/metadata/rewind_state.ts";
import { readOldChanges, writeOldChanges } from "../sqlite/metadata/unsent_entries.ts";
import { DiscardedRows } from "../replication/lease/discarded_rows.ts";
import { undoPendingEntries } from "../replication/lease/local_undo.ts";
import { findLastTicket, findLeasedBatch, hasWorkAfter, isLeaseInUse } from "../wire/lease_records.ts";
import { setResyncing } from "../state/resync_marker.ts";
import { recordSetAside } from "../state/set_aside.ts";
import { areMirrorsEnabled, MIRROR_SETTINGS } from "../sqlite/mirror/virtual_tables.ts";

/** The delay after a failed attempt if the tables have already been partly resynced. */
const PARTIAL_RETRY_DELAY_MS = 5_000;
/** The delay after a failed attempt if the tables are unchanged. The node replicates what it can during the delay. */
const RETRY_DELAY_MS = 60_000;
/** The delay after a failed rewind, during which the node replicates nothing. */
const REWIND_RETRY_DELAY_MS = 1_000;
/** The delay after a failure that only an operator can resolve. */
const DIVERGED_RETRY_DELAY_MS = 600_000;
/** The time allowed for other nodes to reconnect and report their state before a truncated stream is recovered. */
const RECONNECT_GRACE_MS = 5_000;

const DECISION_POLL_MS = 50;

export interface ResyncOptions {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  /** True on a read-only replica, where a resync may discard rows that were written without triggers. */
  readonly readOnly: boolean;
  /** Fetches a copy of another node's database that has no pending changes and has reached the given sequences. */
  readonly copy: (broker: Broker, path: string, minSequences: readonly number[]) => Promise<unknown>;
  /** Saves a copy of the database, and returns its path. */
  readonly keepCopy: (db: Database) => Promise<string>;
  readonly lease: NodeWriteLease;
  /** Reopens the database, after which the node calls `isDue`. */
  readonly restart: (event: EventCode, reason: string) => void;
  /** Runs a database operation, retrying while the database is locked. */
  readonly retryDatabase: <T>(action: () => T) => Promise<T>;
}

/** The schema or the database file changed during the resync, which must start over. */
class OutdatedError extends Error {}

/** "begin" reinitializes the streams from this node's state. "follow" resyncs this node from a peer. */
type RecoveryMode = "begin" | "follow";

/** Creates the mirror tables if the cluster began to replicate virtual tables while this node was away. */
function adoptMirrors(db: Database, copy: Database, replication: Replication): void {
  const missing = MIRROR_SETTINGS.filter((setting) =>
    areMirrorsEnabled(copy, setting) && !areMirrorsEnabled(db, setting)
  );
  if (missing.length === 0) return;
  for (const setting of missing) replication.engine.configure({ [setting]: "adopt" });
  replication.inCommitWindow(() => replication.install());
}

export class Resync {
  /** The recovery that has been requested and not yet started. */
  private requestedMode: RecoveryMode | undefined;
  private notBefore = -Infinity;
  private deciding: Promise<void> | undefined;
  /** The reason why the last attempt failed. */
  private blockedReason: string | undefined;
  /** True if the current attempt discards a pending migration together with all pending writes. */
  private discardsMigration = false;
  private readonly blocked: Condition;
  /** Set during an attempt if this node has changes that the streams have lost. */
  private lost: LostChanges | undefined;
  /** True while the node must not publish, because another has recovered some of its pending entries. */
  private hasRecoveredEntries = false;
  readonly published = new PublishedEntries();

  constructor(private readonly options: ResyncOptions) {
    const message = "resync required but not yet possible; will retry";
    this.blocked = options.problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  }

  /** Call it before a session publishes. @throws if the database is locked */
  noteOpened(db: Database, replication: Replication, isOlderCopy: boolean): void {
    try {
      this.published.noteOpened(db, replication, this.requestedMode !== undefined, isOlderCopy);
    } catch (error) {
      // A node must start on a full disk. Without the record, a resync is only more cautious.
      if (!["full", "input/output"].includes(sqliteProblem(error))) throw error;
    }
  }

  /**
   * Requests recovery from missing stream messages. The node reopens its database to perform it.
   * @param isTruncated true if the stream lacks messages that this node has applied. The nodes must then first agree on
   * which of them reinitializes it.
   * @returns the reason why recovery is not yet possible, if known
   */
  requestRecovery(
    broker: Broker,
    reason: string,
    isTruncated: boolean,
    event: EventCode = "resyncStarted",
  ): string | undefined {
    const { restart, runtime, signal } = this.options;
    if (this.requestedMode !== undefined || runtime.clock.now() < this.notBefore) return this.blockedReason;
    if (!isTruncated) {
      this.requestedMode = "follow";
      restart(event, reason);
    } else {
      this.deciding ??= this.handleTruncation(broker, reason).catch((error) => {
        if (!signal.aborted) runtime.log.debug("failed to check for truncated streams", { error: String(error) });
      }).finally(() => this.deciding = undefined);
    }
    return this.blockedReason;
  }

  /**
   * Rewinds the node locally, or else requests a rewind from a snapshot. In both cases the node reopens its database.
   * @returns the reason if neither is possible
   * @throws if the database is locked
   */
  rewind(
    db: Database,
    { engine, inCommitWindow, lease: { fence } }: Replication,
    canResync: boolean,
  ): string | undefined {
    if (this.requestedMode !== undefined) return;
    const { place, restart } = this.options;
    const discarded = new DiscardedRows(db, engine.mapping, place.folder);
    const obstacle = inCommitWindow(() => undoPendingEntries(db, engine, discarded, fence.revokedTicket));
    if (obstacle === undefined) {
      restart("rewindStarted", "the write lease was revoked");
      return void this.completeRewind(discarded);
    }
    if (!canResync) {
      return `unconfirmed writes must be discarded, which needs a resync because ${obstacle}. ` +
        "Restart this node without --no-heal";
    }
    this.requestedMode = "follow";
    restart("rewindStarted", `the write lease was revoked; another node's snapshot is needed because ${obstacle}`);
  }

  private completeRewind({ logged, overflowed }: DiscardedRows): void {
    const { lease, problems } = this.options;
    lease.mayHaveUnconfirmed = false;
    lease.counters.rewinds++;
    lease.site.wakeFiles();
    problems.recordEvent("rewindCompleted", { rows: logged.size + overflowed.size });
    if (overflowed.size > 0) problems.recordEvent("rewindOverflowed", { rows: overflowed.size });
  }

  /** Work that is still running could write after the rows are restored, so a resync then keeps the pending entries. */
  private mustRewind({ lease }: Replication): boolean {
    return (lease.isRewinding || this.discardsMigration) && this.options.lease.running.size === 0;
  }

  /** A replica repairs nothing, so it would confirm uncaptured rows that a third node lacks. */
  private acceptsGaps({ engine }: Replication, copy: Database): boolean {
    return !this.options.readOnly || readOrigins(copy).filter((origin) => origin !== engine.nodeId).length < 2;
  }

  private async handleTruncation(broker: Broker, reason: string): Promise<void> {
    const { restart, place, runtime, signal } = this.options;
    await runtime.clock.sleep(RECONNECT_GRACE_MS, signal);
    using db = openDatabase(place.dbPath, { readOnly: true });
    const decision = await decideRecovery({ db, broker, runtime, signal });
    this.blockedReason = decision.kind === "wait" ? decision.reason : undefined;
    if (decision.kind !== "begin" && decision.kind !== "follow") return;
    if (this.requestedMode !== undefined || signal.aborted) return;
    this.requestedMode = decision.kind;
    restart("streamTruncated", reason);
  }

  /** Returns true if recovery has been requested or must precede publishing, or an earlier resync was interrupted. */
  async isDue(db: Database, { engine }: Replication, broker: Broker): Promise<boolean> {
    const { retryDatabase, runtime: { clock }, signal } = this.options;
    if (this.requestedMode !== undefined) return true;
    this.hasRecoveredEntries = await retryDatabase(() => engine.mapping.logs.values().some((log) => log.lowest())) &&
      (await retryBroker(() => retryDatabase(() => listOwnRepublications(db, broker)), clock, signal)).length > 0;
    return this.hasRecoveredEntries || await retryDatabase(() => isResyncInProgress(db));
  }

  /**
   * Performs the recovery. Once any table has been modified, it retries until it succeeds.
   * @param replication a replication loop that is capturing but not connected
   * @returns true if the node's state has changed and the database must be reopened, or false if nothing has changed
   */
  async run(db: Database, replication: Replication, broker: Broker): Promise<boolean> {
    const { clock } = this.options.runtime;
    let shouldReinitialize = this.requestedMode === "begin";
    let failedRewinds = 0;
    this.requestedMode = undefined;
    for (;; shouldReinitialize = false) {
      // Two nodes may have tried to reinitialize the stream at once, so decide again without delay.
      let retryDelayMs = shouldReinitialize ? 0 : RETRY_DELAY_MS;
      const attempt = this.attempt(db, replication, broker, shouldReinitialize);
      this.blockedReason = await attempt.catch((error) => {
        this.options.signal.throwIfAborted();
        if (error instanceof DivergedError) retryDelayMs = DIVERGED_RETRY_DELAY_MS;
        if (error instanceof RepublicationBusyError) retryDelayMs = RECONNECT_GRACE_MS;
        return errorMessage(error);
      });
      if (this.blockedReason === undefined) {
        this.blocked.clear();
        return true;
      }
      this.blocked.raise(this.blockedReason);
      if (retryDelayMs === DIVERGED_RETRY_DELAY_MS) {
        await retryBroker(() => reportSplit(broker.registry, replication.nodeId), clock, this.options.signal);
      }
      // A node that only has an unconfirmed migration reconnects like any other, so that it reports its stopped shards.
      if (replication.lease.isRewinding && this.mustRewind(replication)) {
        await clock.sleep(Math.min(retryDelayMs, REWIND_RETRY_DELAY_MS * ++failedRewinds), this.options.signal);
        continue;
      }
      const mustRetry = this.hasRecoveredEntries && retryDelayMs !== DIVERGED_RETRY_DELAY_MS;
      if (!mustRetry && !await this.options.retryDatabase(() => isResyncInProgress(db))) {
        this.notBefore = clock.now() + retryDelayMs;
        return false;
      }
      await clock.sleep(PARTIAL_RETRY_DELAY_MS, this.options.signal);
    }
  }

  /** Makes one recovery attempt. Returns the reason if recovery was not possible. */
  private async attempt(
    db: Database,
    replication: Replication,
    broker: Broker,
    shouldReinitialize: boolean,
  ): Promise<string | undefined> {
    const { copy: fetchPeerCopy, place, problems, runtime, signal, retryDatabase } = this.options;
    const write = (action: () => void) => this.applyTransaction(replication, action);
    const reinitialized = shouldReinitialize ? await reinitializeStreams({ db, broker, runtime, signal, write }) : [];
    if (reinitialized.length > 0) {
      return void problems.recordEvent("streamReinitialized", { streams: reinitialized.join(", ") });
    }
    if (await retryDatabase(() => skipToReinitializedStart({ db, broker, write }))) {
      return void problems.recordEvent("streamResumed", {});
    }
    const { migrations, engine } = replication;
    const old = await this.published.resume(
      await retryDatabase(() => readOldChanges(db)),
      engine.nodeId,
      broker.streams,
    );
    await retryDatabase(() => replication.inCommitWindow(() => writeOldChanges(db, old)));
    const records = await retryDatabase(() => listOwnRepublications(db, broker));
    const busy = records.length > 0 && findRepublisher(records, await readNodeReports(broker.registry), engine.nodeId);
    if (busy) throw new RepublicationBusyError(busy);
    this.discardsMigration = false;
    await pollUntil(() => ["none", "image"].includes(migrations.state.local), DECISION_POLL_MS, runtime.clock, signal);
    const lost = this.lost = await retryDatabase(() => LostChanges.find({ ...this.options, db, broker, replication }));
    // The decision to reinitialize has just been overtaken, so there may be no node to follow.
    if (lost !== undefined && shouldReinitialize) return "the streams are missing changes that this node has applied";
    const minSequences = await retryDatabase(() => lost?.findRequiredSequences() ?? findRequiredSequences(db, broker));
    const path = join(place.folder, "other-node.db");
    removeDatabase(path);
    try {
      await fetchPeerCopy(broker, path, minSequences);
      const copy = openDatabase(path);
      try {
        await this.options.retryDatabase(() => adoptMirrors(db, copy, replication));
        const objection = findInconsistency(copy, this.acceptsGaps(replication, copy)) ??
          await retryDatabase(() => findCopyObjection(copy, lost ? undefined : db, minSequences, broker));
        if (objection !== undefined) return objection;
        const mustWait = () => awaitsOwnMigration(db, readAppliedSchema(copy), this.options.lease.mayHaveUnconfirmed);
        if (await this.options.retryDatabase(mustWait)) return UNSHARED_MIGRATION;
        if (lost !== undefined && records.some(({ isDone }) => isDone)) {
          // The lost rows are about to be renumbered, after which the sent log no longer matches their entries.
          const accepted = lost.findOwnAccepted(readOwnAccepted(engine, copy));
          await this.applyTransaction(replication, (work) => this.published.acknowledge(engine, accepted, work));
        }
        await lost?.begin(copy);
        const kept = await this.adoptSchema(db, replication, copy);
        if (typeof kept === "string") return kept;
        await this.renumberInserts(db, replication, copy, kept);
        const rows = new TableDiff(db, copy, replication.engine.mapping, kept);
        if (rows.schemaMismatch === undefined) await this.applyCopy(db, replication, copy, rows);
        return rows.schemaMismatch;
      } finally {
        copy.close();
      }
    } finally {
      await removeDatabaseGradually(path, runtime.clock, signal);
    }
  }

  /**
   * Migrations in the stream are not in the registry, so a node that skips one needs the copy's schema. Tables with a
   * capture gap are replaced in the same way, which keeps their uncaptured inserts.
   * @returns the tables that keep this node's definition, or the reason why the resync must wait
   */
  private async adoptSchema(
    db: Database,
    replication: Replication,
    copy: Database,
  ): Promise<ReadonlySet<string> | string> {
    const { place, retryDatabase } = this.options;
    const { jobs } = replication.migrations;
    const choices = await retryDatabase(() => this.listAdoptions(db, replication, copy));
    let result: ReadonlySet<string> | string = new Set();
    if (choices.length === 0) return result;
    const wasInProgress = await retryDatabase(() => isResyncInProgress(db));
    await this.begin(db, replication, copy);
    setResyncing(place.folder, true);
    for (const own of choices) {
      this.discardsMigration = own === "discard";
      const job = {
        snapshotPath: copy.path,
        own: own === "discard" && !this.mustRewind(replication) ? "replace" : own,
      };
      await jobs.run("adoptSchema", job, readDatabaseSize(copy).bytes, (kept) => result = kept);
      await retryDatabase(() => jobs.reloadIfNeeded());
      if (typeof result !== "string") return result;
    }
    if (!wasInProgress) await this.applyTransaction(replication, () => cancelResync(db));
    setResyncing(place.folder, wasInProgress);
    return choices.at(-1) === "rebase" ? `${result}, so ${UNSHARED_MIGRATION}` : result;
  }

  /** Lists the ways to adopt the copy's schema, in the order in which to try them. */
  private listAdoptions(db: Database, { engine, lease }: Replication, copy: Database): AdoptJob["own"][] {
    const { readOnly, lease: { mayHaveUnconfirmed } } = this.options;
    const pending = readPendingMigration(db);
    const { base, cluster, isDecided } = readRebaseInput(db, readAppliedSchema(copy));
    if (pending === undefined && base.streamed === cluster.streamed) {
      const keepsGaps = readGaps(db).length > 0 && !readOnly && !lease.isRewinding;
      return keepsGaps && new TableDiff(db, copy, engine.mapping).schemaMismatch === undefined ? ["keep"] : [];
    }
    if (lease.isRewinding) return ["discard"];
    if (pending === undefined) return base.version === 0 && !readOnly ? ["rebase"] : ["replace"];
    if (mayHaveUnconfirmed || pending.isDiscarded || pending.route === "image only") return ["discard"];
    return isDecided ? ["rebase", "discard"] : ["rebase"];
  }

  /** Moves the pending inserts, and the counters, out of the way of the copy's rows. */
  private async renumberInserts(
    db: Database,
    replication: Replication,
    copy: Database,
    kept: ReadonlySet<string>,
  ): Promise<void> {
    const { engine, migrations: { jobs } } = replication;
    const { readOnly, retryDatabase } = this.options;
    if (readOnly || engine.sentLogs.length > 1 || !engine.ids.isActive || this.mustRewind(replication)) return;
    if (new TableDiff(db, copy, engine.mapping, kept).schemaMismatch !== undefined) return;
    await this.begin(db, replication, copy);
    await retryDatabase(() => jobs.run("renumberForSnapshot", copy.path, 0));
    await retryDatabase(() => jobs.reloadIfNeeded());
  }

  /** Runs one apply transaction, retrying while the database is locked. */
  private applyTransaction(
    { engine, inCommitWindow }: Replication,
    body: (work: ApplyTransaction) => void,
  ): Promise<void> {
    return this.options.retryDatabase(() =>
      inCommitWindow(() => {
        if (!engine.applier.applyOutOfBand(body)) {
          throw new OutdatedError("the database changed during the resync, which must start over");
        }
      })
    );
  }

  /** Computes each step under the read lock, so that the application's commits cannot fail a long comparison. */
  private async *readSteps<T>(db: Database, steps: Iterator<T>): AsyncGenerator<T> {
    let isInStep = false;
    const advance = () => {
      // A generator that has thrown would report that it is done.
      if (isInStep) throw new Error("the comparison was interrupted, and the resync must start over");
      // The first read takes the lock.
      schemaVersion(db);
      isInStep = true;
      return steps.next();
    };
    for (;;) {
      const step = await this.options.retryDatabase(() => transaction(db, "DEFERRED", advance));
      isInStep = false;
      if (step.done) return;
      yield step.value;
    }
  }

  /** Makes the local rows match the copy, and then adopts the copy's cursors. */
  private async applyCopy(db: Database, replication: Replication, copy: Database, rows: TableDiff): Promise<void> {
    const { place, problems, runtime: { clock } } = this.options;
    const { engine, lease: { fence } } = replication;
    const rewind = this.mustRewind(replication)
      ? new Rewind(db, copy, engine.mapping, rows, new DiscardedRows(db, engine.mapping, place.folder))
      : undefined;
    const apply = (body: (work: ApplyTransaction) => void) => this.applyTransaction(replication, body);
    await this.begin(db, replication, copy);
    const winner = rewind === undefined && this.lost?.rows === undefined
      ? this.findLeasedSide(replication, copy)
      : undefined;
    if (winner !== undefined) await apply(() => rows.setWinner(winner));
    setResyncing(place.folder, true);
    // Resolving a table creates TEMP objects, which the rollback of a step would remove.
    for (const { shape } of engine.mapping.logs.values()) {
      await this.options.retryDatabase(() => engine.mapping.resolve(shape));
    }
    const steps = rewind?.steps() ?? this.lost?.rows?.steps(engine.mapping) ?? rows.differences();
    for await (const difference of this.readSteps(db, steps)) {
      if (difference !== undefined) await apply(difference);
      await clock.sleep(0, this.options.signal);
    }
    const gapTables = await this.options.retryDatabase(() =>
      readGaps(db).map(({ table }) => table).filter((table) => !rows.skipped.has(table))
    );
    await apply((work) => {
      rewind?.finish(work);
      if (rewind !== undefined) writeSettledTicket(db, fence.revokedTicket);
      // The resync may skip the barrier of a restore, which the debts predate.
      engine.applier.loadPayments().settle(work, "all");
      adoptSnapshotMetadata(db, copy);
      writeOldChanges(db, null);
      this.lost?.finish(readOwnAccepted(engine, copy));
      if (!this.options.readOnly) inheritGaps(db, copy);
      if (readPendingMigration(db)?.isDiscarded) deletePendingMigration(db);
      // The skipped messages may have changed the rows of pending entries.
      for (const undo of engine.mapping.undoLogs.values()) undo.invalidate();
    });
    setResyncing(place.folder, false);
    // Uncaptured writes cannot be preserved, because they are indistinguishable from rows that were not yet resynced.
    if (gapTables.length > 0 && !this.options.readOnly) {
      problems.recordEvent("uncapturedWritesLost", { tables: gapTables.join(", ") });
    }
    if (rewind === undefined) return problems.recordEvent("resyncCompleted", {});
    this.completeRewind(rewind.discarded);
  }

  /** Returns the side that may have leased writes which the other side lacks. */
  private findLeasedSide(
    { engine, lease: { fence } }: Replication,
    copy: Database,
  ): "entries" | "snapshot" | undefined {
    const { applier, nodeId } = engine;
    const [known, latest] = [applier.getAcceptanceState(0), new CursorStore(copy).readOrigins(0)];
    const [ownKnown, own] = [known, latest].map((origins) => origins.get(nodeId)?.lease);
    const isOpen = own?.use != null && own.ticket === ownKnown?.ticket;
    const isRevoked = (own?.fence?.ticket ?? 0) > fence.settledTicket;
    // Entries that were written under the lease are either all published or all discarded.
    if (this.options.lease.mayHaveUnconfirmed && (isOpen || isRevoked)) return isOpen ? "entries" : undefined;
    const hasMissedTurn = latest.entries().some(([origin, { lease }]) => {
      const { ticket = 0, use = null } = known.get(origin)?.lease ?? {};
      return lease !== undefined && (lease.ticket !== ticket || use !== null || !applier.parkedTables.isEmpty);
    });
    // Without undo records, entries would yield needlessly if the missed tickets have only published migrations.
    const pausedAfter = engine.installed.isUndoPaused ? findLastTicket(known) : undefined;
    const hasWork = pausedAfter === undefined
      ? isLeaseInUse(latest)
      : hasWorkAfter(latest, pausedAfter) || findLeasedBatch(latest) > findLeasedBatch(known);
    return hasMissedTurn && hasWork ? "snapshot" : undefined;
  }

  /** Marks the resync as started, and deletes the pending entries that the cluster has or may have accepted. */
  private async begin(db: Database, replication: Replication, copy: Database): Promise<void> {
    const { published, options: { keepCopy, place, problems, retryDatabase } } = this;
    const { engine } = replication;
    const inCopy = readOwnAccepted(engine, copy);
    const accepted = this.lost?.findOwnAccepted(inCopy) ?? inCopy;
    await this.applyTransaction(replication, (work) => {
      markResyncStarted(db);
      const skipsOwn = accepted.some((last, shard) => {
        const known = engine.applier.getLastAccepted(shard, engine.nodeId);
        return known?.epoch !== last?.epoch || known?.number !== last?.number;
      });
      for (const [table, { sumColumns }] of skipsOwn ? engine.mapping.logs : []) {
        if (sumColumns.length > 0) problems.recordEvent("sumUncertain", { table, reason: "resync skips own messages" });
      }
      published.acknowledge(engine, accepted, work);
    });
    // A rewind moves all entries to the conflict log.
    if (replication.lease.isRewinding && this.mustRewind(replication)) return;
    const doubtful = await retryDatabase(() => published.findDoubtful(db, engine, accepted));
    const gaps = await retryDatabase(() => published.findDoubtfulGaps(db, engine, accepted));
    if (doubtful.size + gaps.length === 0) return;
    const shapes = Array.from(doubtful.keys(), ({ shape }) => shape);
    const tables = [...new Set([...shapes, ...gaps].map(({ table }) => table))].join(", ");
    const stray = this.lost ? [] : await retryDatabase(() => published.findStray(db, engine, accepted, copy));
    const kept = await keepCopy(db);
    recordSetAside(place.folder, kept);
    problems.recordEvent("oldChangesSetAside", { tables, kept });
    await this.applyTransaction(replication, (work) => {
      published.discardDoubtful(db, engine, accepted, work);
      for (const [name, seqs] of stray) if (seqs.length > 0) work.discardEntries(engine.mapping.logs.get(name)!, seqs);
    });
    published.gapEnds.clear();
  }
}

function readOwnAccepted({ sentLogs, nodeId }: Replication["engine"], copy: Database): OwnAccepted {
  const cursors = new CursorStore(copy);
  return sentLogs.map((_, shard) => cursors.readOrigins(shard).get(nodeId));
}
