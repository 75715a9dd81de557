/**
 * Runs replication for all shards of a node. One loop scans, publishes and applies in short steps, so that neither
 * direction delays the other for long and neither blocks the application.
 */
import { Alarm, sleepUnless } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import type { Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { TablePatterns } from "../core/table_filter.ts";
import { TravellingSchema } from "../schema/replicator.ts";
import { WalUpkeep } from "../sqlite/driver/checkpoint.ts";
import { BusyError } from "../sqlite/driver/connection.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { KeptTables } from "../state/metadata_backup.ts";
import { type NodeStatus, StatusFile } from "../state/status.ts";
import { CommitWindows } from "./apply/commit_windows.ts";
import { ParkedTables } from "./apply/parked_retry.ts";
import { ApplyScheduler } from "./apply_scheduler.ts";
import { BrokerLink } from "./broker_link.ts";
import { CommitWatch, ReplacedError } from "./capture/commit_watcher.ts";
import { ShardAgreement } from "./capture/table_placement.ts";
import { CaptureScheduler } from "./capture_scheduler.ts";
import { DDL_BATCH_STATEMENTS, Engine } from "./engine.ts";
import { ConflictLog } from "./event_logging.ts";
import { StatusReporter } from "./status_reporter.ts";
import { FailedSteps } from "./step_errors.ts";

/** The interval at which tables without enough sample rows are sampled again. */
const SAMPLE_MS = 60_000;
/** The interval between maintenance steps while there are changes to publish or apply continuously. */
const UPKEEP_MS = 20;

const TABLES_LOST = "Marmot's internal tables were dropped by another process";

/** The settings and callbacks for replicating one open database. */
export interface ReplicationOptions {
  readonly db: Database;
  readonly place: NodePlace;
  readonly nonce: string;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly tables: TablePatterns & { readonly rowidTables: boolean; readonly backfill: boolean };
  readonly shards: number;
  /** See `EngineOptions.frameBytes`. */
  readonly frameBytes: number | undefined;
  readonly maxLockMs: number | undefined;
  /** Called when another process publishes with this node's ID. */
  readonly conflict: (reason: string) => void;
  /** Called when the database file was replaced or lost its internal tables. Replication must restart on it. */
  readonly replaced: (reason: string) => void;
  /**
   * Called when a stream no longer holds the messages that this node needs or, if `isTruncated`, messages that it has
   * already applied.
   * @returns the reason why the node cannot recover yet, if there is one
   */
  readonly leftBehind: (reason: string, hasLostEnd: boolean) => string | undefined;
}

export class Replication {
  readonly engine: Engine;
  readonly schema: TravellingSchema;
  readonly link: BrokerLink;
  /** Runs a write transaction between the application's transactions. Throws BusyError if there is no window. */
  readonly between: CommitWindows["between"];
  private readonly capture: CaptureScheduler;
  private readonly apply: ApplyScheduler;
  private readonly reporter: StatusReporter;
  private readonly agreement: ShardAgreement;
  private readonly commits: CommitWatch;
  private readonly wal: WalUpkeep;
  private readonly parked: ParkedTables;
  private readonly conflicts: ConflictLog;
  private readonly kept: KeptTables;
  private readonly failedSteps: FailedSteps;
  private readonly ended = new AbortController();
  private readonly alarm = new Alarm();
  private running: Promise<void> | undefined;
  private sampleAfter = 0;
  private upkeepAfter = Infinity;

  constructor(private readonly options: ReplicationOptions) {
    const { db, place, runtime, problems, shards, leftBehind } = options;
    const { clock, log, random } = runtime;
    const wake = () => this.alarm.ring();
    const agreement = this.agreement = new ShardAgreement(shards, problems);
    const commits = this.commits = new CommitWatch(db);
    const windows = new CommitWindows(db, runtime);
    const between = this.between = <T>(action: () => T) => windows.between(action);
    const wal = this.wal = new WalUpkeep(db, runtime);
    const file = new StatusFile(place, problems);
    this.conflicts = new ConflictLog(log);
    this.failedSteps = new FailedSteps(problems);
    this.parked = new ParkedTables(problems, clock, () => this.schema.isReplicated);
    const link = this.link = new BrokerLink({ runtime, problems, wake, leftBehind });
    const kept = this.kept = new KeptTables(db, place, runtime);
    const schema = this.schema = new TravellingSchema({
      ...options,
      installed: () => this.engine.installed,
      install: (change) => this.capture.install(change),
      between,
      signal: this.ended.signal,
      wake,
    });
    const engine = this.engine = new Engine({
      ...options,
      folder: place.folder,
      clock,
      log,
      random,
      agreements: () => agreement.all,
      notice: (table, reason, parked) => {
        if (!parked) problems.recordEvent("changesSkipped", { table, reason });
      },
      receives: (shard) => link.subscribers[shard]?.stopped.reason === undefined,
      wake,
      mendsReferences: () => schema.isReplicated,
    });
    const shared = { db, runtime, problems, engine, schema, link, commits };
    const onInstalled = () => this.parked.tryAll();
    this.capture = new CaptureScheduler({ ...shared, agreement, between, wake, onInstalled });
    this.apply = new ApplyScheduler({ ...shared, windows, wal, kept, capture: this.capture });
    this.reporter = new StatusReporter({ ...shared, file, locks: this.failedSteps.locks });
  }

  get ids(): Engine["ids"] {
    return this.engine.ids;
  }

  get nodeId(): string {
    return this.engine.nodeId;
  }

  /** Updates the change logs and triggers and loads the schema. See `Engine.install`. */
  install(): boolean {
    return this.capture.install();
  }

  /** Runs one short transaction of `install`. Returns false if more batches are needed. */
  installBatch(): boolean {
    return this.capture.install(undefined, DDL_BATCH_STATEMENTS);
  }

  useLane(...lane: Parameters<Engine["useLane"]>): boolean {
    if (this.capture.isHoldingForMigration) throw new BusyError("the schema is changing");
    return this.between(() => this.engine.useLane(...lane));
  }

  /** Starts publishing to and subscribing to the broker's streams. */
  connect(broker: Broker): void {
    if (this.ended.signal.aborted) return;
    this.engine.connect(broker.streams, (other) => this.options.conflict(`process ${other}`));
    this.schema.connect(broker.registry);
    this.link.start(broker, this.engine, this.ended.signal);
  }

  /** Runs the loop until the signal is aborted, `close` is called or the database is replaced. */
  run(signal: AbortSignal): Promise<void> {
    const { ended } = this;
    signal.addEventListener("abort", () => ended.abort(signal.reason), { once: true });
    ended.signal.addEventListener("abort", () => this.alarm.ring(), { once: true });
    return this.running = this.loop(this.ended.signal);
  }

  async close(): Promise<void> {
    if (!this.ended.signal.aborted && this.commits.isLeftAlone()) this.wal.leave();
    this.ended.abort(new Error("closed"));
    await this.running?.catch(() => {});
    await this.link.finished();
    this.engine.close();
    this.kept.write(this.engine.installed.version, this.commits.lastCommits.own, true);
    this.link.isConnected = false;
    this.reporter.writeFinal();
    this.options.problems.forget();
  }

  /** Prepares for shutdown. If the broker is reachable, waits until the captured changes have been read back. */
  async drain(signal: AbortSignal): Promise<void> {
    this.capture.isStopping = true;
    if (this.running !== undefined && this.link.isConnected && !this.ended.signal.aborted) await this.settled(signal);
  }

  /** Resolves when all changes committed before the call have been read back from the stream. */
  settled(signal: AbortSignal): Promise<void> {
    return this.capture.waitUntilAcknowledged(AbortSignal.any([signal, this.ended.signal]));
  }

  status(): NodeStatus {
    return this.reporter.status();
  }

  private async loop(signal: AbortSignal): Promise<void> {
    const { clock } = this.options.runtime;
    const watching = this.commits.follow(this.options.runtime, () => this.alarm.ring(), signal);
    try {
      while (!signal.aborted) {
        const woken = this.alarm.next();
        const pause = Math.min(this.step(), this.commits.pollMs(clock.now()));
        if (pause === 0) await clock.sleep(0, signal);
        else await sleepUnless(woken, (stop) => clock.sleep(pause, stop));
      }
    } catch (error) {
      if (error instanceof ReplacedError) this.options.replaced(error.message);
      else if (!signal.aborted) throw error;
    } finally {
      await watching;
    }
  }

  /** Runs one iteration. Returns the time until the next is due, in milliseconds, or 0 if there is more work. */
  private step(): number {
    const { clock } = this.options.runtime;
    const now = clock.now();
    try {
      // Get the delay before the scan, so that the scan's own read time does not postpone publishing what it finds.
      const rest = this.engine.capture.reading.rest(this.commits.isWriting(now));
      // Wait until the tool has stopped dropping tables, or it would drop the recreated ones too.
      if (this.failedSteps.hasLostTables && this.commits.schemaChanged(now) === 0) throw new ReplacedError(TABLES_LOST);
      const looked = Math.min(this.capture.pollForCommits(now), this.schema.step(now, this.commits.isWriting(now)));
      if (this.capture.isHoldingForMigration) {
        this.failedSteps.over();
        this.reporter.write(now);
        return looked;
      }
      const pause = Math.min(looked, this.capture.publish(rest), this.apply.step(this.link.subscribers));
      // While busy, postpone maintenance, because published messages leave the process only after the step ends.
      this.upkeepAfter = pause > 0 ? now : Math.min(this.upkeepAfter, now + UPKEEP_MS);
      return now < this.upkeepAfter ? 0 : this.upkeep(now, pause);
    } catch (error) {
      if (error instanceof ReplacedError) throw error;
      const pause = this.failedSteps.met(error, now);
      this.reporter.write(now);
      return pause;
    } finally {
      this.capture.recordWork(clock.now() - now);
    }
  }

  /**
   * Runs the work that can be postponed briefly. Unfinished work continues in the next step.
   * @param idleMs the time until capture or apply needs another step
   * @returns the time until the next step is due, in milliseconds
   */
  private upkeep(now: number, rest: number): number {
    this.upkeepAfter = Infinity;
    const parked = this.parked.step(this.engine.applier, now, this.commits.isWriting(now));
    const more = Math.min(parked, this.settleGaps(now));
    if (more <= 0) this.upkeepAfter = now;
    this.failedSteps.over();
    this.conflicts.look(now, () => this.engine.takeConflictCounts());
    this.reporter.write(now);
    this.kept.write(this.engine.installed.version, this.commits.lastCommits.own);
    return Math.min(rest, more, this.wal.step(this.commits.lastCommits, rest === 0 || more === 0));
  }

  private settleGaps(now: number): number {
    if (this.link.subscribers.length === 0 || !this.agreement.fits(this.engine.installed)) return Infinity;
    if (now >= this.sampleAfter && !this.commits.isWriting(now)) {
      this.between(() => this.engine.takeSamples());
      this.sampleAfter = now + SAMPLE_MS;
    }
    this.engine.publishNotes();
    return this.engine.settleGaps(this.between);
  }
}
