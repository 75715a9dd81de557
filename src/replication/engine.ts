/**
 * What a node does, in steps without a timer: install, scan, publish, apply. The loop of loop.ts drives it, and so do
 * tests.
 */
import { ReadBack } from "./ack_waiters.ts";
import { InstallNotes } from "./event_logging.ts";
import type { Traffic } from "./apply/row_counters.ts";
import { type Applied, Applier } from "./apply/applier.ts";
import { FULL_PACE, type Pace } from "./apply/throttle.ts";
import type { Queues } from "./apply/shard_queues.ts";
import { TableMapping } from "./apply/table_mapping.ts";
import type { Agreement } from "../core/broker_interface.ts";
import { Capture, type Scan } from "./capture/capture.ts";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import { Compare } from "./repair/coordinator.ts";
import { LateChanges } from "./repair/restore_barrier.ts";
import { References } from "./repair/foreign_key_repair.ts";
import { type Between, SchemaChangedError } from "./repair/context.ts";
import type { Verification, VerificationPlan } from "./repair/verification.ts";
import { ComparedNode } from "./repair/engine_context.ts";
import type { Database } from "../core/database_interface.ts";
import type { Problems } from "../core/problems.ts";
import type { Clock, Log, Random } from "../core/runtime_interface.ts";
import { SentLog } from "../state/sent_log.ts";
import type { ConflictKind } from "../sqlite/metadata/conflicts.ts";
import type { ParkedTable } from "../sqlite/metadata/parked_changes.ts";
import type { Cursor } from "../sqlite/metadata/cursors.ts";
import { Arrivals } from "../sqlite/writer/change_feed_table.ts";
import { type Highest, IdLanes, type Lane } from "../sqlite/metadata/id_partitions.ts";
import { BusyError, transaction } from "../sqlite/driver/connection.ts";
import { install, type SchemaChange } from "../sqlite/install/install.ts";
import type { Installed } from "../sqlite/install/installed_state.ts";
import type { Remembered } from "../sqlite/install/restore_internal_tables.ts";
import { writeFact } from "../sqlite/catalog/internal_tables.ts";
import { dataVersion } from "../sqlite/driver/pragmas.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { takeSample } from "../sqlite/metadata/row_samples.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";
import { Publisher } from "./stream/publisher.ts";
import { digestOf } from "./stream/subscriber.ts";
import type { Seen } from "../wire/acceptance.ts";
import { hex } from "../wire/bytes.ts";
import { decodeFrame } from "../wire/message_codec.ts";
import type { TablePatterns } from "../core/table_filter.ts";

export interface EngineOptions {
  readonly db: Database;
  /** beside the database, where it is noted what was sent; left out where nobody asks for that */
  readonly folder?: string;
  readonly nonce: string;
  readonly clock: Clock;
  readonly log: Log;
  readonly problems: Problems;
  readonly random: Random;
  readonly tables: TablePatterns & { readonly rowidTables: boolean; readonly backfill: boolean };
  readonly shards: number;
  /** see Capture */
  readonly frameBytes?: number | undefined;
  /** see ApplierOptions */
  readonly maxLockMs?: number | undefined;
  /** by folded name, where the rows of the tables go that are agreed about; may grow later */
  readonly agreements: (installed: Installed) => ReadonlyMap<string, Agreement>;
  /** something is skipped or parked */
  readonly notice: (table: string, reason: string, parked: boolean) => void;
  /** does a shard receive what it needs? One that is stopped publishes nothing either */
  readonly receives: (shard: number) => boolean;
  /** there is something to do again */
  readonly wake: () => void;
  /** may rows be changed that refer to a displaced one? Never when left out */
  readonly mendsReferences?: () => boolean;
}

const EMPTIED = { says: "table came back empty: its rows are left on other nodes", level: "warn" } as const;
/** Tables of which rows are kept in one transaction */
const SAMPLED_AT_ONCE = 20;
/** DDL statements per transaction. Each scans sqlite_schema, which takes 1 to 2 ms with 1,000 captured tables. */
export const DDL_BATCH_STATEMENTS = 200;

export interface ResumePoint {
  readonly cursor: Cursor;
  /** The last accepted message of each origin. */
  readonly seen: ReadonlyMap<string, Seen>;
  /** In a cloned database, the last message whose rows the file may already contain. */
  readonly ahead: Cursor | undefined;
}

interface LoadedSchema {
  readonly applier: Applier;
  readonly mapping: TableMapping;
}

/** Call `install` until it returns true before using any member that depends on the schema. */
export class Engine {
  readonly capture: Capture;
  readonly ids: IdLanes;
  readonly arrivals: Arrivals;
  /** by shard, what was sent */
  readonly sentLogs: readonly SentLog[];
  /** by shard; none before the broker is there */
  publishers: readonly Publisher[] = [];
  /** Created by the first installation, if `mendsReferences` is set. */
  references: References | undefined;
  /** Set by the first installation, which creates the tables that the applier reads. */
  private loaded: LoadedSchema | undefined;
  private readonly repairContext: ComparedNode;
  private readonly compare: Compare;
  private readonly installNotes: InstallNotes;
  private readonly readBack = new ReadBack();
  private readonly late: LateChanges;
  /** a batch is applied in several transactions, and not at its end */
  private isCutting = false;
  /** tables of which enough rows are kept */
  private readonly sampled = new Set<string>();
  /** which of the others are next */
  private samplesFrom = 0;
  /** what install left, until all of it is taken up: logs may have other names than capture and apply know */
  private untaken: Installed | undefined;

  constructor(private readonly options: EngineOptions) {
    const { folder, shards, problems, log, random, wake } = options;
    this.sentLogs = folder === undefined
      ? []
      : Array.from({ length: shards }, (_, shard) => new SentLog(folder, shard));
    this.ids = new IdLanes(options.db);
    this.arrivals = new Arrivals(options.db);
    this.late = new LateChanges(options.db, this);
    this.capture = new Capture(options.db, options.shards, options.clock, options.frameBytes);
    this.repairContext = new ComparedNode(this, options);
    this.compare = new Compare(this.repairContext, () => random.bytes(1)[0]! / 256, wake);
    this.installNotes = new InstallNotes(problems, log);
  }

  get applier(): Applier {
    return this.requireLoaded().applier;
  }

  get mapping(): TableMapping {
    return this.requireLoaded().mapping;
  }

  get installed(): Installed {
    return this.mapping.installed;
  }

  get nodeId(): string {
    return this.installed.nodeId;
  }

  get parkedTables(): ParkedTable[] {
    return this.applier.waiting.all;
  }

  /** Rows received and published since this engine was created, by table. */
  get rowCounts(): Traffic["all"] {
    return this.applier.traffic.all;
  }

  /** Returns the number of conflicts since the previous call, by kind. */
  takeConflictCounts(): ReadonlyMap<ConflictKind, number> {
    return this.applier.notes.takeMet();
  }

  /** Returns the state that a reader of the shard's stream needs in order to continue after the last applied message. */
  resumePoint(shard: number): ResumePoint {
    const { applier } = this;
    return { cursor: applier.cursor(shard), seen: applier.allSeen(shard), ahead: applier.cursors.ahead.get(shard) };
  }

  /** Is there something of the last install that a lock kept from being taken up? */
  get isBehind(): boolean {
    return this.untaken !== undefined;
  }

  /** Another number after each commit of an application. */
  get versionOfOthers(): number {
    return Number(dataVersion(this.options.db).get()![0]);
  }

  /** By shard, the last sequence that was applied; none before the broker is there. */
  get cursors(): readonly number[] {
    return this.publishers.map((_, shard) => this.applier.cursor(shard).sequence);
  }

  /** Where each shard stands, while nothing else belongs to that: no changes that wait, and no question of another node. */
  get positions(): Remembered["shards"] {
    const { applier, publishers, installed: { nodeId } } = this;
    const shards = publishers.map((_, shard) => ({ cursor: applier.cursor(shard), seen: applier.allSeen(shard) }));
    const { questions } = applier.comparisons;
    // this node's own are asked anew then
    const isAsked = shards.some((_, shard) => questions.onShard(shard).some(({ origin }) => origin !== nodeId));
    const isAll = shards.length > 0 && applier.waiting.isEmpty && applier.cursors.isBetweenBatches && !isAsked;
    return isAll ? shards : undefined;
  }

  /** What this process knows without Marmot's tables, if somebody has dropped them. */
  get remembered(): Remembered {
    const sent = this.publishers.flatMap(({ onTheirWay }) => onTheirWay.flatMap((frame) => decodeFrame(frame)));
    return { shards: this.positions, sent };
  }

  /**
   * Puts change logs and triggers right, after the change if there is one, and takes up the schema. Throws what SQLite throws.
   * @returns false if it stopped at `maxStatements`. Nothing may be published until another call has returned true
   */
  install(change?: SchemaChange, maxStatements: number = Infinity): boolean {
    const { db, tables, random, shards, problems, mendsReferences } = this.options;
    const found = install(db, {
      patterns: tables,
      rowidTables: tables.rowidTables,
      backfill: tables.backfill,
      shards,
      newId: (digits) => hex(random.bytes(digits / 2)),
      scanned: (table) => this.capture.scanned(fold(table)),
      ids: this.ids,
      change,
    }, maxStatements);
    if ("isPartial" in found) {
      for (const note of found.notes) this.installNotes.take(note);
      return false;
    }
    this.capture.follow(found);
    const moved = new Set([...this.untaken?.moved ?? [], ...found.moved]);
    const installed = this.untaken = { ...found, moved, ids: this.ids };
    for (const note of found.notes) this.installNotes.take(note);
    const mapping = new TableMapping(db, installed, tables, this.arrivals);
    const applier = this.loaded?.applier ?? this.makeApplier(mapping);
    applier.useSchema(mapping);
    // both or none: a lock may be in the way of what a table needs, and it is all done again
    this.loaded = { applier, mapping };
    this.arrivals.useSchema(installed);
    this.capture.useSchema(mapping.logs, this.options.agreements(installed), installed.version);
    if (moved.size > 0) {
      this.restartPublishers("a table was renamed or dropped");
      this.readBack.startAnew();
    }
    this.untaken = undefined;
    this.sampled.clear();
    if (mendsReferences !== undefined) {
      this.references ??= new References(db, this, this.repairContext, problems, mendsReferences);
    }
    this.compare.restart();
    this.references?.restart();
    this.installNotes.end();
    return true;
  }

  /**
   * Ids of this lane from now on. The application may be at work: the lock is held for much less time than install needs.
   * @returns false if only a batch of the triggers was replaced, so that another call is needed
   * @throws BusyError, and nothing has changed, while the schema is not taken up
   */
  useLane(lane: Lane, floor: Highest): boolean {
    const { options: { db }, ids, installed } = this;
    const before = ids.lane;
    let isComplete = false;
    ids.nextLane = lane;
    try {
      const version = transaction(db, "IMMEDIATE", () => {
        if (this.isBehind || schemaVersion(db) !== installed.version) throw new BusyError("the schema is changing");
        isComplete = ids.installTriggers(installed.captured.values(), DDL_BATCH_STATEMENTS);
        if (isComplete) {
          ids.adopt(lane, floor);
          ids.install(installed.captured.values(), installed.names);
        }
        const version = schemaVersion(db);
        if (version !== installed.version) writeFact(db, "schema", String(version));
        return version;
      });
      this.capture.useVersion(installed.version = version);
      if (isComplete) ids.nextLane = undefined;
      return isComplete;
    } catch (error) {
      ids.lane = before;
      throw error;
    }
  }

  /** Marks what was committed since the last scan. */
  scan(): Scan {
    this.applier.notes.lookAgain();
    return this.capture.scan();
  }

  /**
   * Resolves with true when all changes found by the last scan have been read back from the stream, or with false if a
   * table was renamed or dropped first. In that case, scan and wait again.
   */
  waitForScannedChanges(signal: AbortSignal): Promise<boolean> {
    const pending = [...this.mapping.logs].filter(([, log]) => log.lowest() !== undefined);
    return this.readBack.readBack(pending.map(([table]) => [table, this.capture.scanned(table)] as const), signal);
  }

  /**
   * Creates a publisher for each shard's stream.
   * @param conflict called when another process publishes with this node's ID
   */
  connect(streams: readonly ChangeStream[], conflict: (other: string) => void): void {
    const { nonce, clock, log, problems, wake } = this.options;
    this.publishers = streams.map((stream, shard) =>
      new Publisher({
        stream,
        origin: this.nodeId,
        nonce,
        clock,
        log,
        problems,
        wake,
        rewind: () => this.capture.restart(shard),
        conflict,
        sends: (part, frame) => this.sentLogs[shard]?.note(part, frame),
      })
    );
  }

  restartPublishers(reason: string): void {
    for (const publisher of this.publishers) publisher.restart(reason);
  }

  /**
   * Goes on with a publisher's start, or sends a part.
   * @param mayRead entries may be read now
   * @returns whether a part was sent
   */
  publish(shard: number, mayRead = true): boolean {
    const publisher = this.publishers[shard]!;
    const cursor = this.applier.cursor(shard).sequence;
    publisher.step(cursor, this.applier.seen(shard, this.nodeId));
    if (!publisher.open || !mayRead) return false;
    const part = this.capture.read(shard, cursor, publisher.crowded);
    if (part === undefined) return false;
    publisher.send(part);
    return true;
  }

  /** One transaction: applies as much of the queues as fits it, and takes what it passed from them. */
  applyNext(queues: Queues, pace: Pace = FULL_PACE): Applied {
    const selected = this.late.select(queues);
    for (const message of selected.late) this.late.preserveRows(message);
    const applied = this.applier.applyMessages(selected.queues, pace);
    if (applied.kind !== "applied") return applied;
    for (const event of applied.events) this.compare.handleEvent(event);
    if (applied.isCut && !this.isCutting) this.options.problems.recordEvent("batchSplit");
    this.isCutting = applied.isCut;
    for (const [shard, count] of applied.messages) {
      for (const delivery of queues.get(shard)!.slice(0, count)) this.publishers[shard]!.observe(delivery);
    }
    return applied;
  }

  /**
   * Goes on comparing tables with those of other nodes, to settle what was written without triggers.
   * @returns how long there is nothing to do, ms
   */
  settleGaps(between: Between = (action) => action()): number {
    if (this.applier.isHalfApplied) return Infinity;
    try {
      const now = this.options.clock.now();
      const pause = Math.min(this.compare.step(now, between), this.references?.step(now, between) ?? Infinity);
      const reason = "other nodes have rows in it. On one of them, run DELETE FROM it to delete these everywhere, " +
        "or UPDATE it SET id = id, with any column, to have them here again";
      this.options.problems.tablesAre(EMPTIED, this.compare.undecided.map((table) => ({ table, reason })));
      return pause;
    } catch (error) {
      if (error instanceof SchemaChangedError) return 0;
      throw error;
    }
  }

  /** Compares tables with those of the other nodes: see Verification. */
  verification(plan: VerificationPlan): Verification {
    return this.compare.verification(plan, this.options.clock);
  }

  /** Keeps some rows of tables that had none, or few, when the schema was taken up. */
  takeSamples(): void {
    const { db } = this.options;
    const { captured, schema, version } = this.installed;
    const few = [...captured].filter(([name]) => !this.sampled.has(name));
    if (few.length === 0) return;
    // all have their turn, also where the first ones never have enough rows
    const from = this.samplesFrom < few.length ? this.samplesFrom : 0;
    this.samplesFrom = from + SAMPLED_AT_ONCE;
    transaction(db, "IMMEDIATE", () => {
      if (schemaVersion(db) !== version) return;
      for (const [name, table] of few.slice(from, from + SAMPLED_AT_ONCE)) {
        if (takeSample(db, table, schema.encoding)) this.sampled.add(name);
      }
    });
  }

  /** Tells the other nodes of conflicts and restores, behind the changes that they are about. */
  publishNotes(): void {
    this.late.tell(this.options.clock.now(), this.options.receives);
    const [publisher] = this.publishers;
    const isOpen = publisher?.open === true && this.options.receives(0) && this.capture.isBetweenBatches(0);
    const base = this.applier.cursor(0).sequence;
    const frame = isOpen ? this.applier.notes.due(publisher!.epoch!, base, this.options.frameBytes) : undefined;
    if (frame !== undefined) publisher!.send({ frame, base, last: true });
  }

  close(): void {
    for (const log of this.sentLogs) log.close();
    this.arrivals.close();
  }

  private requireLoaded(): LoadedSchema {
    if (this.loaded === undefined) throw new Error("the engine was used before its schema was installed");
    return this.loaded;
  }

  private makeApplier(mapping: TableMapping): Applier {
    const { db, nonce, clock, shards, maxLockMs, notice } = this.options;
    return new Applier({
      db,
      nodeId: mapping.installed.nodeId,
      shards,
      nonce,
      clock,
      maxLockMs,
      digest: digestOf,
      arrivals: this.arrivals,
      restores: this.late.restores,
      acknowledged: (table, lowest) => {
        this.capture.acknowledged(table, lowest);
        this.readBack.acknowledged(table, lowest);
      },
      meanwhile: () => this.capture.scanIfDue(),
      notice,
    }, mapping);
  }
}
