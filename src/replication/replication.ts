/**
 * Runs replication for all shards of a node. One loop scans the change logs, publishes local changes and applies remote
 * changes. Its steps are short, so that publishing and applying delay neither each other nor the application for long.
 */
import { Alarm, AlarmTimer } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import type { Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { SchemaReplicator } from "../schema/replicator.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import { WalCheckpointer } from "../sqlite/driver/checkpoint.ts";
import { BusyError } from "../sqlite/driver/connection.ts";
import { isSchemaInstalled } from "../sqlite/install/installed_state.ts";
import { deleteParkedChanges } from "../sqlite/metadata/parked_changes.ts";
import { takeCommitRequest } from "../state/commit_request.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { MetadataBackup } from "../state/metadata_backup.ts";
import { type NodeStatus, readStatusFile, StatusFile } from "../state/status.ts";
import { CommitWindows } from "./apply/commit_windows.ts";
import { ParkedRetry } from "./apply/parked_retry.ts";
import { ApplyScheduler } from "./apply_scheduler.ts";
import { BrokerLink } from "./broker_link.ts";
import { CommitWatcher, ReplacedError, SERVING_INTERVAL_MS } from "./capture/commit_watcher.ts";
import { TablePlacements } from "./capture/table_placement.ts";
import { CaptureScheduler } from "./capture_scheduler.ts";
import { AutoincrementSync, followMergePolicy } from "./cluster_settings.ts";
import { DDL_BATCH_STATEMENTS, Engine } from "./engine.ts";
import type { ReplicationSettings } from "./settings.ts";
import { ConflictLogger } from "./event_logging.ts";
import { LeaseProtocol, type LeaseProtocolOptions } from "./lease/lease_protocol.ts";
import { isCommand } from "./lease/write_lease.ts";
import { Migrations } from "./migration/migrations.ts";
import { StatusReporter } from "./status_reporter.ts";
import { StepErrorHandler } from "./step_errors.ts";
import { discardKeylessCapture } from "../sqlite/install/discard_keyless.ts";
import type { MergePolicy } from "../sqlite/metadata/merge_policy.ts";
import type { EventCode } from "../core/events.ts";
import { ReplicaResync } from "./replica_resync.ts";
import { POSTPONED_POLL_MS, PostponedError, WorkGaps } from "./work_gaps.ts";

/** Sample rows identify renamed columns after a rebuild. Tables with too few are sampled again at this interval. */
const SAMPLE_INTERVAL_MS = 60_000;
/** The interval between maintenance steps while there are changes to publish or apply continuously. */
const MAINTENANCE_INTERVAL_MS = 20;
/**
 * The time for which replication may work before it lets the runtime poll its sockets. Deno polls them only on every
 * 61st iteration of a busy event loop. With one iteration per step, messages and acknowledgements would wait for
 * seconds and the broker would seem unreachable. Replication therefore yields POLL_TURNS times in a row. A short timer
 * would not help, because on a loaded machine it expires before the runtime becomes idle and polls.
 */
const MAX_WORK_WITHOUT_POLL_MS = 50;
const POLL_TURNS = 64;

const MIGRATION_POLL_MS = 100;
const TABLES_DROPPED_REASON = "Marmot's internal tables were dropped by another process";

/** The settings and callbacks for replicating one open database. */
export interface ReplicationOptions extends Pick<LeaseProtocolOptions, "lease" | "listOldNodes" | "rewind"> {
  readonly db: Database;
  readonly place: NodePlace;
  readonly nonce: string;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly nodeSettings: ReplicationSettings;
  readonly shards: number;
  /** True if the file has replaced another one, and its WAL was not empty when the node reopened it. */
  readonly inheritsWal?: boolean;
  /** See `EngineOptions.frameBytes`. */
  readonly frameBytes: number | undefined;
  /** Returns true if every node is known to read message version 5. It is cheap, and checks again if necessary. */
  readonly maySendVersion5: () => boolean;
  readonly maySendVersion7: () => boolean | undefined;
  /** See `MigrationsOptions`. */
  readonly maySendImages: () => boolean | undefined;
  /** Called after a step that saw a commit by any process, or a change of the schema, a cursor or the connection. */
  readonly onActivity: () => void;
  /** Called when another process publishes with this node's ID. */
  readonly conflict: (reason: string) => void;
  /** Called when the database file was replaced or lost its internal tables. Replication must then restart. */
  readonly replaced: (reason: string) => void;
  /**
   * Requests a resync because a stream no longer holds messages that this node has yet to apply. If `isTruncated`, the
   * stream has instead lost messages that this node has already applied.
   * @param event the event to record instead of the usual one, if the resync has another cause
   * @returns the reason why the node cannot recover yet, if there is one
   */
  readonly leftBehind: (reason: string, isTruncated: boolean, event?: EventCode) => string | undefined;
}

export class Replication {
  readonly engine: Engine;
  readonly schema: SchemaReplicator;
  readonly link: BrokerLink;
  readonly lease: LeaseProtocol;
  readonly migrations: Migrations;
  /** Runs a write transaction between the application's transactions. Throws BusyError if there is no gap. */
  readonly inCommitWindow: CommitWindows["run"];
  readonly captureScheduler: CaptureScheduler;
  private readonly applyScheduler: ApplyScheduler;
  private readonly gaps: WorkGaps;
  private readonly autoincrement: AutoincrementSync;
  private readonly reporter: StatusReporter;
  private readonly placements: TablePlacements;
  private readonly commits: CommitWatcher;
  private readonly wal: WalCheckpointer;
  private readonly parkedRetry: ParkedRetry;
  private readonly conflictLogger: ConflictLogger;
  private readonly metadataBackup: MetadataBackup;
  private readonly replicaResync: ReplicaResync;
  private readonly stepErrors: StepErrorHandler;
  private readonly ended = new AbortController();
  private readonly alarm = new Alarm();
  private running: Promise<void> | undefined;
  private lastActivity: readonly unknown[] = [];
  private nextSampleAt = 0;
  private nextMaintenanceAt = Infinity;

  constructor(private readonly options: ReplicationOptions) {
    const { db, place, runtime, problems, shards, leftBehind } = options;
    const { clock, log, random } = runtime;
    const readOnly = options.nodeSettings.readOnly === true;
    const wake = () => this.alarm.ring();
    const placements = this.placements = new TablePlacements(shards, problems, (tables) => this.holdTables(tables));
    const commits = this.commits = new CommitWatcher(db);
    const windows = new CommitWindows(db, runtime, {
      // The delay protects application transactions that read and then write. A read-only replica has none.
      maxDelayMs: readOnly ? 0 : options.nodeSettings.maxApplyDelayMs,
      lastAppCommitAt: () => commits.lastAppCommitAt,
      isFarBehind: () => this.link.subscribers.some(({ isQueueFull }) => isQueueFull),
      hadOnlyReaders: readStatusFile(place)?.onlyReaders,
      isUrgent: () => this.lease.isApplyUrgent,
    });
    const inCommitWindow = this.inCommitWindow = <T>(action: () => T) => windows.run(action);
    const gaps = this.gaps = this.createWorkGaps(windows);
    const wal = this.wal = new WalCheckpointer(db, runtime);
    wal.isInherited = options.inheritsWal === true;
    const file = new StatusFile(place, problems);
    this.conflictLogger = new ConflictLogger(log);
    this.replicaResync = new ReplicaResync(problems, (reason) => leftBehind(reason, false, "replicaResyncStarted"));
    const stepErrors = this.stepErrors = new StepErrorHandler(problems);
    this.parkedRetry = new ParkedRetry(problems, clock, () => this.schema.isReplicated);
    const isMigrating = () => this.migrations.jobs.isWorking;
    const link = this.link = new BrokerLink({ runtime, problems, wake, leftBehind, isMigrating });
    const metadataBackup = this.metadataBackup = new MetadataBackup(db, place, runtime);
    const schema = this.schema = new SchemaReplicator({
      ...options,
      readOnly,
      installed: () => this.engine.installed,
      mayPropose: () => this.migrations.usesRegistry,
      install: (change) => this.captureScheduler.install(change),
      inCommitWindow,
      signal: this.ended.signal,
      wake,
    });
    const engine = this.engine = new Engine({
      ...options,
      folder: place.folder,
      clock,
      log,
      random,
      getPlacements: () => placements.all,
      onNotApplied: (table, reason, isParked) => {
        if (!isParked) problems.recordEvent("changesSkipped", { table, reason });
      },
      receives: (shard) => link.subscribers[shard]?.stopped.reason === undefined,
      wake,
      mayRepairForeignKeys: readOnly ? undefined : () => schema.isReplicated || options.maySendVersion5(),
    });
    const shared = { db, runtime, problems, engine, schema, link, commits, gaps, inCommitWindow, wake };
    const rescan = () => this.captureScheduler.requestScan();
    this.autoincrement = new AutoincrementSync({ ...shared, signal: this.ended.signal, rescan });
    const capture = this.captureScheduler = this.createCaptureScheduler();
    const migrations = this.migrations = this.createMigrations();
    const steps = { ...shared, capture, migrations };
    const lease = this.lease = new LeaseProtocol({ ...options, ...steps, stepErrors, isReadOnly: readOnly });
    const { waiters } = options.lease;
    const apply = this.applyScheduler = new ApplyScheduler({ ...steps, windows, wal, metadataBackup, lease, waiters });
    this.reporter = new StatusReporter({ ...steps, file, windows, lease, apply, locks: stepErrors.locks });
  }

  private holdTables(tables: ReadonlySet<string>): void {
    if (this.engine.capture.holdTables(tables)) this.engine.restartPublishers("a table can be published again");
  }

  private createWorkGaps(windows: CommitWindows): WorkGaps {
    const { lease, nodeSettings: { maxApplyDelayMs }, runtime: { clock } } = this.options;
    const listWork = () => {
      // No application opens the database of `--files`.
      if (lease.running.size === 0 || lease.site.files !== undefined || lease.isStopping) return [];
      // Unless it applies, such a node could not keep the lease.
      if (this.engine.publishers[0]?.kind !== "ready" || this.link.subscribers[0]?.isQueueFull) return [];
      return this.lease.confirmations.listUnfinishedWork().filter(({ lost, awaitsCommits }) =>
        !lost.signal.aborted && !awaitsCommits
      )
        .map(({ since }) => since);
    };
    return new WorkGaps({
      clock,
      maxDelayMs: maxApplyDelayMs,
      listWork,
      hasWaiters: () => lease.waiters.size > 0,
      isMigrating: () => this.migrations.awaitsWork,
      isIdleSince: (time) =>
        this.commits.lastAppCommitAt <= time && (windows.hasOverlap || !windows.hasOpenTransaction),
      takeRequest: () => takeCommitRequest(this.options.place.folder),
    });
  }

  /** Returns true if a commit without which nothing more can be published must wait for leased work. */
  private postponesCapture(): boolean {
    const { lease: { reads, confirmations }, captureScheduler: capture, migrations, options: { lease } } = this;
    return this.gaps.postpones(() => {
      if (!reads.isEmpty || capture.hasAckWaiters) return true;
      return !migrations.awaitsWork && (!confirmations.isEmpty || lease.site.hasWaiters);
    });
  }

  private createCaptureScheduler(): CaptureScheduler {
    const { options, engine, schema, link, commits, placements, inCommitWindow } = this;
    return new CaptureScheduler({
      ...options,
      engine,
      schema,
      link,
      commits,
      placements,
      inCommitWindow,
      gaps: this.gaps,
      postponesCapture: () => this.postponesCapture(),
      site: options.lease.site,
      wake: () => this.alarm.ring(),
      isUrgent: () => this.lease.isPublishUrgent,
      installInThread: () => this.migrations.installInThread((notes) => engine.reportNotes(notes)),
      mayStartBatch: () => this.migrations.history.confirmUnchanged(),
      onInstalled: () => {
        this.parkedRetry.requestRetry();
        this.autoincrement.requestCheck();
      },
    });
  }

  private createMigrations(): Migrations {
    const { options, engine, schema, link, inCommitWindow, captureScheduler: capture } = this;
    const { place: { dbPath, folder }, nodeSettings: { include, exclude, fixedColumns, rowidTables, readOnly } } =
      options;
    return new Migrations({
      ...options,
      engine,
      schema,
      link,
      capture,
      inCommitWindow: (action) => {
        if (this.postponesCapture()) throw new PostponedError("leased work is running");
        return inCommitWindow(action);
      },
      commits: this.commits,
      settings: { dbPath, folder, request: { patterns: { include, exclude, fixedColumns }, rowidTables, readOnly } },
      wake: () => this.alarm.ring(),
      resync: (reason) => options.leftBehind(reason, false),
      reload: () => {
        engine.forgetLogs();
        // A further step of the application goes through the usual hold instead.
        if (isSchemaInstalled(options.db)) {
          capture.install();
          engine.scan();
        }
        schema.reload(options.runtime.clock.now());
        capture.requestImmediateScan();
      },
    });
  }

  get ids(): Engine["ids"] {
    return this.engine.ids;
  }

  get nodeId(): string {
    return this.engine.nodeId;
  }

  /** Updates the change logs and triggers and loads the schema. See `Engine.install`. */
  install(): boolean {
    return this.captureScheduler.install();
  }

  /** Runs one short transaction of `install`. Returns false if more batches are needed. */
  installBatch(): boolean {
    return this.captureScheduler.install(undefined, DDL_BATCH_STATEMENTS);
  }

  useIdPartition(...args: Parameters<Engine["useIdPartition"]>): void {
    this.requireStableSchema();
    this.inCommitWindow(() => this.engine.useIdPartition(...args));
  }

  /** Schedules an installation that captures the tables without a primary key. */
  replicateKeylessTables(): void {
    this.captureScheduler.reinstallWith({ keylessTables: true });
  }

  /** Schedules an installation that captures the tables that version 0.7 excludes by name. */
  replicateAllNames(): void {
    this.captureScheduler.reinstallWith({ allNames: true });
  }

  /** Stops capturing the tables without a primary key and discards their entries. Call it before `connect`. */
  discardKeylessTables(): void {
    this.requireStableSchema();
    this.inCommitWindow(() => {
      discardKeylessCapture(this.options.db);
      this.engine.configure({ keylessTables: false });
      this.install();
    });
  }

  /** Deletes the parked changes of a table that this node has never had, up to the given batch. */
  discardParkedChanges(table: string, throughId: bigint): void {
    this.requireStableSchema();
    const { options: { db }, engine: { installed } } = this;
    const apply = () => {
      // A migration may have created the table since the last installation.
      if (schemaVersion(db) !== installed.version) throw new BusyError("the schema is changing");
      if (installed.names.resolveTable(table) === undefined) deleteParkedChanges(db, table, throughId);
    };
    this.inCommitWindow(() => this.captureScheduler.install({ apply, rebuilt: new Map() }));
  }

  private requireStableSchema(): void {
    if (!this.migrations.allows("write")) throw new BusyError("the schema is changing");
  }

  useMergePolicy(policy: MergePolicy): void {
    this.captureScheduler.reinstallWith({ mergePolicy: policy });
  }

  /** Starts publishing to and subscribing to the broker's streams. */
  connect(broker: Broker): void {
    if (this.ended.signal.aborted) return;
    this.engine.connect(broker.streams, (other) => this.options.conflict(`process ${other}`));
    this.schema.connect(broker.registry);
    this.autoincrement.connect(broker.registry);
    followMergePolicy(broker.registry, {
      ...this.options,
      signal: this.ended.signal,
      wake: () => this.alarm.ring(),
      adopt: (policy) => this.useMergePolicy(policy),
    });
    this.link.start(broker, this.engine, this.ended.signal);
    this.lease.refreshCluster();
  }

  /** Runs the loop until the signal is aborted, `close` is called or the database is replaced. */
  run(signal: AbortSignal): Promise<void> {
    const { ended } = this;
    signal.addEventListener("abort", () => ended.abort(signal.reason), { once: true });
    ended.signal.addEventListener("abort", () => this.alarm.ring(), { once: true });
    return this.running = this.loop(this.ended.signal);
  }

  async close(): Promise<void> {
    if (!this.ended.signal.aborted && this.commits.hasOrphanedWal()) this.wal.discardOldWal();
    this.ended.abort(new Error("closed"));
    this.lease.close();
    await this.running?.catch(() => {});
    await this.link.finished();
    await this.migrations.jobs.idle;
    this.engine.close();
    this.metadataBackup.update(this.engine.installed.version, this.commits.lastCommits.own, true);
    this.link.isConnected = false;
    this.reporter.writeFinal();
    this.options.problems.clearAll();
  }

  /** Prepares for shutdown. If the broker is reachable, waits until the captured changes have been read back. */
  async drain(signal: AbortSignal): Promise<void> {
    this.captureScheduler.isStopping = true;
    if (this.running !== undefined && this.link.isConnected && !this.ended.signal.aborted) {
      await Promise.all([this.waitUntilAcknowledged(signal), this.lease.waitUntilReleased(signal)]);
    }
  }

  /** Resolves when all changes committed before the call have been read back from the stream. */
  async waitUntilAcknowledged(signal: AbortSignal): Promise<void> {
    const stop = AbortSignal.any([signal, this.ended.signal]);
    await this.captureScheduler.waitUntilAcknowledged(stop);
    while (this.migrations.isPublishing) await this.options.runtime.clock.sleep(MIGRATION_POLL_MS, stop);
  }

  /**
   * Leaves the file to a maintenance command, while the lease continues. Before the returned function is called, the
   * file must have its internal tables again.
   */
  suspend(): () => void {
    const resume = this.options.db.suspend!();
    return () => {
      resume();
      // The installation creates the connection's TEMP objects again.
      this.captureScheduler.reinstallWith({});
    };
  }

  status(): NodeStatus {
    return this.reporter.status();
  }

  private async loop(signal: AbortSignal): Promise<void> {
    const { clock } = this.options.runtime;
    const watching = this.commits.watchFile(this.options.runtime, () => this.alarm.ring(), signal);
    const timer = new AlarmTimer(this.alarm, clock);
    let workMs = 0;
    try {
      while (!signal.aborted) {
        const woken = this.alarm.next();
        const start = clock.now();
        const pause = Math.min(this.step(), this.stepLease(), this.commits.getPollIntervalMs(clock.now()));
        this.reportActivity();
        const stepMs = clock.now() - start;
        this.captureScheduler.recordWork(stepMs);
        workMs += stepMs;
        if (workMs >= MAX_WORK_WITHOUT_POLL_MS) {
          workMs = 0;
          // Limit the time, because an application in the same process may keep every event loop iteration busy.
          const until = clock.now() + MAX_WORK_WITHOUT_POLL_MS;
          for (let turn = 0; turn < POLL_TURNS && clock.now() < until; turn++) await clock.sleep(0, signal);
        } else if (pause === 0) await clock.sleep(0, signal);
        else {
          timer.ringAfter(pause, start);
          await woken;
        }
      }
    } catch (error) {
      if (error instanceof ReplacedError) this.options.replaced(error.message);
      else if (!signal.aborted) throw error;
    } finally {
      timer.cancel();
      await watching;
    }
  }

  private reportActivity(): void {
    const { commits: { lastCommits }, engine, link, lastActivity } = this;
    const reached = engine.cursors.map((cursor, shard) => cursor + this.applyScheduler.countPostponed(shard));
    this.lastActivity = [
      lastCommits.external,
      lastCommits.own,
      engine.installed,
      link.isConnected,
      ...engine.cursors,
      ...reached,
    ];
    if (this.lastActivity.some((value, index) => value !== lastActivity[index])) this.options.onActivity();
  }

  /** Runs one iteration. Returns the time until the next is due, in milliseconds, or 0 if there is more work. */
  private step(): number {
    const now = this.options.runtime.clock.now();
    try {
      this.lease.announceReceived();
      if (this.hasRequests) this.commits.recordRequest(now);
      // A schema tool is dropping Marmot's tables. Restart once it has finished, or it would drop the new tables too.
      if (this.stepErrors.hasDroppedTables && this.commits.debounceSchemaChange(now) === 0) {
        throw new ReplacedError(TABLES_DROPPED_REASON);
      }
      const pollDelayMs = this.poll(now);
      if (!this.migrations.allows("write") || this.lease.fence.isFenced || this.options.db.isSuspended) {
        this.stepErrors.recordSuccess();
        this.reporter.write(now);
        return Math.min(pollDelayMs, this.commits.isServingRequests(now) ? SERVING_INTERVAL_MS : Infinity);
      }
      const pause = Math.min(
        pollDelayMs,
        this.publish(),
        this.applyScheduler.step(this.link.subscribers),
      );
      if (this.lease.fence.isFenced) return 0;
      if (!this.migrations.allows("maintain")) {
        this.stepErrors.recordSuccess();
        this.reporter.write(now);
        return Math.min(pause, MIGRATION_POLL_MS);
      }
      return this.maintainIfDue(now, pause);
    } catch (error) {
      if (error instanceof ReplacedError) throw error;
      const pause = error instanceof PostponedError ? POSTPONED_POLL_MS : this.stepErrors.recordFailure(error, now);
      this.reporter.write(now);
      return pause;
    }
  }

  /** Looks for the application's commits and schema changes. Returns the time until the next call is due. */
  private poll(now: number): number {
    const { captureScheduler: capture, migrations, schema, engine, options: { lease } } = this;
    if (this.options.db.isSuspended) return MIGRATION_POLL_MS;
    migrations.jobs.reloadIfNeeded();
    if (!migrations.allows("scan")) return MIGRATION_POLL_MS;
    const [scans, hadSchema] = [capture.scans, schema.isApplied];
    const captureDelayMs = capture.pollForCommits(now);
    if (!migrations.allows("scan")) return MIGRATION_POLL_MS;
    // The rows of a data migration must not be published before its entry in the migration history.
    if (engine.tracksMigrations && capture.scans > scans && lease.running.values().some(isCommand)) {
      schema.requestCheck();
    }
    const schemaDelayMs = schema.step(now, this.commits.isWriting(now));
    if (schema.isApplied && !hadSchema) engine.checkTracking();
    return Math.min(captureDelayMs, schemaDelayMs, migrations.step(now));
  }

  /** A request's rows normally fit in one message, and a further step to find nothing more would delay it. */
  private publish(): number {
    const { captureScheduler, lease: { isPublishUrgent } } = this;
    const pause = captureScheduler.publish(isPublishUrgent);
    return pause === 0 && isPublishUrgent ? captureScheduler.publish(true) : pause;
  }

  /** True if a local request wants the lease, or if messages are arriving while any node holds it for requests. */
  private get hasRequests(): boolean {
    const { waiters, running } = this.options.lease;
    if (this.lease.holder?.use === "request" && this.link.subscribers[0]?.queue.length) return true;
    return [waiters, running].some((work) => work.values().some(({ use }) => use === "request"));
  }

  /**
   * Postpones maintenance while there is other work, because messages and replies leave the process only after the step.
   * @param idleMs the time until capture or apply needs another step
   */
  private maintainIfDue(now: number, idleMs: number): number {
    const isServing = this.commits.isServingRequests(now);
    const delayMs = isServing ? this.commits.getServingIntervalMs(now) : idleMs > 0 ? 0 : MAINTENANCE_INTERVAL_MS;
    this.nextMaintenanceAt = Math.min(this.nextMaintenanceAt, now + delayMs);
    if (now < this.nextMaintenanceAt) return Math.min(idleMs, this.nextMaintenanceAt - now);
    this.nextMaintenanceAt = isServing ? now + delayMs : Infinity;
    return this.runMaintenance(now, idleMs, isServing);
  }

  /** Runs even if `step` has failed, because a migration that locks the database must not stop the heartbeats. */
  private stepLease(): number {
    const now = this.options.runtime.clock.now();
    try {
      const holdDelayMs = this.gaps.finishStep(this.link.subscribers.some(({ queue }) => queue.length > 0));
      return Math.min(holdDelayMs, this.lease.step(now));
    } catch (error) {
      if (error instanceof ReplacedError) throw error;
      return this.stepErrors.recordFailure(error, now);
    }
  }

  /**
   * Runs the work that can be postponed briefly. Unfinished work continues in the next step.
   * @param idleMs the time until capture or apply needs another step
   * @returns the time until the next step is due, in milliseconds
   */
  private runMaintenance(now: number, idleMs: number, isServing: boolean): number {
    const parkedDelayMs = this.parkedRetry.step(this.engine.applier, now, this.commits.isWriting(now));
    const maintenanceDelayMs = Math.min(parkedDelayMs, this.advanceRepairs(now), this.autoincrement.step());
    if (maintenanceDelayMs <= 0) this.nextMaintenanceAt = now;
    this.stepErrors.recordSuccess();
    this.conflictLogger.logIfDue(now, () => this.engine.takeConflictCounts());
    this.reporter.write(now);
    this.metadataBackup.update(this.engine.installed.version, this.commits.lastCommits.own);
    const delayMs = Math.min(idleMs, maintenanceDelayMs);
    // Emptying the WAL takes the write lock.
    const keepsWal = isServing || this.gaps.hasWork;
    const mayLock = !this.applyScheduler.isApplicationAtWork;
    const walDelayMs = this.wal.step(this.commits.lastCommits, keepsWal || delayMs === 0, mayLock);
    return Math.min(delayMs, keepsWal ? this.commits.getServingIntervalMs(now) : walDelayMs);
  }

  private advanceRepairs(now: number): number {
    if (this.link.subscribers.length === 0 || !this.placements.canPublish(this.engine.installed)) return Infinity;
    if (now >= this.nextSampleAt && this.gaps.isIdle) {
      this.inCommitWindow(() => this.engine.updateSamples());
      this.nextSampleAt = now + SAMPLE_INTERVAL_MS;
    }
    this.engine.publishControlMessages();
    return Math.min(
      this.engine.advanceRepairs(this.inCommitWindow),
      this.replicaResync.step(now, this.engine.tablesToResync),
    );
  }
}
