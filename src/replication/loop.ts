/**
 * Moves changes along the path, for all shards of a node: one loop that scans, publishes and applies in short steps, so
 * that neither side waits long for the other and the application waits for neither.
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

/** Rows of tables that had few are kept this often, ms */
const SAMPLE_MS = 60_000;
/** While changes follow each other all else is done this often, ms */
const UPKEEP_MS = 20;

const TABLES_LOST = "a tool has dropped Marmot's tables";

/** What one process of a node goes on with, once its database is found. */
export interface ReplicationOptions {
  readonly db: Database;
  readonly place: NodePlace;
  readonly nonce: string;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly tables: TablePatterns & { readonly rowidTables: boolean; readonly backfill: boolean };
  readonly shards: number;
  /** see Capture */
  readonly frameBytes: number | undefined;
  readonly maxLockMs: number | undefined;
  readonly conflict: (reason: string) => void;
  /** the file is not the one this process left: it must start anew on it */
  readonly replaced: (reason: string) => void;
  /** the streams no longer have what this node needs, or (`hasLostEnd`) what it has applied. @returns why nobody helps yet */
  readonly leftBehind: (reason: string, hasLostEnd: boolean) => string | undefined;
}

export class Replication {
  readonly engine: Engine;
  readonly schema: TravellingSchema;
  readonly link: BrokerLink;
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

  /** Puts change logs and triggers right, and takes up the schema. Throws what SQLite throws. */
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

  /** The broker is there: streams are read and written from now on. */
  connect(broker: Broker): void {
    if (this.ended.signal.aborted) return;
    this.engine.connect(broker.streams, (other) => this.options.conflict(`process ${other}`));
    this.schema.connect(broker.registry);
    this.link.start(broker, this.engine, this.ended.signal);
  }

  /** Runs until aborted. */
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

  /** Waits until what is captured was sent and answered, if it can be. */
  async drain(signal: AbortSignal): Promise<void> {
    this.capture.isStopping = true;
    if (this.running !== undefined && this.link.isConnected && !this.ended.signal.aborted) await this.settled(signal);
  }

  /** Resolves when all that was committed before was read back from the stream. */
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

  /** One round. @returns how long nothing needs to be done, ms; 0 when there is more to do */
  private step(): number {
    const { clock } = this.options.runtime;
    const now = clock.now();
    try {
      // before the scan: what is read after it belongs to it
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
      // what was sent leaves this process after the step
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

  /** What can wait for a moment; it goes on at the next step if it has more to do. @param rest how long changes have nothing, ms */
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
