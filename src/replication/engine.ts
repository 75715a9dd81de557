/**
 * Provides the steps of replication for one database: install, scan, publish and apply. The engine has no timers. It is
 * driven by the loop in loop.ts, by backup replay and by tests.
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
  /** The data directory, which holds the logs of sent messages. Without it, sent messages are not recorded. */
  readonly folder?: string;
  readonly nonce: string;
  readonly clock: Clock;
  readonly log: Log;
  readonly problems: Problems;
  readonly random: Random;
  readonly tables: TablePatterns & { readonly rowidTables: boolean; readonly backfill: boolean };
  readonly shards: number;
  /** The uncompressed size at which a frame is full. One row may exceed it. */
  readonly frameBytes?: number | undefined;
  /** See `ApplierOptions.maxLockMs`. */
  readonly maxLockMs?: number | undefined;
  /** Returns the table placements agreed so far, by folded table name. The map may gain entries later. */
  readonly agreements: (installed: Installed) => ReadonlyMap<string, Agreement>;
  /** Called when changes to a table are skipped or parked. */
  readonly notice: (table: string, reason: string, parked: boolean) => void;
  /** Returns false if the shard is stopped, in which case nothing may be published to it either. */
  readonly receives: (shard: number) => boolean;
  /** Tells the caller that there is new work. */
  readonly wake: () => void;
  /** Returns true if foreign keys to displaced rows may be repaired. Without this option they never are. */
  readonly mendsReferences?: () => boolean;
}

const EMPTIED = { says: "table was recreated empty; other nodes still have its rows", level: "warn" } as const;
/** The maximum number of tables whose rows are sampled in one transaction. */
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
  /** The logs of sent messages, indexed by shard. */
  readonly sentLogs: readonly SentLog[];
  /** Indexed by shard. Empty until `connect` is called. */
  publishers: readonly Publisher[] = [];
  /** Created by the first installation, if the option `mayRepairForeignKeys` is set. */
  references: References | undefined;
  /** Set by the first installation, which creates the tables that the applier reads. */
  private loaded: LoadedSchema | undefined;
  private readonly repairContext: ComparedNode;
  private readonly compare: Compare;
  private readonly installNotes: InstallNotes;
  private readonly readBack = new ReadBack();
  private readonly late: LateChanges;
  /** True while a batch is being applied in several transactions. */
  private isCutting = false;
  /** The tables that have enough sample rows. */
  private readonly sampled = new Set<string>();
  /** The index of the next table to sample, among those that lack rows. */
  private samplesFrom = 0;
  /** An installed schema that is not fully loaded yet. Capture and apply may still use outdated log names. */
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

  /** True if an error, such as a lock, kept the last installation from being loaded. Call `install` again. */
  get isBehind(): boolean {
    return this.untaken !== undefined;
  }

  /** SQLite's `data_version`, which changes whenever another connection commits. */
  get versionOfOthers(): number {
    return Number(dataVersion(this.options.db).get()![0]);
  }

  /** The last applied sequence of each shard. Empty until `connect` is called. */
  get cursors(): readonly number[] {
    return this.publishers.map((_, shard) => this.applier.cursor(shard).sequence);
  }

  /**
   * The cursor and acceptance state of each shard, if they alone are enough to resume replication. Undefined before
   * `connect`, and while there are parked changes, stored parts or open repair requests from other nodes.
   */
  get positions(): Remembered["shards"] {
    const { applier, publishers, installed: { nodeId } } = this;
    const shards = publishers.map((_, shard) => ({ cursor: applier.cursor(shard), seen: applier.allSeen(shard) }));
    const { questions } = applier.comparisons;
    // This node's own requests do not count, because it would send them again.
    const isAsked = shards.some((_, shard) => questions.onShard(shard).some(({ origin }) => origin !== nodeId));
    const isAll = shards.length > 0 && applier.waiting.isEmpty && applier.cursors.isBetweenBatches && !isAsked;
    return isAll ? shards : undefined;
  }

  /** The in-memory state from which Marmot's internal tables can be recreated if they are dropped. */
  get remembered(): Remembered {
    const sent = this.publishers.flatMap(({ onTheirWay }) => onTheirWay.flatMap((frame) => decodeFrame(frame)));
    return { shards: this.positions, sent };
  }

  /**
   * Runs the optional schema change, updates the change logs and triggers, and loads the resulting schema. SQLite
   * errors are passed on to the caller.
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
    // Set both together. A lock can fail either of the steps above, and the installation is then repeated.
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
   * Switches ID assignment to a partition. This holds the lock much more briefly than `install`, so it is safe while
   * the application is running.
   * @returns false if only a batch of the triggers was replaced, so that another call is needed
   * @throws BusyError, with nothing changed, if a schema change has not been installed and loaded yet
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

  /** Finds the entries that were committed since the last scan and makes them available for publishing. */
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
   * Advances a shard's publisher through its startup, and sends the next part if it is ready.
   * @param mayRead false if change log entries must not be read now
   * @returns true if a part was sent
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

  /** Applies as many queued messages as fit in one transaction. The caller removes them from the queues. */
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
   * Advances gap repair and foreign key repair.
   * @returns the time until the next call is due, in milliseconds
   */
  settleGaps(between: Between = (action) => action()): number {
    if (this.applier.isHalfApplied) return Infinity;
    try {
      const now = this.options.clock.now();
      const pause = Math.min(this.compare.step(now, between), this.references?.step(now, between) ?? Infinity);
      const reason = "other nodes still have rows in this table. On one of them, run `DELETE FROM t` to delete the " +
        "rows everywhere, or `UPDATE t SET id = id` (with any column) to send them back to this node";
      this.options.problems.tablesAre(EMPTIED, this.compare.undecided.map((table) => ({ table, reason })));
      return pause;
    } catch (error) {
      if (error instanceof SchemaChangedError) return 0;
      throw error;
    }
  }

  /** Creates a verification, which compares the tables with those on other nodes. */
  verification(plan: VerificationPlan): Verification {
    return this.compare.verification(plan, this.options.clock);
  }

  /** Samples rows from tables that do not have enough samples yet. Samples reveal column renames after a rebuild. */
  takeSamples(): void {
    const { db } = this.options;
    const { captured, schema, version } = this.installed;
    const few = [...captured].filter(([name]) => !this.sampled.has(name));
    if (few.length === 0) return;
    // Rotate through the tables, so that all are sampled even if the first ones never have enough rows.
    const from = this.samplesFrom < few.length ? this.samplesFrom : 0;
    this.samplesFrom = from + SAMPLED_AT_ONCE;
    transaction(db, "IMMEDIATE", () => {
      if (schemaVersion(db) !== version) return;
      for (const [name, table] of few.slice(from, from + SAMPLED_AT_ONCE)) {
        if (takeSample(db, table, schema.encoding)) this.sampled.add(name);
      }
    });
  }

  /** Publishes restore barriers and conflict records, after the changes that they refer to. */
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
