/**
 * Defines and creates the components of the replication loop. Each is given the earlier components that it needs. It
 * reaches a later one only through a callback, which it must not call during its construction.
 */
import type { Database } from "../core/database_interface.ts";
import type { Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { SchemaReplicator } from "../schema/replicator.ts";
import { WalCheckpointer } from "../sqlite/driver/checkpoint.ts";
import { isSchemaInstalled } from "../sqlite/install/installed_state.ts";
import { takeCommitRequest } from "../state/commit_request.ts";
import { MetadataBackup } from "../state/metadata_backup.ts";
import { readStatusFile } from "../state/status.ts";
import { CommitWindows } from "./apply/commit_windows.ts";
import type { Start } from "./lease/application_start.ts";
import { ApplyScheduler } from "./apply_scheduler.ts";
import { BrokerLink } from "./broker_link.ts";
import { CommitWatcher } from "./capture/commit_watcher.ts";
import { DeviceHold } from "./device_hold.ts";
import { ReaderGate } from "./capture/reader_gate.ts";
import { TablePlacements } from "./capture/table_placement.ts";
import { CaptureScheduler } from "./capture_scheduler.ts";
import { Durability } from "./durability.ts";
import { Engine } from "./engine.ts";
import { Housekeeping } from "./housekeeping.ts";
import { LargeWal } from "./large_wal.ts";
import { LeaseProtocol } from "./lease/lease_protocol.ts";
import type { NodeWriteLease } from "./lease/write_lease.ts";
import { Migrations } from "./migration/migrations.ts";
import type { ReplicationOptions } from "./options.ts";
import { OutageIds } from "./outage_ids.ts";
import { ReplicaResync } from "./replica_resync.ts";
import { StatusReporter } from "./status_reporter.ts";
import { StepErrorHandler } from "./step_errors.ts";
import type { Subscriber } from "./stream/subscriber.ts";
import { PostponedError, WorkGaps } from "./work_gaps.ts";
import { readSchemaSetting } from "../schema/cluster_schema.ts";
import { may } from "../core/roles.ts";

/** What the components need from whoever runs the loop. */
export interface LoopControl {
  /** Aborted when replication ends. */
  readonly signal: AbortSignal;
  /** Requests another step. */
  readonly wake: () => void;
  /** Called after each complete installation of the schema. */
  readonly onInstalled: () => void;
}

export class LoopComponents {
  readonly db: Database;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly wake: () => void;

  // The path of an ordinary write.
  /** Notices the application's commits. */
  readonly commits: CommitWatcher;
  /** Decides when the engine scans and publishes. */
  readonly capture: CaptureScheduler;
  /** Scans, publishes and applies. */
  readonly engine: Engine;
  /** Receives the messages of each shard. */
  readonly link: BrokerLink;
  /** Decides when the engine applies. */
  readonly apply: ApplyScheduler;
  /** Publishes conflict records, and runs repairs, reports and checkpoints. */
  readonly housekeeping: Housekeeping;

  // Sharing the file with the application.
  private readonly windows: CommitWindows;
  /** Runs a write transaction between the application's transactions. Throws BusyError if there is no gap. */
  readonly inCommitWindow: CommitWindows["run"] = (action) => this.windows.run(action);
  /** Keeps Marmot's commits out of leased work. */
  readonly gaps: WorkGaps;
  private readonly readerGate: ReaderGate;
  /** Undefined if every commit is durable at once. */
  readonly durability: Durability | undefined;
  readonly wal: WalCheckpointer;

  // Schemas, shards and the write lease.
  readonly schema: SchemaReplicator;
  readonly migrations: Migrations;
  private readonly placements: TablePlacements;
  /** Undefined unless the node is a device that writes. */
  readonly deviceHold: DeviceHold | undefined;
  readonly lease: LeaseProtocol;
  /** The requests and commands that wait for the lease or run under it. It outlives this database session. */
  readonly work: NodeWriteLease;

  // Errors, recovery and status.
  readonly stepErrors: StepErrorHandler;
  readonly metadataBackup: MetadataBackup;
  readonly outageIds: OutageIds;
  readonly reporter: StatusReporter;

  constructor(private readonly options: ReplicationOptions, private readonly control: LoopControl) {
    const { db, place, runtime, problems, shards, nodeSettings: { deviceRetentionMs } } = options;
    this.db = db;
    this.runtime = runtime;
    this.problems = problems;
    this.wake = control.wake;
    this.work = options.lease;
    const disk = runtime.createCommitSync?.(place.dbPath);
    this.durability = disk && new Durability(disk, runtime.clock, problems, control.signal);
    this.placements = new TablePlacements(shards, problems, (tables) => this.engine.holdTables("placement", tables));
    this.commits = new CommitWatcher(db);
    this.windows = this.createCommitWindows();
    this.gaps = this.createWorkGaps();
    this.link = this.createBrokerLink();
    this.schema = this.createSchemaReplicator();
    this.engine = this.createEngine();
    this.deviceHold = this.createDeviceHold();
    this.readerGate = this.createReaderGate();
    db.transactions.gate = this.readerGate.tryBegin;
    this.capture = this.createCaptureScheduler();
    this.migrations = this.createMigrations();
    this.stepErrors = new StepErrorHandler(problems);
    this.lease = this.createLeaseProtocol();
    this.metadataBackup = new MetadataBackup(db, place, runtime);
    const isDevice = deviceRetentionMs !== undefined;
    const truncateInThread = (pages: number) => this.migrations.jobs.checkpointInThread(pages);
    this.wal = new WalCheckpointer(db, runtime, { isInherited: options.inheritsWal, disk, isDevice, truncateInThread });
    this.apply = this.createApplyScheduler();
    this.outageIds = this.createOutageIds();
    this.reporter = this.createStatusReporter();
    this.housekeeping = this.createHousekeeping();
  }

  private get isReadOnly(): boolean {
    return this.options.nodeSettings.readOnly === true;
  }

  private createCommitWindows(): CommitWindows {
    const { db, runtime, place, nodeSettings } = this.options;
    return new CommitWindows(db, runtime, {
      // The delay protects application transactions that read and then write. A read-only replica has none.
      maxDelayMs: this.isReadOnly ? 0 : nodeSettings.maxApplyDelayMs,
      lastAppCommitAt: () => this.commits.lastAppCommitAt,
      isFarBehind: () => this.link.subscribers.some(({ isQueueFull }) => isQueueFull),
      hadOnlyReaders: readStatusFile(place)?.onlyReaders,
      isUrgent: () => this.lease.isApplyUrgent,
    });
  }

  private createWorkGaps(): WorkGaps {
    const { work, options: { place, nodeSettings } } = this;
    const listWork = () => {
      // No application opens the database of `--files`.
      if (work.running.size === 0 || work.site.files !== undefined || work.isStopping) return [];
      // Unless it applies, such a node could not keep the lease.
      if (this.engine.publishers[0]?.kind !== "ready" || this.link.subscribers[0]?.isQueueFull) return [];
      return this.lease.confirmations.listUnfinishedWork()
        .filter(({ lost, awaitsCommits }) => !lost.signal.aborted && !awaitsCommits)
        .map(({ since }) => since);
    };
    return new WorkGaps({
      clock: this.runtime.clock,
      maxDelayMs: nodeSettings.maxApplyDelayMs,
      commits: this.commits,
      windows: this.windows,
      listWork,
      findStart: () => this.findStart(),
      hasWaiters: () => work.waiters.size > 0,
      isMigrating: () => this.migrations.awaitsWork,
      takeRequest: () => takeCommitRequest(place.folder),
    });
  }

  private findStart(): Start | undefined {
    const { work, lease, commits, engine, runtime: { clock }, link: { subscribers } } = this;
    const start = work.start.find(clock.now(), commits);
    if (start === undefined || work.site.files !== undefined || work.isStopping || lease.isAwaited) return undefined;
    // Writes that have no triggers can lose against other nodes' writes. Without a proxy, they may be those of visitors.
    const isExclusive = lease.holder?.isLocal && lease.holder.use === "exclusive";
    const mayConflict = !isExclusive && engine.applier.getAcceptanceState(0).size > 1;
    if (start.isReady && mayConflict && (!start.hasProxy || this.capture.lacksTriggers)) return undefined;
    // A ready application may be serving reads. One that missed another node's migration would repeat it.
    const needsRows = ({ queue, isQueueFull }: Subscriber, shard: number) =>
      isQueueFull || (queue.length > 0 && engine.publishers[shard]!.kind !== "ready") ||
      queue.some(({ message, verdict }) =>
        message.kind === "image" ||
        (start.isReady && verdict.accepted && message.nonce !== this.options.nonce && message.frame.length > 0)
      );
    return subscribers.some(needsRows) ? undefined : start;
  }

  private createBrokerLink(): BrokerLink {
    const { runtime, problems, wake, options: { leftBehind, wasTruncated, onReconnected } } = this;
    const isMigrating = () => this.migrations.jobs.isWorking;
    return new BrokerLink({ runtime, problems, wake, leftBehind, wasTruncated, onReconnected, isMigrating });
  }

  private createSchemaReplicator(): SchemaReplicator {
    return new SchemaReplicator({
      db: this.db,
      runtime: this.runtime,
      problems: this.problems,
      durability: this.durability,
      inCommitWindow: this.inCommitWindow,
      wake: this.wake,
      signal: this.control.signal,
      readOnly: this.isReadOnly || !may(this.options.nodeSettings.restriction, "change the schema"),
      installed: () => this.engine.installed,
      mayPropose: () => this.migrations.usesRegistry,
      install: (change) => this.capture.install(change),
    });
  }

  private createEngine(): Engine {
    const { db, place, runtime, problems, nonce, nodeSettings, shards, frameBytes, lostEntries } = this.options;
    return new Engine({
      db,
      folder: place.folder,
      clock: runtime.clock,
      log: runtime.log,
      random: runtime.random,
      problems,
      nonce,
      nodeSettings,
      shards,
      frameBytes,
      lostEntries,
      durability: this.durability,
      wake: this.wake,
      getMigration: () => this.migrations,
      getPlacements: () => this.placements.all,
      onNotApplied: (table, reason, isParked) => {
        if (!isParked) problems.recordEvent("changesSkipped", { table, reason });
      },
      hasCurrentSchema: () => this.hasCurrentSchema(),
      hasPostponed: (shard) => this.apply.countPostponed(shard) > 0,
      mustHoldChanges: () => this.deviceHold?.mayPublish() === false,
      getConversions: () => this.deviceHold?.conversions,
      // Repairs and conflict records carry rows too.
      receives: (shard) => this.link.subscribers[shard]?.stopped.reason === undefined && !this.deviceHold?.isHolding,
      repairsForeignKeys: !this.isReadOnly,
    });
  }

  private createDeviceHold(): DeviceHold | undefined {
    if (this.isReadOnly || may(this.options.nodeSettings.restriction, "be trusted")) return undefined;
    const { db, runtime, problems, engine, schema, link, wake, control: { signal } } = this;
    return new DeviceHold({ db, runtime, problems, engine, schema, link, wake, signal });
  }

  private createReaderGate(): ReaderGate {
    const { db, runtime: { clock }, nodeSettings: { maxApplyDelayMs, readOnly } } = this.options;
    return new ReaderGate(db, clock, {
      isAllowed: () => maxApplyDelayMs !== 0 && !readOnly && !this.commits.isServingRequests(clock.now()),
      isInstalling: () => this.capture.isHoldingForMigration,
      isUrgent: () => this.capture.isInstallUrgent || this.lease.isApplyUrgent || this.work.isStopping,
    });
  }

  private createCaptureScheduler(): CaptureScheduler {
    return new CaptureScheduler({
      db: this.db,
      runtime: this.runtime,
      problems: this.problems,
      engine: this.engine,
      schema: this.schema,
      link: this.link,
      commits: this.commits,
      placements: this.placements,
      gaps: this.gaps,
      readerGate: this.readerGate,
      inCommitWindow: this.inCommitWindow,
      wake: this.wake,
      site: this.work.site,
      postponesCapture: () => this.postponesCapture(),
      isUrgent: () => this.lease.isPublishUrgent,
      installInThread: () => this.migrations.installInThread((notes) => this.engine.reportNotes(notes)),
      mayStartBatch: () => this.migrations.history.confirmUnchanged(),
      onInstalled: () => {
        this.housekeeping.parkedRetry.requestRetry();
        this.control.onInstalled();
      },
    });
  }

  private createMigrations(): Migrations {
    const { place: { dbPath, folder }, nodeSettings, leftBehind, explainFailedCheck } = this.options;
    return new Migrations({
      db: this.db,
      runtime: this.runtime,
      problems: this.problems,
      engine: this.engine,
      schema: this.schema,
      link: this.link,
      commits: this.commits,
      capture: this.capture,
      readerGate: this.readerGate,
      durability: this.durability,
      wake: this.wake,
      signal: this.control.signal,
      lease: this.work,
      inCommitWindow: (action) => {
        if (this.postponesCapture()) throw new PostponedError("leased work or a start is running");
        return this.inCommitWindow(action);
      },
      settings: {
        dbPath,
        folder,
        get request() {
          const { include, exclude, fixedColumns, rowidTables, readOnly } = nodeSettings;
          return { patterns: { include, exclude, fixedColumns }, rowidTables, readOnly };
        },
      },
      explainFailedCheck,
      resync: (reason) => leftBehind(reason, false),
      reload: () => this.reloadAfterJob(),
    });
  }

  private createLeaseProtocol(): LeaseProtocol {
    const { place, nonce, shards, rewind } = this.options;
    return new LeaseProtocol({
      db: this.db,
      runtime: this.runtime,
      problems: this.problems,
      engine: this.engine,
      schema: this.schema,
      link: this.link,
      capture: this.capture,
      migrations: this.migrations,
      gaps: this.gaps,
      stepErrors: this.stepErrors,
      durability: this.durability,
      inCommitWindow: this.inCommitWindow,
      wake: this.wake,
      isReadOnly: this.isReadOnly,
      lease: this.work,
      place,
      nonce,
      shards,
      rewind,
    });
  }

  private createApplyScheduler(): ApplyScheduler {
    return new ApplyScheduler({
      place: this.options.place,
      db: this.db,
      runtime: this.runtime,
      problems: this.problems,
      engine: this.engine,
      schema: this.schema,
      link: this.link,
      commits: this.commits,
      windows: this.windows,
      gaps: this.gaps,
      wal: this.wal,
      metadataBackup: this.metadataBackup,
      capture: this.capture,
      lease: this.lease,
      migrations: this.migrations,
      work: this.work,
      wake: this.wake,
    });
  }

  private createOutageIds(): OutageIds {
    const { db, engine, link, gaps, inCommitWindow, migrations, lease } = this;
    const mayWrite = () => migrations.allows("write") && !lease.fence.isFenced && !db.isSuspended;
    return new OutageIds({ db, engine, link, gaps, inCommitWindow, mayWrite });
  }

  private createStatusReporter(): StatusReporter {
    const { runtime, problems, engine, link, windows, apply, lease, migrations, stepErrors } = this;
    const { place, nodeSettings: { deviceRetentionMs } } = this.options;
    const observed = { place, runtime, problems, engine, link, windows, apply, lease, migrations, stepErrors };
    return new StatusReporter(observed, deviceRetentionMs);
  }

  private createHousekeeping(): Housekeeping {
    const requestResync = (reason: string) => this.options.leftBehind(reason, false, "replicaResyncStarted");
    return new Housekeeping({
      runtime: this.runtime,
      problems: this.problems,
      engine: this.engine,
      schema: this.schema,
      link: this.link,
      commits: this.commits,
      placements: this.placements,
      gaps: this.gaps,
      inCommitWindow: this.inCommitWindow,
      apply: this.apply,
      wal: this.wal,
      largeWal: new LargeWal(this.db, this.wal.transactions, this.migrations.jobs),
      metadataBackup: this.metadataBackup,
      reporter: this.reporter,
      stepErrors: this.stepErrors,
      replicaResync: new ReplicaResync(this.problems, requestResync),
    });
  }

  /** The stream orders rows and schema images. With local schemas, the full members are migrated before the devices. */
  private hasCurrentSchema(): boolean {
    const { db, schema, migrations, options: { nodeSettings: { restriction } } } = this;
    if (!schema.isKnown || schema.isOutdated || migrations.isPending) return false;
    return schema.isReplicated ? readSchemaSetting(db) === "images" : may(restriction, "change the schema");
  }

  /** Returns true if a commit without which nothing more can be published must wait for leased work or a start. */
  private postponesCapture(): boolean {
    const { lease: { reads, confirmations }, migrations, work } = this;
    const isAwaited = () =>
      !reads.isEmpty || (!migrations.awaitsWork && (!confirmations.isEmpty || work.site.hasWaiters));
    return this.gaps.decide(isAwaited) !== undefined;
  }

  /** Discards what is cached about the schema and the change logs, which a migration's job has rewritten. */
  private reloadAfterJob(): void {
    const { db, runtime, engine, capture, schema } = this;
    engine.forgetLogs();
    // A further step of the application goes through the usual hold instead.
    if (isSchemaInstalled(db)) {
      capture.install();
      engine.scan();
    }
    schema.reload(runtime.clock.now());
    capture.requestImmediateScan();
  }
}
