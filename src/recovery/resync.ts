/**
 * Resyncs a node that needs messages that the streams no longer contain. See docs/internals/repair.md.
 *
 * The node fetches a copy of another node's database and adopts its rows and cursors. Local writes that the cluster has
 * not accepted are preserved and published afterwards. The application keeps running, because the existing file is
 * updated in short transactions. A rewind, after a revocation of the write lease, discards the local writes instead.
 */
import { join } from "node:path";
import { readNodeReports } from "../cluster/node_directory.ts";
import { findRepublisher, reportSplit } from "../cluster/splits.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { errorMessage } from "../core/errors.ts";
import type { EventCode } from "../core/events.ts";
import type { Condition } from "../core/problems.ts";
import { pollUntil, retryBroker } from "../core/retry.ts";
import { Notifier } from "../core/task_runner.ts";
import type { ApplyTransaction } from "../replication/apply/transaction.ts";
import { DiscardedRows } from "../replication/lease/discarded_rows.ts";
import { undoPendingEntries } from "../replication/lease/local_undo.ts";
import { awaitsOwnMigration, UNSHARED_MIGRATION } from "../replication/migration/overlap.ts";
import type { Replication } from "../replication/replication.ts";
import { readAppliedSchema } from "../schema/cluster_schema.ts";
import { isFailedCheck } from "../sqlite/image/recovery_check.ts";
import { openDatabase, sqliteProblem } from "../sqlite/driver/connection.ts";
import { readOrigins } from "../sqlite/metadata/cursors.ts";
import { findInconsistency, isResyncInProgress } from "../sqlite/metadata/resync_state.ts";
import { readOldChanges, writeOldChanges } from "../sqlite/metadata/unsent_entries.ts";
import { areMirrorsEnabled, MIRROR_SETTINGS } from "../sqlite/mirror/virtual_tables.ts";
import { removeDatabase, removeDatabaseGradually } from "../state/data_directory.ts";
import { FailedChecks } from "./failed_checks.ts";
import { LostChanges, RepublicationBusyError } from "./lost_changes.ts";
import { OverwrittenFile } from "./overwritten_file.ts";
import { PublishedEntries } from "./published_entries.ts";
import { applyTransaction, completeRewind, readOwnAccepted, type ResyncContext, ResyncSteps } from "./resync_steps.ts";
import {
  decideRecovery,
  DivergedError,
  findCopyObjection,
  findRequiredSequences,
  listOwnRepublications,
  reinitializeStreams,
  skipToReinitializedStart,
} from "./stream_recovery.ts";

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

export interface ResyncOptions extends ResyncContext {
  /** Fetches a copy of another node's database that has no pending changes and has reached the given sequences. */
  readonly copy: (broker: Broker, path: string, from: readonly number[], signal: AbortSignal) => Promise<unknown>;
  /** Reopens the database, after which the node calls `isDue`. */
  readonly restart: (event: EventCode, reason: string) => void;
}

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
  private readonly blocked: Condition;
  /** Raised instead of `blocked` if a step has failed its check, which waiting is unlikely to resolve. */
  private readonly stopped: Condition;
  readonly failedChecks: FailedChecks;
  /** True while the node must not publish, because another has recovered some of its pending entries. */
  private hasRecoveredEntries = false;
  readonly published: PublishedEntries;
  readonly overwritten: OverwrittenFile;
  /** Set while the node waits for a copy that has reached these sequences. */
  transfer: { readonly from: readonly number[]; readonly canceled: AbortController } | undefined;
  /** Notified whenever the node finds that it needs another node's help. */
  readonly needed: Notifier = new Notifier();

  constructor(private readonly options: ResyncOptions) {
    this.published = new PublishedEntries(options.place.folder, options.problems);
    this.overwritten = new OverwrittenFile(options);
    const message = "resync required but not yet possible; will retry";
    this.blocked = options.problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
    this.stopped = options.problems.condition({ subject: "node", message: "resync cannot continue; retrying" });
    this.failedChecks = new FailedChecks(options.keepCopy);
  }

  /** Call it before a session publishes. @throws if the database is locked */
  noteOpened(db: Database, replication: Replication, isOlderCopy: boolean): void {
    this.overwritten.noteOpened(isOlderCopy);
    try {
      const mayBeOlder = isOlderCopy || this.overwritten.isResyncUrgent;
      this.published.noteOpened(db, replication, this.requestedMode !== undefined, mayBeOlder);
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
    this.needed.notify();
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
    const { restart } = this.options;
    const discarded = new DiscardedRows(db, engine.mapping);
    const obstacle = inCommitWindow(() => undoPendingEntries(db, engine, discarded, fence.revokedTicket));
    if (obstacle === undefined) {
      restart("rewindStarted", "the write lease was revoked");
      return void completeRewind(this.options, discarded);
    }
    if (!canResync) {
      return `unconfirmed writes must be discarded, which needs a resync because ${obstacle}. ` +
        "Restart this node without --no-heal";
    }
    this.requestedMode = "follow";
    restart("rewindStarted", `the write lease was revoked; another node's snapshot is needed because ${obstacle}`);
  }

  /** Ends the wait for a copy or for the next attempt, because the streams have been reinitialized. */
  retryNow(): void {
    this.notBefore = -Infinity;
    this.transfer?.canceled.abort();
  }

  /** Returns false if `retryNow` has canceled the transfer. */
  private async fetchCopy(broker: Broker, path: string, from: readonly number[]): Promise<boolean> {
    const { canceled } = this.transfer = { from, canceled: new AbortController() };
    this.needed.notify();
    try {
      await this.options.copy(broker, path, from, AbortSignal.any([this.options.signal, canceled.signal]));
    } catch (error) {
      if (!canceled.signal.aborted) throw error;
    } finally {
      this.transfer = undefined;
    }
    return !canceled.signal.aborted;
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
    if (this.hasRecoveredEntries || await retryDatabase(() => isResyncInProgress(db))) return true;
    return this.overwritten.isResyncUrgent && await this.overwritten.passesCheck();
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
      let failedCheck: Error | undefined;
      const attempt = this.attempt(db, replication, broker, shouldReinitialize);
      this.blockedReason = await attempt.catch((error) => {
        this.options.signal.throwIfAborted();
        if (error instanceof DivergedError) retryDelayMs = DIVERGED_RETRY_DELAY_MS;
        if (error instanceof RepublicationBusyError) retryDelayMs = RECONNECT_GRACE_MS;
        if (isFailedCheck(error)) [failedCheck, retryDelayMs] = [error, RETRY_DELAY_MS];
        return errorMessage(error);
      });
      if (this.blockedReason === undefined) {
        this.blocked.clear();
        this.stopped.clear();
        return true;
      }
      if (failedCheck === undefined) this.blocked.raise(this.blockedReason);
      else {
        this.blockedReason = await this.failedChecks.explain(db, failedCheck);
        this.stopped.raise(this.blockedReason, { problem: "other", stack: failedCheck.stack });
      }
      if (retryDelayMs === DIVERGED_RETRY_DELAY_MS) {
        await retryBroker(() => reportSplit(broker.registry, replication.nodeId), clock, this.options.signal);
      }
      // A node that only has an unconfirmed migration reconnects like any other, so that it reports its stopped shards.
      if (replication.lease.isRewinding && this.options.lease.running.size === 0) {
        await clock.sleep(Math.min(retryDelayMs, REWIND_RETRY_DELAY_MS * ++failedRewinds), this.options.signal);
        continue;
      }
      const mustRetry = this.hasRecoveredEntries && retryDelayMs !== DIVERGED_RETRY_DELAY_MS;
      if (!mustRetry && !await this.options.retryDatabase(() => isResyncInProgress(db))) {
        this.notBefore = clock.now() + retryDelayMs;
        return false;
      }
      await clock.sleep(failedCheck === undefined ? PARTIAL_RETRY_DELAY_MS : retryDelayMs, this.options.signal);
    }
  }

  /** Makes one recovery attempt. Returns the reason if recovery was not possible. */
  private async attempt(
    db: Database,
    replication: Replication,
    broker: Broker,
    shouldReinitialize: boolean,
  ): Promise<string | undefined> {
    const { place, problems, runtime, signal, retryDatabase } = this.options;
    const write = (body: (work: ApplyTransaction) => void) => applyTransaction(this.options, replication, body);
    const reinitialize = () => reinitializeStreams({ db, broker, runtime, signal, write });
    const reinitialized = shouldReinitialize ? await retryDatabase(reinitialize) : [];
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
    await pollUntil(() => ["none", "image"].includes(migrations.state.local), DECISION_POLL_MS, runtime.clock, signal);
    const lost = await retryDatabase(() => LostChanges.find({ ...this.options, db, broker, replication }));
    // The decision to reinitialize has just been overtaken, so there may be no node to follow.
    if (lost !== undefined && shouldReinitialize) return "the streams are missing changes that this node has applied";
    const minSequences = await retryDatabase(() => lost?.findRequiredSequences() ?? findRequiredSequences(db, broker));
    const path = join(place.folder, "other-node.db");
    removeDatabase(path);
    try {
      if (!await this.fetchCopy(broker, path, minSequences)) return await this.attempt(db, replication, broker, false);
      const copy = openDatabase(path);
      try {
        await this.options.retryDatabase(() => adoptMirrors(db, copy, replication));
        const objection = findInconsistency(copy, this.acceptsGaps(replication, copy)) ??
          await retryDatabase(() =>
            findCopyObjection(copy, lost ? undefined : db, minSequences, old.sequences, broker)
          );
        if (objection !== undefined) return objection;
        const mustWait = () => awaitsOwnMigration(db, readAppliedSchema(copy), this.options.lease.mayHaveUnconfirmed);
        if (await this.options.retryDatabase(mustWait)) return UNSHARED_MIGRATION;
        if (lost !== undefined && records.some(({ isDone }) => isDone)) {
          // The lost rows are about to be renumbered, after which the sent log no longer matches their entries.
          const accepted = lost.findOwnAccepted(readOwnAccepted(engine, copy));
          await write((work) => this.published.acknowledge(engine, accepted, copy, work));
        }
        await lost?.begin(copy);
        const obstacle = await new ResyncSteps(this.options, db, replication, copy, this.published, lost).run();
        if (obstacle === undefined) await this.overwritten.recordResync();
        return obstacle;
      } finally {
        copy.close();
      }
    } finally {
      await removeDatabaseGradually(path, runtime.clock, signal);
    }
  }
}
