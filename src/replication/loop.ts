/**
 * Moves changes along the path, for all shards of a node: one loop that scans, publishes and applies in short steps, so
 * that neither side waits long for the other and the application waits for neither.
 */
import { CommitWindows } from "./apply/commit_windows.ts";
import { AcknowledgingPace, Backlog, DUE_PACE, nextTransaction, paceFor } from "./apply/throttle.ts";
import { fromTurn } from "./apply/shard_queues.ts";
import type { Broker } from "../core/broker_interface.ts";
import { CommitWatch, ReplacedError } from "./capture/commit_watcher.ts";
import { MigrationHold } from "./capture/migration_hold.ts";
import { ShardAgreement } from "./capture/table_placement.ts";
import type { ChangeStream, StreamState } from "../core/change_stream_interface.ts";
import { DDL_BATCH_STATEMENTS, Engine } from "./engine.ts";
import { ConflictLog, InstallNotes } from "./event_logging.ts";
import { FailedSteps } from "./step_errors.ts";
import { KeptTables } from "../state/metadata_backup.ts";
import { ParkedTables } from "./apply/parked_retry.ts";
import type { Cause, Problems } from "../core/problems.ts";
import { ReadBack } from "./ack_waiters.ts";
import { TravellingSchema } from "../schema/replicator.ts";
import { WalUpkeep } from "../sqlite/driver/checkpoint.ts";
import type { SchemaChange } from "../sqlite/install/install.ts";
import { BusyError } from "../sqlite/driver/connection.ts";
import { statusOfShards } from "./shard_status.ts";
import { type NodeStatus, StatusFile } from "../state/status.ts";
import { watchSizes } from "./stream/size_monitor.ts";
import { Subscriber } from "./stream/subscriber.ts";
import { Alarm, sleepUnless, untilAborted } from "../core/async.ts";
import type { Database } from "../core/database_interface.ts";
import type { NodePlace } from "../state/data_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { TablePatterns } from "../core/table_filter.ts";

/** A publisher that is not ready is looked after this often, ms */
const POLL_MS = 250;
/** Pause before placements are asked for again, ms */
const AGREEMENT_RETRY_MS = 1_000;
/** Rows of tables that had few are kept this often, ms */
const SAMPLE_MS = 60_000;
/** While changes follow each other all else is done this often, ms */
const UPKEEP_MS = 20;
/** A transaction above this is said, ms */
const LONG_APPLY_MS = 1_000;

const WENT_BACK = "the database went back to an older copy";
const AWAY = "broker is away: changes are captured and wait";
const REFUSED = "the broker refuses this node: changes are captured and wait";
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
  private broker: Broker | undefined;
  private connected = false;
  /** by shard */
  private subscribers: readonly Subscriber[] = [];
  private readonly receiving: Promise<void>[] = [];
  /** as they were known last */
  private readonly streamStates = new Map<ChangeStream, StreamState>();
  private readonly ended = new AbortController();
  private running: Promise<void> | undefined;
  private readonly alarm = new Alarm();
  private scanWanted = true;
  /** Set from the detection of a schema change until it is installed. The loop writes nothing else during that time. */
  private hold: MigrationHold | undefined;
  private isStopping = false;
  /** is the file still the one this process left, since the last commit of another connection? */
  private isChecked = true;
  private readonly acknowledging = new AcknowledgingPace();
  private readonly backlog = new Backlog();
  private readonly windows: CommitWindows;
  readonly between: CommitWindows["between"] = (action) => this.windows.between(action);
  private applyAfter = 0;
  /** the shard that applies next, if it has something */
  private turn = 0;
  /** in steps since the last scan, ms */
  private spent = 0;
  private sampleAfter = 0;
  private upkeepAfter = Infinity;
  private readonly parked: ParkedTables;
  private readonly statusFile: StatusFile;
  private readonly readBack = new ReadBack();
  private readonly notes: InstallNotes;
  private readonly conflicts: ConflictLog;
  private readonly agreement: ShardAgreement;
  private readonly commits: CommitWatch;
  private readonly wal: WalUpkeep;
  private readonly failedSteps: FailedSteps;
  readonly away: Cause;
  /** the broker does not take this node, which started while it was away */
  readonly refused: Cause;
  private readonly kept: KeptTables;
  readonly schema: TravellingSchema;

  constructor(private readonly options: ReplicationOptions) {
    const { db, runtime, problems, shards, conflict } = options;
    const { clock, log, random } = runtime;
    this.agreement = new ShardAgreement(shards, problems);
    this.commits = new CommitWatch(db);
    this.windows = new CommitWindows(db, runtime);
    this.wal = new WalUpkeep(db, runtime);
    this.statusFile = new StatusFile(options.place, problems);
    this.notes = new InstallNotes(problems, log);
    this.conflicts = new ConflictLog(log);
    this.failedSteps = new FailedSteps(problems);
    this.parked = new ParkedTables(problems, clock, () => this.schema.isReplicated);
    this.away = problems.cause({ subject: "broker", says: AWAY, level: "warn", saidOnce: true });
    this.refused = problems.cause({ subject: "node", says: REFUSED });
    this.kept = new KeptTables(db, options.place, runtime);
    this.schema = new TravellingSchema({
      ...options,
      installed: () => this.engine.installed,
      install: (change) => this.install(change),
      between: this.between,
      signal: this.ended.signal,
      wake: () => this.alarm.ring(),
    });
    this.engine = new Engine({
      ...options,
      folder: options.place.folder,
      clock,
      log,
      random,
      agreements: () => this.agreement.all,
      noted: (note) => this.notes.take(note),
      notice: (table, reason, parked) => {
        if (!parked) problems.recordEvent("changesSkipped", { table, reason });
      },
      acknowledged: (table, lowest) => this.readBack.acknowledged(table, lowest),
      moved: () => this.readBack.startAnew(),
      conflict: (other) => conflict(`process ${other}`),
      receives: (shard) => this.subscribers[shard]?.stopped.reason === undefined,
      wake: () => this.alarm.ring(),
      mendsReferences: () => this.schema.isReplicated,
    });
  }

  get ids(): Engine["ids"] {
    return this.engine.ids;
  }

  get nodeId(): string {
    return this.engine.installed.nodeId;
  }

  /** Puts change logs and triggers right, and takes up the schema. Throws what SQLite throws. */
  install(change?: SchemaChange, maxStatements?: number): boolean {
    if (!this.engine.install(change, maxStatements)) return false;
    this.hold = undefined;
    this.notes.end();
    this.parked.tryAll();
    return true;
  }

  /** Runs one short transaction of `install`. Returns false if more batches are needed. */
  installBatch(): boolean {
    return this.install(undefined, DDL_BATCH_STATEMENTS);
  }

  useLane(...lane: Parameters<Engine["useLane"]>): boolean {
    if (this.hold !== undefined) throw new BusyError("the schema is changing");
    return this.between(() => this.engine.useLane(...lane));
  }

  /** The broker is there: streams are read and written from now on. */
  connect(broker: Broker): void {
    if (this.ended.signal.aborted) return;
    const { runtime, problems } = this.options;
    this.broker = broker;
    this.refused.over();
    const { engine } = this;
    engine.connect(broker.streams);
    this.schema.connect(broker.registry);
    this.subscribers = broker.streams.map((stream, shard) => {
      const options = {
        stream,
        clock: runtime.clock,
        log: runtime.log,
        problems,
        wake: () => this.alarm.ring(),
        again: () => engine.publishers[shard]!.restart("subscribed again"),
        ahead: engine.applier.cursors.ahead.get(shard),
        leftBehind: this.options.leftBehind,
      };
      return new Subscriber(options, engine.applier.cursor(shard), engine.applier.allSeen(shard));
    });
    for (const subscriber of this.subscribers) this.receiving.push(subscriber.run(this.ended.signal));
    const off = broker.onConnection((connected) => {
      if (connected) this.away.over();
      else this.away.met("the connection was lost", { broker: broker.description });
      if (connected && !this.connected) runtime.log.info("broker is there", { broker: broker.description });
      this.connected = connected;
      if (!connected) { for (const publisher of engine.publishers) publisher.restart("the connection was lost"); }
      this.alarm.ring();
    });
    this.ended.signal.addEventListener("abort", off, { once: true });
    this.receiving.push(watchSizes(broker.streams, this.streamStates, runtime, problems, this.ended.signal));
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
    await Promise.all(this.receiving.map((receiving) => receiving.catch(() => {})));
    for (const log of this.engine.sentLogs) log.close();
    this.engine.arrivals.close();
    this.kept.write(this.engine.installed.version, this.commits.lastCommits.own, true);
    this.connected = false;
    this.statusFile.write(Infinity, () => ({ ...this.status(), ended: true }));
    this.options.problems.forget();
  }

  /** Waits until what is captured was sent and answered, if it can be. */
  async drain(signal: AbortSignal): Promise<void> {
    this.isStopping = true;
    if (this.running !== undefined && this.connected && !this.ended.signal.aborted) await this.settled(signal);
  }

  /** Resolves when all that was committed before was read back from the stream. */
  async settled(signal: AbortSignal): Promise<void> {
    const left = AbortSignal.any([signal, this.ended.signal]);
    for (let isBack = false; !isBack;) {
      const scanned = this.readBack.nextScan();
      this.scanWanted = true;
      this.alarm.ring();
      await untilAborted(scanned, left);
      const pending = [...this.engine.mapping.logs].filter(([, log]) => log.lowest() !== undefined);
      const ends = pending.map(([table]) => [table, this.engine.capture.scanned(table)] as const);
      isBack = await this.readBack.readBack(ends, left);
    }
  }

  status(): NodeStatus {
    const { lasting, events } = this.options.problems;
    return {
      id: this.nodeId,
      pid: process.pid,
      connected: this.connected,
      broker: this.broker?.description ?? null,
      shards: statusOfShards(this.engine, this.subscribers, {
        streams: this.broker?.streams ?? [],
        states: this.streamStates,
      }),
      stops: lasting.filter(({ subject, stands }) => subject === "node" && stands).map(({ reason }) => reason),
      parked: this.engine.applier.waiting.all,
      excluded: this.engine.installed.excluded,
      problems: lasting,
      events,
      rows: this.engine.applier.traffic.all,
      locks: this.failedSteps.locks,
    };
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
      const looked = Math.min(this.look(now), this.schema.step(now, this.commits.isWriting(now)));
      if (this.hold !== undefined) {
        this.failedSteps.over();
        this.statusFile.write(now, () => this.status());
        return looked;
      }
      const pause = Math.min(looked, this.publish(rest), this.apply());
      // what was sent leaves this process after the step
      this.upkeepAfter = pause > 0 ? now : Math.min(this.upkeepAfter, now + UPKEEP_MS);
      return now < this.upkeepAfter ? 0 : this.upkeep(now, pause);
    } catch (error) {
      if (error instanceof ReplacedError) throw error;
      const pause = this.failedSteps.met(error, now);
      this.statusFile.write(now, () => this.status());
      return pause;
    } finally {
      this.spent += clock.now() - now;
    }
  }

  /** What can wait for a moment; it goes on at the next step if it has more to do. @param rest how long changes have nothing, ms */
  private upkeep(now: number, rest: number): number {
    this.upkeepAfter = Infinity;
    const parked = this.parked.step(this.engine.applier, now, this.commits.isWriting(now));
    const more = Math.min(parked, this.settleGaps(now));
    if (more <= 0) this.upkeepAfter = now;
    this.failedSteps.over();
    this.conflicts.look(now, () => this.engine.applier.notes.takeMet());
    this.statusFile.write(now, () => this.status());
    this.kept.write(this.engine.installed.version, this.commits.lastCommits.own);
    return Math.min(rest, more, this.wal.step(this.commits.lastCommits, rest === 0 || more === 0));
  }

  /** Finds out whether somebody else committed, and scans if so. */
  private look(now: number): number {
    const { commits, engine } = this;
    // whoever drops them one by one would drop them again
    if (this.failedSteps.hasLostTables && commits.schemaChanged(now) === 0) throw new ReplacedError(TABLES_LOST);
    if (commits.isReplaced(now)) throw new ReplacedError("the database file was replaced");
    // a lock may be in the way of what follows: it is not seen again
    if (commits.committed(now)) [this.scanWanted, this.isChecked] = [true, false];
    if (!this.isChecked && !engine.applier.isSameFile()) throw new ReplacedError(WENT_BACK);
    this.isChecked = true;
    if (engine.isBehind) this.install();
    if (!this.scanWanted) return commits.patience(now);
    if (now < commits.scanAfter) return commits.scanAfter - now;
    const start = this.options.runtime.clock.now();
    const scan = engine.scan();
    if (scan.kind === "schema changed") {
      if (!engine.capture.holdsWhatWasSeen()) throw new ReplacedError(WENT_BACK);
      return this.installAfterMigration(now);
    }
    this.hold = undefined;
    this.scanWanted = !engine.ids.look(this.between);
    commits.scanned(start, scan.changes, this.spent);
    this.spent = 0;
    this.readBack.scanned();
    const cut = engine.capture.takeCutBacklog();
    if (cut > 0) this.options.problems.recordEvent("backlogSplit", { changes: cut });
    return Infinity;
  }

  /** Installs a changed schema once the application's migration has ended. Returns the time to wait in milliseconds. */
  private installAfterMigration(now: number): number {
    const { db, runtime: { clock } } = this.options;
    const hold = this.hold ??= new MigrationHold(db, this.engine.installed, now);
    const pause = hold.remainingMs(clock.now(), this.isStopping);
    if (pause > 0) return pause;
    const install = () => {
      if (hold.confirmQuiet() && !this.installBatch()) hold.pauseAfterBatch(clock.now());
    };
    if (hold.isUrgent) install();
    else this.between(install);
    return 0;
  }

  /** @param rest how long no entries are to be read, ms */
  private publish(rest: number): number {
    let pause = Infinity;
    if (this.schema.holdsRows(this.options.runtime.clock.now())) return pause;
    if (!this.agreement.fits(this.engine.installed)) {
      this.agree();
      return this.subscribers.length === 0 ? pause : AGREEMENT_RETRY_MS;
    }
    for (const [shard, { isReceiving, stopped }] of this.subscribers.entries()) {
      if (stopped.reason !== undefined || !isReceiving) continue;
      const publisher = this.engine.publishers[shard]!;
      if (this.engine.publish(shard, rest <= 0)) pause = 0;
      else if (publisher.open && rest > 0) pause = Math.min(pause, rest);
      if (publisher.kind !== "ready") pause = Math.min(pause, POLL_MS);
    }
    return pause;
  }

  private settleGaps(now: number): number {
    if (this.subscribers.length === 0 || !this.agreement.fits(this.engine.installed)) return Infinity;
    if (now >= this.sampleAfter && !this.commits.isWriting(now)) {
      this.between(() => this.engine.takeSamples());
      this.sampleAfter = now + SAMPLE_MS;
    }
    this.engine.publishNotes();
    return this.engine.settleGaps(this.between);
  }

  private agree(): void {
    if (this.broker === undefined || !this.connected) return;
    this.agreement.ask(this.broker.registry, this.engine.installed).then(
      (answered) => answered && this.alarm.ring(),
      (error) => this.options.runtime.log.debug("placements are not known yet", { error: String(error) }),
    );
  }

  /** One transaction. */
  private apply(): number {
    const { clock, log } = this.options.runtime;
    const queues = fromTurn(this.subscribers.map(({ queue }) => queue), this.turn);
    const [first] = queues.keys();
    const start = clock.now();
    if (first === undefined) return Infinity;
    const migrating = this.schema.holdsArrivals(start);
    if (migrating > 0) return migrating;
    const gathering = this.acknowledging.wait(start, queues, this.engine.applier.onlyAcknowledges);
    const rests = this.wal.isWatched(start) ? this.commits.restsIn(start) : Infinity;
    const held = gathering > 0 ? Math.min(gathering, rests) : this.applyAfter - start;
    if (held > 0) return held;
    this.turn = first + 1;
    const pace = paceFor(this.commits.isWriting(start), this.backlog.waited(start, queues));
    const applied = this.windows.take((takesAll) => this.engine.applyNext(queues, takesAll ? DUE_PACE : pace));
    if (applied === undefined) return this.windows.pauseMs;
    if (applied.kind === "replaced") throw new ReplacedError(WENT_BACK);
    if (applied.kind !== "applied") {
      this.scanWanted = true;
      return Infinity;
    }
    this.kept.moved(this.nodeId, this.engine.positions);
    const { messages, changes, ms, isCut } = applied;
    for (const [shard, count] of messages) this.subscribers[shard]!.passed(count);
    this.acknowledging.applied();
    this.windows.committed(this.subscribers.some(({ queue }) => queue.length > 0));
    const end = clock.now();
    this.commits.wrote(end, changes);
    if (!isCut && ms > LONG_APPLY_MS) log.info("a large batch was applied", { changes, ms: Math.round(ms) });
    this.applyAfter = nextTransaction(pace, start, end, isCut);
    return 0;
  }
}
