/** Decides when to scan the change logs, install a changed schema and publish captured changes. */
import type { Database } from "../core/database_interface.ts";
import type { Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { SchemaReplicator } from "../schema/replicator.ts";
import { blockWriters } from "../sqlite/driver/connection.ts";
import type { SchemaChange } from "../sqlite/install/install.ts";
import type { CommitWindowRunner } from "./repair/context.ts";
import type { BrokerLink } from "./broker_link.ts";
import { BlobCapture } from "./capture/blob_capture.ts";
import { type CommitWatcher, ReplacedError } from "./capture/commit_watcher.ts";
import { MigrationCommits } from "./capture/migration_commits.ts";
import { MigrationHold } from "./capture/migration_hold.ts";
import type { ReaderGate } from "./capture/reader_gate.ts";
import type { TablePlacements } from "./capture/table_placement.ts";
import { DDL_BATCH_STATEMENTS, type Engine, type InstallSettings } from "./engine.ts";
import { MirrorCapture, type MirrorCaptureOptions } from "./capture/mirror_capture.ts";
import { PublishGate } from "./lease/publish_gate.ts";
import { UndoMaintenance } from "./lease/undo_maintenance.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import { RECHECK_MS } from "./commit_decision.ts";
import { PostponedError, type WorkGaps } from "./work_gaps.ts";
import type { BatchGate, SiteLink } from "./lease/site_link.ts";

/** Polling interval for a publisher that is not ready. */
const PUBLISHER_POLL_MS = 250;
/** Delay before table placements are requested again. */
const AGREEMENT_RETRY_MS = 1_000;
/** The longest time for which the application is blocked so that publishing can catch up. */
const MAX_BLOCK_MS = 50;

export const OLDER_COPY_REASON = "the database was replaced by an older copy";

export interface CaptureSchedulerOptions extends Pick<MirrorCaptureOptions, "isUrgent"> {
  readonly db: Database;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly engine: Engine;
  readonly schema: SchemaReplicator;
  readonly link: BrokerLink;
  readonly commits: CommitWatcher;
  readonly placements: TablePlacements;
  readonly gaps: WorkGaps;
  readonly readerGate: ReaderGate;
  readonly inCommitWindow: CommitWindowRunner;
  readonly wake: () => void;
  readonly site: Pick<SiteLink, "createFilesGate">;
  /** Returns true if a commit that publishing depends on must wait for leased work. */
  readonly postponesCapture: () => boolean;
  /** Called after each complete installation of the schema. */
  readonly onInstalled: () => void;
  /** Returns true if a job will install the changed schema. */
  readonly installInThread: () => boolean;
  /** Returns false if the scanned entries may belong to a migration, which the next step then finds. */
  readonly mayStartBatch: () => boolean;
}

export class CaptureScheduler {
  /** Set at shutdown, when capture no longer waits for a migration to end. */
  private isStopping = false;
  /** The number of completed scans, and of those that found changes. */
  scans = 0;
  scansWithChanges = 0;
  /** Increases whenever another connection's commit is detected, and with each scan, which may find a later one. */
  observations = 0;
  private isScanRequested = true;
  private hold: MigrationHold | undefined;
  /** False from a commit of another connection until the database is confirmed to be the same file. */
  private isFileChecked = true;
  private workSinceScanMs = 0;
  private hasNewSettings = false;
  private postponedHold: MigrationHold | undefined;
  private readonly undo: UndoMaintenance;
  private readonly gate: PublishGate;
  private filesGate: BatchGate | undefined;
  private readonly mirrors: MirrorCapture;
  private readonly blobs: BlobCapture;
  private readonly migrationCommits: MigrationCommits;

  constructor(private readonly options: CaptureSchedulerOptions) {
    this.undo = new UndoMaintenance(options);
    this.gate = new PublishGate(options.engine, options.problems);
    this.mirrors = new MirrorCapture(options);
    this.blobs = new BlobCapture(options);
    const { db, engine, runtime } = options;
    this.migrationCommits = new MigrationCommits(db, engine, runtime.openTransactions?.(db.path));
  }

  /** True from the detection of a schema change until it is installed. The loop writes nothing else during that time. */
  get isHoldingForMigration(): boolean {
    return this.hold !== undefined;
  }

  /** See `MigrationHold.isUrgent`. */
  get isInstallUrgent(): boolean {
    return this.hold?.isUrgent === true;
  }

  /** True while a migration has left a replicated table without its triggers. */
  get lacksTriggers(): boolean {
    return this.hold?.lacksTriggers === true;
  }

  /** True if the hold has been extended because leased work is running. */
  get isInstallPostponed(): boolean {
    return this.hold !== undefined && this.hold === this.postponedHold;
  }

  /** True if the last scan has covered every commit that is known, including those to virtual tables. */
  get isScanned(): boolean {
    return !this.isScanRequested;
  }

  /** True if every publisher is ready, and has sent all that was scanned. */
  get hasSentAll(): boolean {
    const { publishers, capture } = this.options.engine;
    return publishers.every(({ kind }, shard) =>
      kind === "ready" && capture.isBetweenBatches(shard) && !capture.hasUnread(shard)
    );
  }

  beginStop(): void {
    this.isStopping = true;
  }

  requestScan(): void {
    this.isScanRequested = true;
  }

  /** Like `requestScan`, but skips the pause that batches the application's commits. */
  requestImmediateScan(): void {
    this.isScanRequested = true;
    this.options.commits.endScanPause();
  }

  /** Schedules an installation with other settings. Like a schema change, it waits for a migration to end. */
  reinstallWith(settings: InstallSettings): void {
    this.options.engine.configure(settings);
    this.hasNewSettings = true;
    this.requestImmediateScan();
    this.options.wake();
  }

  /** Adds to the loop's working time, which determines the delay before the next scan. */
  recordWork(ms: number): void {
    this.workSinceScanMs += ms;
  }

  /** Call it after each step of the loop, whose own commits must not count as the application's. */
  finishStep(): void {
    const { commits, engine, schema } = this.options;
    if (!schema.isKnown || schema.isReplicated || !this.isScanned || engine.hasUnscannedEntries) return;
    this.migrationCommits.observeScanned(() => commits.isUnchangedSincePoll());
  }

  /** See `Engine.install`. */
  install(change?: SchemaChange, maxStatements?: number): boolean {
    const isComplete = this.options.engine.install(change, maxStatements, this.migrationCommits.ranges);
    this.migrationCommits.reset();
    if (!isComplete) return false;
    this.hold = undefined;
    this.hasNewSettings = false;
    this.options.onInstalled();
    return true;
  }

  /**
   * Scans the change logs if another connection has committed. Returns the time until the next call is due, in milliseconds.
   * @throws ReplacedError if the database file was replaced
   */
  pollForCommits(now: number): number {
    this.detectCommit(now);
    this.updateTriggers(now);
    const sweepDelayMs = this.blobs.sweep(now);
    this.isScanRequested ||= this.options.engine.hasUnscannedEntries || this.blobs.hasWork(now);
    return Math.min(sweepDelayMs, this.scanIfRequested(now));
  }

  private scanIfRequested(now: number): number {
    const { commits, engine, runtime } = this.options;
    if (!this.isScanRequested) return commits.getRecheckDelayMs(now);
    if (now < commits.nextScanAt) return commits.nextScanAt - now;
    const start = runtime.clock.now();
    const delayMs = this.mirrors.catchUp(start) ?? this.blobs.catchUp(start);
    if (delayMs !== undefined) return delayMs;
    let scan = engine.scan();
    if (scan.kind === "schema changed" || this.hasNewSettings) {
      if (!engine.capture.areLogsIntact()) throw new ReplacedError(OLDER_COPY_REASON);
      if (scan.kind === "schema changed") this.migrationCommits.observeChangedSchema();
      const pause = this.installAfterMigration(now);
      if (this.hold !== undefined || !this.options.schema.series.isChurn) return pause;
      // The schema may have changed again by the next call.
      scan = engine.scan();
      if (scan.kind === "schema changed") return pause;
    }
    this.finishScan(start, scan.changes);
    return this.isScanRequested ? RECHECK_MS : Infinity;
  }

  /** Requests a scan if another connection has committed, and checks that the file is still the same. */
  private detectCommit(now: number): void {
    const { commits, engine } = this.options;
    if (commits.isReplaced(now)) throw new ReplacedError("the database file was replaced");
    // A commit is reported only once, so record it before any statement that can fail on a lock.
    if (commits.pollForCommit(now)) {
      [this.isScanRequested, this.isFileChecked] = [true, false];
      this.observations++;
      this.options.readerGate.recordApplicationCommit();
    }
    if (!this.isFileChecked && !engine.applier.isSameFile()) throw new ReplacedError(OLDER_COPY_REASON);
    this.isFileChecked = true;
  }

  /** Completes an interrupted installation, and keeps up with virtual tables and the lease's undo logs. */
  private updateTriggers(now: number): void {
    const { engine, gaps } = this.options;
    if (engine.hasUnloadedSchema) this.install();
    // Catch up first, so that the existing rows of virtual tables yield to the changes that are parked for them.
    const requested = engine.publishers[0]?.kind === "ready" ? engine.takeMirrorRequest() : undefined;
    if (requested !== undefined) this.reinstallWith(requested);
    if (this.mirrors.sweep(now)) this.isScanRequested = true;
    if (this.undo.step(now, this.isHoldingForMigration || gaps.hasWork, gaps.isOccupied)) this.installUndo(now);
  }

  private finishScan(start: number, changes: number): void {
    const { commits, engine, problems } = this.options;
    this.hold = undefined;
    this.isScanRequested = !engine.ids.checkCounters((write) => this.adjustCounters(write));
    commits.recordScan(start, changes, this.workSinceScanMs);
    this.workSinceScanMs = 0;
    this.scans++;
    this.observations++;
    if (changes > 0) this.scansWithChanges++;
    const splitChanges = engine.capture.takeSplitBacklogSize();
    if (splitChanges > 0) problems.recordEvent("backlogSplit", { changes: splitChanges });
  }

  /** A counter that stays outside this node's partition would let IDs collide, so this waits only for short work. */
  private adjustCounters(write: () => void): void {
    if (this.options.gaps.decide(() => true) !== undefined) throw new PostponedError("leased work is running");
    this.options.inCommitWindow(write);
  }

  /**
   * Sends at most one message per shard. Returns the time until the next call is due, in milliseconds.
   * @param isUrgent sends a small batch even if many messages are in flight
   */
  publish(isUrgent = false): number {
    const { engine } = this.options;
    const pause = this.publishShards(isUrgent);
    // A full window may only mean that acknowledgements are waiting to be read, so it keeps the backlog.
    const isWaiting = engine.publishers.some(({ isCongested }) => isCongested);
    const isAvailable = engine.publishers.every(({ kind }) => kind === "ready");
    if (!isAvailable || (pause > 0 && !isWaiting)) engine.capture.backlog.reset();
    return pause;
  }

  /**
   * Holds the write lock while publishing, if the application writes faster than its changes can be published. The lock
   * is never held while waiting for the broker.
   */
  publishOverdueChanges(): void {
    const { db, engine, runtime: { clock } } = this.options;
    const { backlog } = engine.capture;
    const start = clock.now();
    const overdue = backlog.takeOverdueChanges(start);
    if (overdue === 0 || !engine.publishers.some(({ canSend }) => canSend)) return;
    const target = backlog.size - overdue;
    blockWriters(db, () => {
      while (backlog.size > target && clock.now() - start < MAX_BLOCK_MS && this.publish() === 0);
    });
  }

  private publishShards(isUrgent: boolean): number {
    const { engine, schema, placements, runtime, link: { subscribers } } = this.options;
    if (schema.shouldHoldPublishing(runtime.clock.now())) return Infinity;
    if (!placements.canPublish(engine.installed)) {
      this.requestPlacements();
      return subscribers.length === 0 ? Infinity : AGREEMENT_RETRY_MS;
    }
    let pause = Infinity;
    for (const [shard, { isReceiving, stopped }] of subscribers.entries()) {
      if (stopped.reason !== undefined || !isReceiving) continue;
      const gateDelayMs = this.gate.getDelayMs(subscribers[0]!, runtime.clock.now());
      if (gateDelayMs > 0) return gateDelayMs;
      const startsBatch = engine.capture.isBetweenBatches(shard) && engine.capture.hasUnread(shard);
      const isSending = startsBatch && engine.publishers[shard]!.canSend;
      if (isSending && !this.options.mayStartBatch()) return RECHECK_MS;
      // A request's files wait for the publisher, whose start sends no rows once the lease is in use.
      const isStarting = engine.publishers[shard]!.kind !== "ready" && engine.installed.usesLease;
      if (startsBatch && !isStarting && this.awaitsFiles()) return PUBLISHER_POLL_MS;
      if (engine.publish(shard, isUrgent)) pause = 0;
      if (engine.publishers[shard]!.kind !== "ready") pause = Math.min(pause, PUBLISHER_POLL_MS);
    }
    return pause;
  }

  private awaitsFiles(): boolean {
    const { site, runtime, engine: { capture }, wake } = this.options;
    this.filesGate ??= site.createFilesGate({ runtime, capture, wake });
    return this.filesGate?.isOpen() === false;
  }

  /** Does not wait for a quiet period, because the first leased request waits for this. */
  private installUndo(now: number): void {
    const { db, engine, inCommitWindow } = this.options;
    engine.configure({ undo: true });
    this.isScanRequested = true;
    // The installation that follows a migration includes the undo triggers.
    if (this.hold !== undefined || schemaVersion(db) !== engine.installed.version) return;
    if (!engine.capture.areLogsIntact()) throw new ReplacedError(OLDER_COPY_REASON);
    if (!inCommitWindow(() => this.install(undefined, DDL_BATCH_STATEMENTS))) {
      this.hold = new MigrationHold(db, engine.installed, now);
    }
  }

  /** Installs a changed schema once the application's migration has ended. Returns the time to wait in milliseconds. */
  private installAfterMigration(now: number): number {
    const { db, engine, inCommitWindow, runtime: { clock } } = this.options;
    const hold = this.hold ??= new MigrationHold(db, engine.installed, now, this.options.schema.series);
    const { steps } = hold;
    const pause = hold.remainingMs(clock.now(), this.isStopping);
    if (hold.steps > steps && !this.hasNewSettings) this.options.readerGate.recordStep();
    if (pause > 0) return pause;
    // The old triggers would keep the migration from dropping a renamed column. An image needs no triggers.
    const mayPostpone = !hold.hasRenamedColumn && (!hold.isUrgent || engine.tracksMigrations);
    if (mayPostpone && this.options.postponesCapture()) {
      this.postponedHold = hold;
      return RECHECK_MS;
    }
    const install = () => {
      if (!hold.confirmQuiet()) return;
      const isDelegated = !this.hasNewSettings && this.options.installInThread();
      if (isDelegated || !this.install(undefined, DDL_BATCH_STATEMENTS)) hold.pauseAfterBatch(clock.now());
    };
    if (hold.isUrgent) install();
    else inCommitWindow(install);
    return 0;
  }

  private requestPlacements(): void {
    const { engine, placements, runtime, wake, link: { broker, isConnected } } = this.options;
    if (broker === undefined || !isConnected) return;
    placements.agreeMissing(broker.registry, engine.installed).then(
      (isAgreed) => isAgreed && wake(),
      (error) => runtime.log.debug("table placement request failed; retrying", { error: String(error) }),
    );
  }
}
