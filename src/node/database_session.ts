/**
 * Owns one database connection and the replication loop that runs on it. A node starts a new session whenever the file
 * is replaced or resynced.
 */
import { statSync } from "node:fs";
import process from "node:process";
import { type Membership, requireShards } from "../cluster/membership.ts";
import { deadline } from "../core/async.ts";
import type { Database } from "../core/database_interface.ts";
import { DEFAULT_CONFLICT_BYTES, DEFAULT_CONFLICT_LIMIT } from "../core/defaults.ts";
import { errorMessage } from "../core/errors.ts";
import { sum } from "../core/numbers.ts";
import { findHeldChanges } from "../core/problems.ts";
import { pollUntil } from "../core/retry.ts";
import { DDL_BATCH_STATEMENTS } from "../replication/engine.ts";
import type { ReplicationOptions } from "../replication/options.ts";
import { Replication } from "../replication/replication.ts";
import { hasInternalTables, readMetadata, writeMetadata } from "../sqlite/catalog/internal_tables.ts";
import { countPending } from "../sqlite/changelog/change_log.ts";
import { includeDebts } from "../sqlite/changelog/sum_debts.ts";
import { BATCH_PAUSE_MS, retryDatabase } from "../sqlite/driver/retry.ts";
import { readConflictLimits, writeConflictLimits } from "../sqlite/metadata/conflict_limits.ts";
import { closeForReaders, configureJournal } from "../state/data_directory.ts";
import { markOverwritten } from "../state/overwrite_marker.ts";
import { shareWithReports } from "../state/report_connection.ts";
import { readStatusFile } from "../state/status.ts";
import { bytesToHex } from "../wire/bytes.ts";
import type { Settings } from "./options.ts";
import type { MergePolicy } from "../sqlite/metadata/merge_policy.ts";
import { setResyncing } from "../state/resync_marker.ts";
import { isResyncInProgress } from "../sqlite/metadata/resync_state.ts";

/** Maximum wait for the broker's acknowledgements. Without a grace period, a shutdown must complete within two seconds. */
const DRAIN_TIMEOUT_MS = 800;

export interface DatabaseSessionContext extends
  Pick<
    ReplicationOptions,
    | "place"
    | "problems"
    | "frameBytes"
    | "lease"
    | "rewind"
    | "onActivity"
    | "conflict"
    | "replaced"
    | "leftBehind"
    | "explainFailedCheck"
    | "wasTruncated"
    | "onReconnected"
  > {
  readonly settings: Settings;
  readonly membership: Membership;
  /** True if the database is Marmot's own, so that no application waits for its capture. */
  readonly isInternal: boolean;
  /** The merge policy for a database that has never been replicated. */
  readonly initialMergePolicy: () => MergePolicy | undefined;
  /** Aborted when the node stops. */
  readonly nodeSignal: AbortSignal;
}

export class DatabaseSession {
  /** True if the node had already reached a later position than this file has. */
  isOlderCopy = false;
  isReplicating = false;
  /** Set by `install`. */
  replication!: Replication;
  /** Distinguishes this session from other sessions with the same node ID. Set by `install`. */
  nonce = "";
  private wasReplaced = false;
  private stopSharing = () => {};
  private readonly closed = new AbortController();
  /** Aborted when the connection is closed. */
  readonly signal: AbortSignal = this.closed.signal;

  constructor(readonly db: Database, private readonly context: DatabaseSessionContext) {}

  /**
   * Installs the change logs and capture triggers.
   * @param previous the last session that replicated, used to detect that the file is now an older copy
   */
  async install(previous: DatabaseSession | undefined, lostEntries: ReplicationOptions["lostEntries"]): Promise<void> {
    const { db } = this;
    const { settings, membership, nodeSignal, initialMergePolicy, ...shared } = this.context;
    const { place, problems } = shared;
    const { runtime, shards } = settings;
    const inheritsWal = previous?.wasReplaced === true &&
      Boolean(statSync(`${db.path}-wal`, { throwIfNoEntry: false })?.size);
    await this.retry(() => requireShards(db, shards));
    await this.retry(() => configureJournal(db, settings.wal || place.created, runtime.log));
    const nonce = this.nonce = bytesToHex(runtime.random.bytes(8));
    const options: ReplicationOptions = {
      ...shared,
      db,
      nonce,
      runtime,
      nodeSettings: settings,
      shards,
      inheritsWal,
      lostEntries,
      replaced: (reason) => {
        this.wasReplaced = true;
        shared.replaced(reason);
      },
    };
    // The constructor prepares statements, which reads the schema and can therefore hit a lock.
    const replication = this.replication = await this.retry(() => new Replication(options));
    replication.engine.configure({ keylessTables: membership.keylessTables });
    const mirrors = Object.fromEntries(membership.mirrorSettings.map((setting) => [setting, "publish"]));
    const installBatch = () => {
      const areIdsReady = hasInternalTables(db) || membership.initialIds.applyBatch(db);
      if (!areIdsReady && membership.allowsBatches(db)) return false;
      membership.beforeCapture(db);
      if (!hasInternalTables(db)) {
        replication.engine.configure({
          mergePolicy: initialMergePolicy(),
          allNames: !membership.legacyNames,
          ...mirrors,
        });
      }
      const isComplete = replication.install(membership.allowsBatches(db) ? DDL_BATCH_STATEMENTS : Infinity);
      membership.storeInitialDigests(db);
      return isComplete;
    };
    const isInstalled = () => this.retry(() => replication.inCommitWindow(installBatch));
    await pollUntil(isInstalled, BATCH_PAUSE_MS, runtime.clock, nodeSignal);
    if (await this.retry(() => readMetadata(db, "shards")) === undefined) {
      await this.retry(() => replication.inCommitWindow(() => writeMetadata(db, "shards", String(shards))));
    }
    await this.retry(() => this.storeConflictLimits());
    // The cluster is about to learn of this node, and the application's next writes need the triggers.
    if (replication.engine.applier.getLastAccepted(0, replication.nodeId) === undefined) {
      await runtime.createCommitSync?.(place.dbPath).makeDurable();
    }
    const last = previous?.replication.status() ?? readStatusFile(place);
    const { applier, appliedLogs, nodeId } = replication.engine;
    // A node that has rejoined a restored stream has a lower cursor, but at a later message.
    const isLater = applier.cursor(0).time > (previous?.replication.engine.applier.cursor(0).time ?? Infinity);
    // The status file of a killed node lacks its latest cursors.
    this.isOlderCopy = last?.id === nodeId && !isLater && appliedLogs.some((log, shard) => {
      const cursor = applier.cursor(shard);
      return (last.shards[shard]?.cursor ?? 0) > cursor.sequence || (previous === undefined && log.isAheadOf(cursor));
    });
    if (this.isOlderCopy) problems.recordEvent("databaseRolledBack", { db: place.dbPath });
    // The copy may have overlapped with a postponed checkpoint, which hides it from the check of modification times.
    const isOverwritten = this.isOlderCopy && previous?.wasReplaced === true && previous.db.inode === db.inode;
    if (isOverwritten && settings.deviceRetentionMs !== undefined) markOverwritten(place.folder);
    setResyncing(place.folder, applier.isPartiallyApplied && await this.retry(() => isResyncInProgress(db)));
    await this.retry(() => replication.lease.open(this.isOlderCopy));
  }

  /** Runs the replication loop until the session or the node stops. */
  run(): Promise<void> {
    const { settings, place, nodeSignal, isInternal } = this.context;
    const { nodeId, engine } = this.replication;
    this.isReplicating = true;
    this.stopSharing = shareWithReports(this.db);
    settings.runtime.log[isInternal ? "debug" : "info"]("capturing", {
      node: nodeId,
      db: place.dbPath,
      tables: engine.installed.captured.size,
      ...settings.readOnly ? { readOnly: true } : {},
      pid: process.pid,
    });
    return this.replication.run(nodeSignal);
  }

  /** Runs `action`. If the session is closed before it finishes, discards its result or error and returns undefined. */
  async whileOpen<T>(action: (db: Database) => Promise<T>): Promise<T | undefined> {
    if (this.signal.aborted) return undefined;
    try {
      const result = await action(this.db);
      return this.signal.aborted ? undefined : result;
    } catch (error) {
      if (this.signal.aborted) return undefined;
      throw error;
    }
  }

  /** Waits for pending changes to be published, and warns of those that remain. */
  async drain(): Promise<void> {
    const { log } = this.context.settings.runtime;
    let reason = await this.drainBriefly();
    if (reason === undefined) return;
    let changes = this.countChanges();
    const graceEnd = changes > 0 && this.mayPublishSoon() ? this.context.settings.useGracePeriod?.() : undefined;
    if (graceEnd !== undefined) {
      // The process may be killed before the period ends, so this has the number too.
      log.warn("waiting to publish pending changes; another signal ends the wait", { changes, reason });
      reason = await this.replication.waitUntilAcknowledged(graceEnd).then(() => this.drainBriefly(), errorMessage);
      if (reason === undefined) return log.info("published the pending changes");
      changes = this.countChanges(changes);
    }
    if (changes === 0) return;
    log.warn("stopping with pending changes; they will be published at the next start, so keep this disk", {
      changes,
      reason,
    });
  }

  /** Returns the reason if changes may still be pending. */
  private async drainBriefly(): Promise<string | undefined> {
    const limit = deadline((stop) => this.context.settings.runtime.clock.sleep(DRAIN_TIMEOUT_MS, stop));
    const { isConnected } = this.replication.link;
    try {
      await this.replication.drain(limit.signal);
      return isConnected ? undefined : "the broker is unreachable";
    } catch (error) {
      return errorMessage(error);
    } finally {
      limit.stop();
    }
  }

  /** It is normal for a device to be offline, and held changes need an operator. */
  private mayPublishSoon(): boolean {
    const { settings, problems } = this.context;
    const isOfflineDevice = settings.deviceRetentionMs !== undefined && !this.replication.link.isConnected;
    return !isOfflineDevice && findHeldChanges(problems.active) === undefined;
  }

  /** @param lastKnown the result if the database is locked or has been replaced, which must not delay the stop */
  private countChanges(lastKnown = 0): number {
    try {
      return sum(includeDebts(this.db, countPending(this.db)).map(({ entries }) => entries));
    } catch (error) {
      this.context.settings.runtime.log.info("cannot count the pending changes", { reason: errorMessage(error) });
      return lastKnown;
    }
  }

  /** Stops the replication loop and leaves the connection open. */
  stop(): Promise<void> {
    this.isReplicating = false;
    this.stopSharing();
    return this.replication.close();
  }

  /** @param isLast true if the node stops, so that no later session keeps the WAL's files for readers */
  close(isLast = false): void {
    this.stopSharing();
    if (isLast) closeForReaders(this.db, () => this.replication.flushWal(), this.context.settings.runtime.log);
    else this.db.close();
    this.isReplicating = false;
    this.closed.abort();
  }

  private storeConflictLimits(): void {
    const { conflictLimit: entries = DEFAULT_CONFLICT_LIMIT, conflictBytes: bytes = DEFAULT_CONFLICT_BYTES } =
      this.context.settings;
    const stored = readConflictLimits(this.db);
    if (stored.entries === entries && stored.bytes === bytes) return;
    this.replication.inCommitWindow(() => writeConflictLimits(this.db, { entries, bytes }));
  }

  private retry<T>(action: () => T): Promise<T> {
    const { place, settings, nodeSignal } = this.context;
    return retryDatabase(action, place.dbPath, settings.runtime, nodeSignal);
  }
}
