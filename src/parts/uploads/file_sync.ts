/** Keeps the directories of `--files` equal to their replicated database, by deciding when to capture and to apply. */
import { join } from "node:path";
import process from "node:process";
import { sleepUnlessAborted, untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { errorMessage } from "../../core/errors.ts";
import { escapeLine } from "../../core/format.ts";
import type { Condition, Problems } from "../../core/problems.ts";
import { retryBroker } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { type BackgroundTask, Notifier, runTask } from "../../core/task_runner.ts";
import { timeUntilTick } from "../../core/ticks.ts";
import { type LeaseUse, OutcomeUnknownError, type WriteLease } from "../../core/write_lease_interface.ts";
import { DISPLACED_FOLDER } from "../../state/set_aside.ts";
import type { DirectoryEvents } from "./directory_events.ts";
import { FileTables } from "./sqlite/file_tables.ts";
import { PlacedFiles } from "./sqlite/placed_files.ts";
import { BlockStore } from "./block_store.ts";
import { BACKLOG_INTERVAL_MS } from "../../state/file_backlog.ts";
import { Backlog } from "./backlog.ts";
import { BlockExchange } from "./block_exchange.ts";
import { BlockUpkeep } from "./block_upkeep.ts";
import { FileCapture } from "./capture.ts";
import type { SyncContext } from "./context.ts";
import { type Directories, isFileError } from "./directories.ts";
import { DirectoryModes } from "./directory_modes.ts";
import { Failures } from "./failures.ts";
import { upgradeFormat } from "./format.ts";
import { ImportRecords } from "./import_records.ts";
import { IncomingFiles } from "./incoming.ts";
import { InheritedRows } from "./inherited_rows.ts";
import { recordCleanStop, recordStart } from "./last_run.ts";
import { Leftovers } from "./leftovers.ts";
import { type ListedFile, releaseListedDatabases } from "./listed_databases.ts";
import { LiveDatabases } from "./live_databases.ts";
import { LocalChanges } from "./local_changes.ts";
import { NewFiles } from "./new_files.ts";
import { OutgoingFiles } from "./outgoing.ts";
import { PathLocks } from "./path_locks.ts";
import { Readiness, VOLUME_PROBLEM } from "./readiness.ts";
import { setExtraFilesAside } from "./rejoin.ts";
import { FileUndo } from "./undo.ts";
import { FilesGate } from "./files_gate.ts";

/** A volume that is mounted over a directory causes no event. */
const MOUNT_CHECK_INTERVAL_MS = 1_000;
/** Covers an event that has failed to wake a task. */
const FALLBACK_INTERVAL_MS = 10_000;
/** Outside a confirmation, a file is captured once it has not changed for this long. */
const QUIET_MS = 500;
/** A file that is never quiet is captured after this time, or else reported. */
const MAX_DELAY_MS = 30_000;
const RETRY_INTERVAL_MS = 5_000;
const ANNOUNCE_INTERVAL_MS = 500;
const CHECKPOINT_INTERVAL_MS = 1_000;
const SCAN_INTERVAL_MS = 600_000;
/** A node that lacks blocks and has no broker starts without their files after this time. */
const OFFLINE_START_MS = 10_000;
const TRANSIENT_ERRORS = ["EMFILE", "ENFILE", "ENOMEM", "EIO", "ENOSPC", "EBUSY"];

export interface FileSyncOptions extends Pick<Runtime, "clock" | "log" | "random"> {
  readonly directories: Directories;
  /** The site's other databases, which may lie in the directories. */
  readonly listed?: readonly ListedFile[];
  /** The node that replicates the files' database. */
  readonly node: {
    readonly id: string;
    readonly dbPath: string;
    readonly joined: Promise<Broker>;
    readonly problems: Problems;
    readonly activity: Notifier;
    readonly writeLease: SyncContext["lease"];
  };
  /** The lease of the whole site, under which this node settles an interrupted request or removes a listed database. */
  readonly siteLease?: Pick<WriteLease, "acquire">;
  /** Holds this node's record of its files, and the displaced ones. */
  readonly folder: string;
  readonly isReadOnly: boolean;
  /** The file sync closes it. Without it, every confirmation scans the directories. */
  readonly events: DirectoryEvents | undefined;
}

export class FileSync {
  readonly newFiles: NewFiles;
  readonly readiness: Readiness;
  private readonly context: SyncContext;
  private readonly closing = new AbortController();
  private readonly changes: LocalChanges;
  private readonly capture: FileCapture;
  private readonly unapplied: Failures;
  private readonly uncaptured: Failures;
  private readonly incoming: IncomingFiles;
  private readonly outgoing: OutgoingFiles;
  private readonly undo: FileUndo;
  private readonly leftovers: Leftovers;
  private readonly inherited: InheritedRows;
  private readonly backlog: Backlog;
  private readonly imports: ImportRecords;
  private readonly upkeep: BlockUpkeep;
  private readonly modes: DirectoryModes;
  private broker: Broker | undefined;
  private readonly tasks: Promise<void>[] = [];
  private readonly tick = new Notifier();
  private nextTick: Promise<void> | undefined;

  constructor(private readonly options: FileSyncOptions) {
    const { node, folder, events } = options;
    const { signal } = this.closing;
    const context = this.context = {
      ...options,
      tables: new FileTables(node.dbPath),
      blocks: new BlockExchange({ ...options, signal }, node.id, new BlockStore(node.dbPath)),
      databases: new LiveDatabases({ ...options, signal }, options.directories, node.dbPath),
      placed: new PlacedFiles(join(folder, "placed-files.db"), node.id),
      displacedFolder: join(folder, DISPLACED_FOLDER),
      lease: node.writeLease,
      locks: new PathLocks(signal),
      held: new Set<string>(),
      problems: node.problems,
      signal,
    };
    this.unapplied = new Failures(this.warning("cannot write a replicated file"), "cannot be written");
    this.uncaptured = new Failures(this.warning("skipping a file"), "is not replicated");
    this.upkeep = new BlockUpkeep(
      context,
      new Failures(this.warning("lacking blocks of a file"), "has no second copy on this node"),
    );
    const changes = this.changes = new LocalChanges(context, events);
    const leftovers = this.leftovers = new Leftovers(context, node.id, changes, folder);
    this.modes = new DirectoryModes(context);
    this.capture = new FileCapture(context, node.id);
    this.incoming = new IncomingFiles(context, changes, leftovers, this.unapplied);
    this.inherited = new InheritedRows(context, folder);
    this.readiness = new Readiness(context, this.incoming);
    this.undo = new FileUndo(context, changes, this.incoming, leftovers, this.uncaptured);
    this.backlog = new Backlog(context, node.id, this.changes, this.incoming, this.uncaptured);
    this.imports = new ImportRecords(context, node.id, this.changes, this.uncaptured);
    const { capture, incoming, undo, uncaptured } = this;
    this.outgoing = new OutgoingFiles({ context, changes, capture, incoming, undo, uncaptured }, leftovers);
    this.newFiles = new NewFiles(context, this.changes, this.outgoing, events);
    events?.subscribe(() => this.wake());
    signal.addEventListener("abort", node.activity.subscribe(() => this.wake()), { once: true });
    void node.joined.then(() => this.wake());
  }

  /**
   * Resolves once the files of the local database are in place, and on a new node also those of the cluster. Those that
   * only this node has follow later.
   */
  async start(): Promise<void> {
    const { backlog, changes, inherited, context: { blocks, placed, clock, signal }, options: { node } } = this;
    const announce = () => this.announce(signal);
    const joined = node.joined.then((broker) => this.connect(broker));
    this.reportBacklog();
    this.modes.protectNew();
    if (placed.isJoining) {
      const broker = await untilAborted(joined, signal);
      await retryBroker(() => this.modes.exchange(broker), clock, signal);
      await retryBroker(() => announce().then(() => upgradeFormat(this.context, broker)), clock, signal);
    }
    await this.undoInterruptedWork();
    await this.imports.begin();
    const saveCheckpoint = () => this.leftovers.saveCheckpoint(this.incoming.isApplied);
    // A node must start on a full disk. The task below tries again, and reports the failure.
    await saveCheckpoint().catch((error) => isFileError(error) || Promise.reject(error));
    backlog.recordFirstScan();
    this.reportBacklog();
    // A node that stops right away must not leave later ones waiting for nothing.
    if (placed.isJoining) {
      await retryBroker(announce, clock, signal).catch((error) => {
        // A resync fails the confirmation. The task below repeats it.
        if (!(error instanceof OutcomeUnknownError) || signal.aborted) throw error;
      });
    }
    const onTick = { wakeOn: [this.tick.subscribe], intervalMs: FALLBACK_INTERVAL_MS };
    this.startTasks([
      { ...onTick, name: "watch files", intervalMs: MOUNT_CHECK_INTERVAL_MS, run: () => this.watch() },
      { ...onTick, name: "announce files", throttleMs: ANNOUNCE_INTERVAL_MS, run: announce },
      { ...onTick, name: "check unconfirmed files", run: () => this.leftovers.settle() },
      { ...onTick, name: "record confirmed files", throttleMs: CHECKPOINT_INTERVAL_MS, run: saveCheckpoint },
    ]);
    const placing = this.applyChanges().then(() => this.incoming.applyAll([...changes.backlog.keys()]));
    await Promise.race([placing, blocks.stalled.promise.then(() => clock.sleep(OFFLINE_START_MS, signal))]);
    if (this.broker !== undefined) await placing;
    if (inherited.exist) this.tasks.push(this.outgoing.commitInherited());
    changes.subscribe((path, kind) => this.newFiles.observe(path, kind));
    this.attachToSite();
    const regular = { intervalMs: RETRY_INTERVAL_MS };
    this.startTasks([
      { ...onTick, name: "write files", run: () => this.poll() },
      { ...onTick, name: "capture files", run: () => this.outgoing.captureUnleased(QUIET_MS) },
      { ...onTick, name: "release blocks", run: () => this.maintainTransit() },
      {
        ...onTick,
        name: "settle interrupted requests",
        run: () => this.outgoing.commits.watch(this.options.siteLease),
      },
      { ...onTick, name: "check for a takeover", run: () => inherited.followTakeover() },
      { ...regular, name: "report undone files", run: () => this.reportUndone() },
      { ...regular, name: "check files", run: () => this.retry() },
      { ...regular, name: "maintain blocks", run: () => this.broker && this.upkeep.runIfDue(this.broker) },
      { ...regular, name: "release listed databases", run: () => this.releaseListed() },
      { ...regular, name: "share directory modes", run: () => this.broker && this.modes.exchange(this.broker) },
      { ...regular, name: "keep blocks", run: () => blocks.remind() },
      { ...regular, name: "free space", run: () => this.upkeep.relieveDisk(this.readiness.isUnwritable) },
      { name: "scan files", intervalMs: SCAN_INTERVAL_MS, run: () => this.scan() },
    ]);
    if (!placed.isJoining) return;
    await backlog.waitForCluster(await joined);
    placed.recordJoined();
    this.reportBacklog();
  }

  /** Undoes the files that the previous process has left unconfirmed. */
  private async undoInterruptedWork(): Promise<void> {
    const { changes, context, options: { folder } } = this;
    const lastRun = recordStart(folder);
    const damaged = await changes.scanAtStartup(lastRun);
    if (!lastRun.wasClean) this.inherited.recordUndone(damaged.filter((path) => changes.wasRewritten(path)));
    this.undo.revert(damaged);
    if (context.placed.isJoining) await setExtraFilesAside(context, changes);
    this.leftovers.hold(changes.listPending());
  }

  private attachToSite(): void {
    const { site } = this.context.lease;
    site.attachFiles({
      createGate: (site, options) => new FilesGate(site, options),
      storeNew: () => this.newFiles.store(),
      orderRows: (batches) => this.outgoing.orderRows(batches),
      findObstacle: () => this.readiness.findObstacle(),
      findFault: () => this.readiness.findFault(),
      wake: () => this.wake(),
    });
    site.wakeOthers();
  }

  private connect(broker: Broker): Broker {
    this.context.blocks.connect(broker);
    this.context.databases.connect(broker, this.options.node.id);
    this.outgoing.commits.connect(broker);
    return this.broker = broker;
  }

  get isApplied(): boolean {
    return !this.closing.signal.aborted && this.incoming.isApplied;
  }

  /** Puts the files of all rows so far in place. */
  applyChanges(): Promise<void> {
    return this.incoming.applyChanges();
  }

  /** Call it before leased work begins. @param lost the signal that the work will pass to `captureChanges` */
  async prepareWork(lost: AbortSignal, bodyBytes = 0, use: LeaseUse = "request"): Promise<void> {
    await this.leftovers.settle();
    await this.undo.followRewinds();
    if (this.context.lease.running.size === 1) {
      this.changes.readEvents();
      this.undo.recordEndOfIdle();
    }
    await this.outgoing.admitWork(lost, bodyBytes, use);
    await this.applyChanges();
  }

  /**
   * Commits the changes so far, which the caller then confirms.
   * @param lost the signal of leased work. A rewind waits for that work, so this call ends once it is aborted.
   * @throws OutcomeUnknownError if a change that the work may have made or seen is not stored
   */
  async captureChanges(lost?: AbortSignal): Promise<void> {
    try {
      await this.outgoing.captureForConfirmation(lost);
    } catch (error) {
      if (lost?.aborted) {
        await this.changes.update(true);
        // The next start deals with the files together with the rows that a stop has held back.
        if (!this.outgoing.isInterrupted) this.undo.abandonWork(lost);
      }
      throw error;
    } finally {
      this.wake();
    }
    if (!this.capture.hasProvisional) return;
    // This only updates the records. The caller's own confirmation reports a failure.
    this.capture.confirm().catch((error) => this.options.log.debug("files are unconfirmed", { error: String(error) }));
  }

  /** See `FileUndo.createSavepoint`. */
  createSavepoint(): () => Promise<void> {
    return this.undo.createSavepoint();
  }

  /** Publishes all local changes. */
  async flush(signal: AbortSignal): Promise<void> {
    await untilAborted(this.changes.update(true).then(() => this.outgoing.captureUnleased(0)), signal);
    await this.imports.update();
  }

  /** Publishes what it can until the signal is aborted, and closes the file sync. */
  async stop(signal: AbortSignal): Promise<void> {
    const { outgoing, context: { lease, log } } = this;
    outgoing.interruptRequests();
    await this.flush(signal).then(() => this.announce(signal)).catch((error) => {
      log.warn("some files exist only on this node until its next start", { reason: errorMessage(error) });
    });
    this.reportBacklog();
    // Work that was already being admitted may have begun during the flush.
    outgoing.interruptRequests();
    const isClean = !outgoing.isInterrupted && lease.running.size === lease.ending.size && !this.undo.hasRewound;
    await this.close();
    if (!isClean) return;
    this.leftovers.recordCleanStop();
    recordCleanStop(this.options.folder);
  }

  /** Without `stop`, the next start takes this for a crash. */
  async close(): Promise<void> {
    if (this.closing.signal.aborted) return;
    this.closing.abort(new OutcomeUnknownError("aborted", "the node is stopping"));
    const { locks, placed, tables } = this.context;
    await Promise.allSettled([
      ...this.tasks,
      this.context.blocks.close(),
      ...locks.operations.values(),
      this.applyChanges(),
      this.changes.update(false),
    ]);
    this.backlog[Symbol.dispose]();
    this.context.databases[Symbol.dispose]();
    this.options.events?.close();
    placed[Symbol.dispose]();
    tables[Symbol.dispose]();
  }

  private async announce(signal: AbortSignal): Promise<void> {
    if (this.broker !== undefined) await untilAborted(this.backlog.announce(this.broker), signal);
  }

  /** A full disk must not keep the node from starting or stopping. */
  private reportBacklog(): void {
    const failing = this.warning("cannot report the backlog of files; will retry");
    try {
      this.backlog.report();
      failing.clear();
    } catch (error) {
      failing.raise(errorMessage(error));
    }
  }

  private async watch(): Promise<number> {
    if (this.hasWork) this.readiness.update();
    this.changes.readEvents();
    const mustPoll = this.options.events?.expectEvent() === false;
    // A snapshot that follows the report must include the end of the import.
    await this.imports.update().finally(() => this.reportBacklog());
    return mustPoll ? timeUntilTick(this.context.clock.now(), BACKLOG_INTERVAL_MS) : Infinity;
  }

  private async poll(): Promise<void> {
    await this.undo.followRewinds();
    // The report must show a long pass while it runs.
    if (!this.incoming.isApplied) this.wake();
    await this.applyChanges();
    await this.replaceOutdatedDatabases();
    await this.changes.update(false);
    this.context.placed.sync();
    this.unapplied.report();
    this.uncaptured.report();
    const broken = this.options.node.problems.condition({ subject: "node", message: "cannot write to --files" });
    if (this.readiness.isUnwritable) broken.raise(VOLUME_PROBLEM);
    else broken.clear();
  }

  /** The node fails its health check until they are replaced, because its reads would miss confirmed writes. */
  private async replaceOutdatedDatabases(): Promise<void> {
    const { databases: { outdated }, lease, problems } = this.context;
    if (outdated.size > 0) await this.incoming.applyAll([...outdated]).finally(() => lease.site.wakeMain());
    const condition = problems.condition({ subject: "node", message: "serving from an outdated database of --files" });
    const [first] = outdated;
    if (first === undefined) return condition.clear();
    condition.raise(escapeLine(`${first} lacks confirmed writes until the application closes it`), {}, "open_database");
  }

  private async retry(): Promise<void> {
    const { clock } = this.context;
    await this.changes.update(true);
    await this.incoming.applyAll(this.unapplied.paths);
    for (const [path, { since }] of this.changes.recent) {
      if (clock.now() - since > MAX_DELAY_MS && !this.undo.mayBeRewound(path)) {
        this.changes.backlog.set(path, undefined);
      }
    }
    for (const path of this.uncaptured.listWithCode(TRANSIENT_ERRORS)) this.changes.backlog.set(path, undefined);
    const unwatched = this.warning("cannot watch every directory, so writes are slower");
    // Other systems always scan, and nobody can change that.
    if (this.changes.unwatched.size === 0 || process.platform !== "linux") unwatched.clear();
    else unwatched.raise("each write scans directories of --files; raise the limits in /proc/sys/fs/inotify");
    const incomplete = this.warning("serving without some of the site's uploads");
    const absent = this.broker && await untilAborted(this.backlog.findAbsentUploads(this.broker), this.context.signal);
    if (absent === undefined) incomplete.clear();
    else incomplete.raise(absent, {}, "missing_uploads");
    if (this.broker === undefined) return;
    await this.imports.endAbandoned(this.broker);
    if (await upgradeFormat(this.context, this.broker)) await this.changes.scanAll();
  }

  private reportUndone(): void {
    const [condition, problem] = [this.warning("some rows may not match their files"), this.inherited.findProblem()];
    if (problem === undefined) condition.clear();
    else condition.raise(problem);
  }

  private async releaseListed(): Promise<void> {
    const { context, capture, broker, options: { listed = [], siteLease = context.lease } } = this;
    if (broker !== undefined) await releaseListedDatabases(context, capture, broker, listed, siteLease);
  }

  private async maintainTransit(): Promise<number> {
    const { blocks: { transit }, tables, isReadOnly, clock, signal } = this.context;
    if (transit === undefined) return Infinity;
    if (tables.isUpgraded && !isReadOnly) await transit.prepare();
    if (transit.releaseDelayMs <= 0) await retryBroker(() => transit.release(), clock, signal);
    return Math.max(BACKLOG_INTERVAL_MS, transit.releaseDelayMs);
  }

  private async scan(): Promise<void> {
    await this.changes.scanAll();
    for (const path of this.uncaptured.paths) if (!this.changes.isPending(path)) this.uncaptured.delete(path);
    await this.incoming.applyAll(this.incoming.listDifferences());
    if (!this.options.isReadOnly) await this.capture.deleteUnusedChunks();
    this.wake();
  }

  /** Unlike a blocking problem, a warning keeps the node in its load balancer. One odd file can affect every node. */
  private warning(message: string): Condition {
    return this.options.node.problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  }

  /** True while the tasks must go on without a further event. */
  private get hasWork(): boolean {
    const { changes, incoming, capture, unapplied, context: { placed } } = this;
    return changes.recent.size > 0 || changes.backlog.size > 0 || changes.isScanning || capture.hasProvisional ||
      incoming.busySince !== undefined || incoming.remaining > 0 || unapplied.paths.length > 0 || placed.isJoining;
  }

  /** Schedules a tick, which the events until then share. Ticks continue for as long as there is work. */
  private wake(): void {
    const { clock, signal } = this.context;
    this.nextTick ??= sleepUnlessAborted(clock, timeUntilTick(clock.now(), BACKLOG_INTERVAL_MS), signal).then(() => {
      this.nextTick = undefined;
      this.tick.notify();
      this.wakeIfBusy();
    });
  }

  private wakeIfBusy(): void {
    if (!this.closing.signal.aborted && this.hasWork) this.wake();
  }

  /** A failure shows at once, because it can leave an upload on one node. */
  private startTasks(tasks: readonly BackgroundTask[]): void {
    for (const task of tasks) {
      const failing = this.warning(`cannot ${task.name}; will retry`);
      const fail = (error: unknown) => failing.raise(`cannot ${task.name}: ${errorMessage(error)}`);
      const problem = { fail, clear: () => failing.clear() };
      const run = () => Promise.resolve(task.run()).finally(() => this.wakeIfBusy());
      const context = { runtime: this.options, signal: this.closing.signal };
      this.tasks.push(runTask({ ...task, run, problem, startsAsleep: true }, context));
    }
    this.wake();
  }
}
