/**
 * Finds committed change log entries and encodes them into batches for each shard.
 *
 * A scan records a mark, the end of each change log in one read snapshot, without reading any entries. Batches end at
 * marks, so transactions stay whole (I4) even during a broker outage, at the cost of one number per table and mark.
 */
import { type Change, OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { markStamp } from "../../wire/id_origin.ts";
import type { IdSequences } from "../../sqlite/metadata/id_partitions.ts";
import { findLargeUnchanged } from "../../wire/patch.ts";
import { FrameEncoder } from "../../wire/frame_codec.ts";
import type { Database } from "../../core/database_interface.ts";
import { PublishBacklog } from "./publish_backlog.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { hashKey, shardForHash } from "../../wire/row_key.ts";
import type { TablePlacement } from "../../core/broker_interface.ts";
import { sum } from "../../core/numbers.ts";
import { LARGE_BUFFER_BYTES, makeRoomForBuffer } from "../../runtime/buffer_collector.ts";
import { sortParentsFirst } from "../../sqlite/catalog/foreign_keys.ts";
import { EntryCache } from "./entry_cache.ts";
import { type ChangeLog, listLoggedTables } from "../../sqlite/changelog/change_log.ts";
import { type LogHead, LogHeads } from "../../sqlite/changelog/log_heads.ts";
import type { InstalledState } from "../../sqlite/install/installed_state.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { RestoreBarrierStore } from "../../sqlite/metadata/restore_barriers.ts";

/**
 * Limits for combining marks into a batch, which receivers apply in one transaction of about 2 ms. With several shards,
 * each gets only a share of the changes, so the limit is higher to avoid tiny messages. Single-shard tables keep the
 * lower limit.
 */
const MAX_BATCH_CHANGES = 500;
const MAX_SHARDED_BATCH_CHANGES = 4_000;
/**
 * A message costs each node as much as a few hundred small changes, so a backlog of them is sent in larger batches.
 * Changes count as small if those of the previous frame had at most this size on average.
 */
const MAX_SMALL_BATCH_CHANGES = 1_000;
const SMALL_CHANGE_BYTES = 256;
/** Consecutive marks are merged up to this many changes, so that a long outage needs few marks. */
const MAX_MERGED_MARK_CHANGES = 250;
/** The scan interval during long operations, and the number of entries read between checks of the clock. */
const BUSY_SCAN_INTERVAL_MS = 5;
const ENTRIES_PER_CLOCK_CHECK = 64;
/** The backlog written while Marmot was stopped forms one batch, unless it has more changes than this. */
const MAX_BACKLOG_CHANGES = 100_000;
/** A change log that grows by this many rows at once is faster to send as an image. An update can log two rows. */
export const BULK_ENTRIES = 100_000;
/** So are values of this size, whose batch would occupy the main thread of every receiver for seconds. */
const BULK_BYTES = 32 * 1024 * 1024;
/** An image pauses the whole cluster, which an ordinary request must not do by storing a few large values. */
const MIN_MEASURED_ENTRIES = 100;
/** The default frame size before compression. */
const FRAME_BYTES = 512 * 1024;
/** A patch omits unchanged values of this size. It carries smaller ones, so that the conflict log can show them. */
const LARGE_VALUE_BYTES = 8 * 1024;

/** The end of one snapshot: the highest `seq` of each change log that grew. */
interface Mark {
  readonly ends: Map<string, number>;
  changes: number;
  /** See `holdLaterMarks`. */
  isHeld?: boolean;
}

/** One part of a batch for one shard. */
export interface BatchPart {
  readonly frame: Uint8Array;
  readonly base: number;
  readonly last: boolean;
  readonly changes: number;
}

/** A shard's progress: the last `seq` read from each change log, and the batch that is partially read. */
interface ShardReader {
  readonly position: Map<string, number>;
  batch: { readonly ends: Map<string, number>; readonly base: number; sent: boolean; isRead?: boolean } | undefined;
}

interface LogSource {
  /** The case-folded table name. */
  readonly name: string;
  readonly log: ChangeLog;
}

/** A table's placement does not fit its constraints, or only this device has the table. */
export type HoldCause = "placement" | "role";

export type ScanResult = { readonly kind: "schema changed" } | { readonly kind: "scanned"; readonly changes: number };

interface CaptureOptions {
  readonly shards: number;
  readonly clock: Clock;
  /** The frame size before compression. The last row of a frame may exceed it. */
  readonly frameBytes: number | undefined;
  /** Set if colliding inserts are renumbered. */
  readonly ids: Pick<IdSequences, "getOrigins"> | undefined;
  /** Returns true where images may be used. Reading a huge log only to count it would stop the lease's heartbeats. */
  readonly skipsCounting: () => boolean;
  /** Returns true if the database has leased work, which alone can become an image because of its size. */
  readonly usesLease: () => boolean;
  /** Returns the change to publish for an entry, or throws if it must wait. See oversized_rows.ts. */
  readonly fitChange?: (change: Change, shape: ChangeLog["shape"]) => Change;
  /** Throws if an entry must wait because it is too large to load. */
  readonly checkLargeEntry?: (log: ChangeLog, seq: number, bytes: number) => void;
}

export class Capture {
  private readonly sources = new Map<string, LogSource>();
  private placements: ReadonlyMap<string, TablePlacement> = new Map();
  private readonly readers: ShardReader[];
  private marks: Mark[] = [];
  private readonly scannedTo = new Map<string, number>();
  /** The newest entry read for publishing from each change log. Its stamp reveals a rollback of the database. */
  private readonly lastRead = new Map<string, { readonly seq: number; readonly stamp: bigint }>();
  /** The tables that may have pending inserts with IDs from outside the partition. */
  private readonly foreignCandidates = new Set<string>();
  private heads: LogHeads;
  private version = -1;
  private readonly entryCache = new EntryCache();
  private readonly encoder = new FrameEncoder();
  private readonly restores: RestoreBarrierStore;
  readonly backlog = new PublishBacklog();
  private isHolding = false;
  private readonly heldTables: Record<HoldCause, ReadonlySet<string>> = { placement: new Set(), role: new Set() };
  /** Set by a scan that has found BULK_ENTRIES in one log, or BULK_BYTES in all. */
  hasBulkChanges = false;
  private keepsBatchesOpen = false;
  private isFirstScan = true;
  private wasReset = false;
  private splitBacklogChanges = 0;
  private scannedAt = 0;
  private hasSmallChanges = false;
  private readonly maxBatchChanges: number;
  private readonly frameBytes: number;

  constructor(private readonly db: Database, private readonly options: CaptureOptions) {
    const { shards, frameBytes = FRAME_BYTES } = options;
    this.frameBytes = frameBytes;
    this.heads = new LogHeads(db, []);
    this.restores = new RestoreBarrierStore(db);
    this.maxBatchChanges = Math.min(MAX_SHARDED_BATCH_CHANGES, MAX_BATCH_CHANGES * shards);
    this.readers = Array.from({ length: shards }, () => ({ position: new Map(), batch: undefined }));
  }

  /**
   * Updates positions after an installation has renamed change logs or moved their entries. Marks are kept, so that
   * transactions stay whole.
   *
   * Call this immediately, even if the rest of the schema cannot be loaded yet, because the next installation looks up
   * scan positions under the new names. Restart the publishers before reading again, because reading resumes at the
   * oldest pending entry.
   */
  applyLogMoves({ moved, renames }: Pick<InstalledState, "moved" | "renames">): void {
    if (moved.size === 0) return;
    for (const name of moved) if (!renames.has(name)) this.forgetTable(name);
    for (const byTable of [this.scannedTo, this.lastRead, ...this.marks.map(({ ends }) => ends)]) {
      renameKeys(byTable, renames);
    }
    for (const shard of this.readers.keys()) this.restart(shard);
  }

  /**
   * Loads a newly installed schema. Positions in change logs that still exist are kept.
   * @param placements Consulted when entries are read. With several shards, a table's placement must be agreed by then.
   */
  loadSchema(
    tables: ReadonlyMap<string, ChangeLog>,
    placements: ReadonlyMap<string, TablePlacement>,
    version: number,
  ): void {
    // This can fail on a lock, so do it before changing any state. The caller can then retry.
    this.heads = new LogHeads(this.db, [...tables].map(([name, log]) => [name, log.shape.table]));
    this.sources.clear();
    this.entryCache.clear();
    for (const [name, log] of tables) this.sources.set(name, { name, log });
    this.placements = placements;
    for (const name of [...this.scannedTo.keys()]) if (!tables.has(name)) this.forgetTable(name);
    this.version = version;
  }

  /**
   * Makes reading pass over the entries of these tables, which stay pending.
   * @returns true if a table is no longer held. Restart the publishers then, so that its entries are read.
   */
  holdTables(cause: HoldCause, tables: ReadonlySet<string>): boolean {
    const hasReleased = !this.heldTables[cause].isSubsetOf(tables);
    this.heldTables[cause] = tables;
    return hasReleased;
  }

  isTableHeld(table: string): boolean {
    return this.heldTables.placement.has(table) || this.heldTables.role.has(table);
  }

  /** Forgets all positions, because another connection has rewritten the change logs. */
  reset(): void {
    for (const table of [...this.scannedTo.keys()]) this.forgetTable(table);
    for (const shard of this.readers.keys()) this.restart(shard);
    this.isFirstScan = this.wasReset = true;
    this.hasBulkChanges = false;
  }

  /** Accepts a new schema version that does not affect capture. */
  setSchemaVersion(version: number): void {
    this.version = version;
  }

  /** Returns the highest `seq` that a scan has seen in the table's change log. */
  getScannedSeq(table: string): number {
    return this.scannedTo.get(table) ?? 0;
  }

  /**
   * Returns false if the change logs have lost entries that were already seen, which means that the file was rolled
   * back.
   *
   * An older copy can have the same cursor. It would reuse the numbers of entries that are in flight, and its new
   * entries below the scan position would never be read.
   */
  areLogsIntact(): boolean {
    const logged = new Set(listLoggedTables(this.db).map(fold));
    for (const [table, { log }] of this.sources) {
      const scannedSeq = this.getScannedSeq(table);
      if (scannedSeq === 0) continue;
      if (!logged.has(fold(log.shape.table)) || log.highest() < scannedSeq) return false;
      const read = this.lastRead.get(table);
      if (read !== undefined && (log.readStamp(read.seq) ?? read.stamp) !== read.stamp) return false;
    }
    return true;
  }

  /**
   * Marks the changes committed since the last scan, in one read snapshot. Throws SQLite errors such as SQLITE_BUSY.
   */
  scan(): ScanResult {
    this.scannedAt = this.options.clock.now();
    const mark = this.heads.read(this.version, (heads) => this.createMark(heads));
    if (mark === undefined) return { kind: "schema changed" };
    // This can fail on a lock, so do it before advancing the scan positions.
    if (mark.changes > 0) this.addMark(mark);
    for (const [table, end] of mark.ends) {
      this.scannedTo.set(table, end);
      this.foreignCandidates.add(table);
    }
    this.isFirstScan = false;
    this.backlog.recordWritten(this.scannedAt, mark.changes);
    return { kind: "scanned", changes: mark.changes };
  }

  /**
   * Scans unless the last scan was recent. Call this regularly during long operations, outside transactions, because
   * receivers must apply everything between two scans in one transaction.
   */
  scanIfDue(): void {
    if (this.options.clock.now() - this.scannedAt >= BUSY_SCAN_INTERVAL_MS) this.scan();
  }

  private createMark(heads: readonly LogHead[]): Mark {
    const mark: Mark = { ends: new Map(), changes: 0, isHeld: this.isHolding };
    let bytes = 0;
    for (const { name, seq } of heads) {
      const scannedSeq = this.getScannedSeq(name);
      if (seq <= scannedSeq) continue;
      const { log } = this.sources.get(name)!;
      // An ignored insert only logs a bookmark, so no acknowledgement would ever discard its mark.
      if (log.sumColumns.length > 0 && log.lowest() === undefined) continue;
      mark.ends.set(name, seq);
      // On the first scan, everything before the oldest pending entry has already been published.
      const rows = this.isFirstScan ? seq + 1 - (log.lowest() ?? seq + 1) : seq - scannedSeq;
      if (
        rows >= MIN_MEASURED_ENTRIES && rows < BULK_ENTRIES && this.options.skipsCounting() && this.options.usesLease()
      ) {
        bytes += log.measureLogged(seq - rows, seq, BULK_BYTES - bytes);
      }
      const isBulk = this.isBulk(rows, bytes);
      this.hasBulkChanges ||= isBulk;
      mark.changes += this.isFirstScan || (isBulk && this.options.skipsCounting())
        ? rows
        : log.countLogged(scannedSeq, seq);
    }
    return mark;
  }

  /** Returns true if a scan has found so much that an image would be faster than rows. */
  isBulk(rows: number, bytes: number): boolean {
    return rows >= BULK_ENTRIES || bytes >= BULK_BYTES;
  }

  /**
   * Returns the size of the startup backlog if it was split, possibly within transactions, or 0. Later calls return 0.
   */
  takeSplitBacklogSize(): number {
    const changes = this.splitBacklogChanges;
    this.splitBacklogChanges = 0;
    return changes;
  }

  /**
   * Returns the next part of a batch for the shard, or undefined if there is nothing to send yet.
   * @param isCongested If true, a new batch starts only when it would be at least half full.
   */
  read(shard: number, cursor: number, isCongested = false): BatchPart | undefined {
    const reader = this.readers[shard]!;
    for (;;) {
      if (reader.batch === undefined) {
        const ends = this.planNextBatch(reader, isCongested ? this.maxBatchChanges / 2 : 1);
        if (ends === undefined) return undefined;
        reader.batch = {
          ends,
          base: cursor,
          sent: false,
          ...this.restores.splitBatchAtBarrier(shard, ends, reader.position),
        };
      }
      const part = this.readPart(reader, reader.batch, shard);
      this.backlog.recordPublished(part.changes);
      if (part.last && this.keepsBatchesOpen) {
        reader.batch.sent = reader.batch.isRead = true;
        return { ...part, last: false };
      }
      if (part.last) reader.batch = undefined;
      else reader.batch.sent = true;
      if (part.changes > 0 || (part.last && part.sent)) return part;
    }
  }

  isBetweenBatches(shard: number): boolean {
    return this.readers[shard]!.batch === undefined;
  }

  /** While `isKept` is true, a batch that has been read to its end continues with empty parts. */
  keepBatchesOpen(isKept: boolean): void {
    this.keepsBatchesOpen = isKept;
  }

  /** Returns true if only the last message of the shard's batch is missing. */
  isKeptOpen(shard: number): boolean {
    return this.readers[shard]!.batch?.isRead === true;
  }

  /** Returns true if the shard has read the table's entries up to `seq` and has no partially read batch. */
  hasRead(shard: number, table: string, seq: number): boolean {
    if (!this.isBetweenBatches(shard)) return false;
    const { position } = this.readers[shard]!;
    const lowest = this.sources.get(table)?.log.lowest() ?? Infinity;
    return (position.get(table) ?? 0) >= seq || lowest > seq;
  }

  hasUnread(shard: number): boolean {
    return this.findFirstUnreadMark(this.readers[shard]!) < this.marks.length;
  }

  /** Returns true if an entry that has yet to be read has a generated ID from outside this node's partition. */
  hasUnreadForeignIds(): boolean {
    if (!this.hasUnread(0)) return false;
    for (const table of this.foreignCandidates) {
      const seq = this.options.ids?.getOrigins(table)?.findForeignSeq(this.getScannedSeq(table)) ?? 0;
      if (seq === 0 || seq < (this.sources.get(table)?.log.lowest() ?? Infinity)) this.foreignCandidates.delete(table);
      else if (!this.hasRead(0, table, seq) && !this.isTableHeld(table)) return true;
    }
    return false;
  }

  /** Lets batches include everything that has been scanned. If `isHolding`, later scans wait for the next call. */
  holdLaterMarks(isHolding: boolean): void {
    if (this.isHolding) { for (const mark of this.marks) mark.isHeld = false; }
    this.isHolding = isHolding;
  }

  forgetBulkChanges(): void {
    this.hasBulkChanges = false;
  }

  isHeld(shard: number): boolean {
    return this.marks[this.findFirstUnreadMark(this.readers[shard]!)]?.isHeld === true;
  }

  /** Puts all scanned entries that have yet to be read into one batch, unless that would exceed the backlog limit. */
  joinMarks(): void {
    const changes = sum(this.marks.map((mark) => mark.changes));
    if (this.marks.length < 2 || changes > MAX_BACKLOG_CHANGES) return;
    this.marks = [{ ends: new Map(this.marks.flatMap(({ ends }) => [...ends])), changes }];
  }

  /** Returns the last scanned entry of each table that the shard has yet to read. */
  listUnreadEnds(shard: number): Map<string, number> {
    return new Map(this.marks.slice(this.findFirstUnreadMark(this.readers[shard]!)).flatMap(({ ends }) => [...ends]));
  }

  /** Rewinds the shard to its oldest pending entry. */
  restart(shard: number): void {
    this.entryCache.clear();
    this.readers[shard]!.position.clear();
    this.readers[shard]!.batch = undefined;
  }

  /**
   * Discards marks for entries that have been acknowledged and deleted.
   * @param lowest The table's oldest remaining entry, or undefined if there is none.
   */
  discardAcknowledgedMarks(table: string, lowest: number | undefined): void {
    this.marks = this.marks.filter(({ ends }) => {
      const end = ends.get(table);
      if (end === undefined) return true;
      if (lowest === undefined || end < lowest) ends.delete(table);
      return ends.size > 0;
    });
  }

  private forgetTable(table: string): void {
    this.discardAcknowledgedMarks(table, undefined);
    this.scannedTo.delete(table);
    this.lastRead.delete(table);
    for (const reader of this.readers) {
      reader.position.delete(table);
      reader.batch?.ends.delete(table);
    }
  }

  private addMark(mark: Mark): void {
    if (this.isFirstScan && !this.wasReset && mark.changes > MAX_BACKLOG_CHANGES && this.exceedsBacklogLimit(mark)) {
      return this.splitBacklog(mark);
    }
    const previous = this.marks.at(-1);
    if (
      previous !== undefined && !previous.isHeld === !mark.isHeld &&
      previous.changes + mark.changes <= MAX_MERGED_MARK_CHANGES
    ) {
      for (const [table, end] of mark.ends) previous.ends.set(table, end);
      previous.changes += mark.changes;
    } else {
      this.marks.push(mark);
    }
  }

  /** Replaces all marks with small ones that cover the startup backlog. They may end within a transaction. */
  private splitBacklog(mark: Mark): void {
    const splitMarks: Mark[] = [];
    // A child must not be accepted while its parent, or another node's row with that ID, can still be renumbered.
    for (const table of sortParentsFirst(this.db, [...mark.ends.keys()])) {
      const end = mark.ends.get(table)!;
      const lowest = this.sources.get(table)!.log.lowest() ?? end;
      for (let to = lowest + MAX_BATCH_CHANGES - 1; to < end; to += MAX_BATCH_CHANGES) {
        splitMarks.push({ ends: new Map([[table, to]]), changes: MAX_BATCH_CHANGES });
      }
      splitMarks.push({ ends: new Map([[table, end]]), changes: MAX_BATCH_CHANGES });
    }
    this.marks = splitMarks;
    this.splitBacklogChanges = mark.changes;
  }

  /** Counts the actual backlog. Sequence numbers overstate it if other shards have already acknowledged entries. */
  private exceedsBacklogLimit({ ends }: Mark): boolean {
    let remaining = MAX_BACKLOG_CHANGES;
    for (const table of ends.keys()) remaining -= this.sources.get(table)!.log.count(remaining + 1);
    return remaining < 0;
  }

  /**
   * Combines the reader's next marks into a batch and returns its last `seq` for each table. Returns undefined if the
   * batch would be empty, or is not full and has fewer than `minChanges` changes.
   */
  private planNextBatch(reader: ShardReader, minChanges: number): Map<string, number> | undefined {
    const ends = new Map<string, number>();
    const maxSingleShardChanges = this.hasSmallChanges ? MAX_SMALL_BATCH_CHANGES : MAX_BATCH_CHANGES;
    const maxChanges = Math.max(this.maxBatchChanges, maxSingleShardChanges);
    let [changes, singleShardChanges, isFull] = [0, 0, false];
    for (let index = this.findFirstUnreadMark(reader); index < this.marks.length; index++) {
      const mark = this.marks[index]!;
      if (mark.isHeld) break;
      let unread = 0;
      for (const [table, end] of mark.ends) {
        const unreadInTable = Math.max(0, end - (ends.get(table) ?? reader.position.get(table) ?? 0));
        unread += unreadInTable;
        if (this.placements.get(table)?.placement === "whole") singleShardChanges += unreadInTable;
      }
      if (unread === 0) continue;
      isFull = changes + mark.changes > maxChanges || singleShardChanges > maxSingleShardChanges;
      if (ends.size > 0 && isFull) break;
      for (const [table, end] of mark.ends) ends.set(table, end);
      changes += mark.changes;
    }
    return ends.size > 0 && (isFull || changes >= minChanges) ? ends : undefined;
  }

  /**
   * Returns the index of the first unread mark. This is a binary search because read marks accumulate while
   * acknowledgements lag.
   */
  private findFirstUnreadMark({ position }: ShardReader): number {
    let [low, high] = [0, this.marks.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      let isUnread = false;
      for (const [table, end] of this.marks[middle]!.ends) isUnread ||= end > (position.get(table) ?? 0);
      if (isUnread) high = middle;
      else low = middle + 1;
    }
    return low;
  }

  /** Encodes entries until the frame is full or the batch ends. The reader's positions advance only on success. */
  private readPart(
    reader: ShardReader,
    batch: NonNullable<ShardReader["batch"]>,
    shard: number,
  ): BatchPart & { sent: boolean } {
    const newPositions = new Map<string, number>();
    let changes = 0;
    let full = false;
    this.encoder.reset();
    for (const [table, end] of batch.ends) {
      const after = reader.position.get(table) ?? 0;
      const source = this.sources.get(table);
      if (source === undefined || after >= end) continue;
      let begun = false;
      let newest: Pick<Change, "seq" | "stamp"> | undefined;
      newPositions.set(table, end);
      if (this.isTableHeld(table)) continue;
      const origins = this.options.ids?.getOrigins(table);
      for (const change of this.readShardChanges(shard, table, source, after, end)) {
        if (full) {
          newPositions.set(table, change.seq - 1);
          break;
        }
        if (!begun) this.encoder.begin(source.log.shape);
        begun = true;
        const reduced = this.omitLargeValues(change, source.log);
        const sent = this.options.fitChange?.(reduced, source.log.shape) ?? reduced;
        const stamp = origins && sent.op === OP_INSERT ? markStamp(sent.stamp, origins.find(sent.seq)) : sent.stamp;
        this.encoder.add(sent.op, sent.seq, stamp, sent.values, sent);
        newest = { seq: change.seq, stamp: change.stamp };
        changes++;
        full = this.encoder.size >= this.frameBytes;
        if (!full || this.encoder.size < LARGE_BUFFER_BYTES) continue;
        // Looking for a further entry could load a second large row.
        newPositions.set(table, change.seq);
        break;
      }
      if (newest !== undefined && newest.seq > (this.lastRead.get(table)?.seq ?? 0)) this.lastRead.set(table, newest);
      if (full) break;
    }
    if (changes > 0) this.hasSmallChanges = this.encoder.size <= changes * SMALL_CHANGE_BYTES;
    makeRoomForBuffer(this.encoder.size);
    const frame = changes > 0 ? this.encoder.finish() : new Uint8Array(0);
    // The publisher copies the frame into messages.
    makeRoomForBuffer(frame.length);
    for (const [table, to] of newPositions) reader.position.set(table, to);
    const last = [...batch.ends].every(([table, end]) =>
      (reader.position.get(table) ?? 0) >= end || !this.sources.has(table)
    );
    return { frame, base: batch.base, last, changes, sent: batch.sent };
  }

  /** Removes a patch's large unchanged values. Keys and UNIQUE values stay, because they identify the row. */
  private omitLargeValues(change: Change, { shape }: LogSource["log"]): Change {
    const omitted = findLargeUnchanged(change, Math.min(LARGE_VALUE_BYTES, this.frameBytes))
      ?.filter((index) => shape.merge?.whole.includes(fold(shape.columns[index]!)) === false);
    if (omitted === undefined || omitted.length === 0) return change;
    return { ...change, omitted, values: change.values.map((value, index) => omitted.includes(index) ? null : value) };
  }

  private readShardChanges(
    shard: number,
    table: string,
    source: LogSource,
    after: number,
    to: number,
  ): Iterable<Change> {
    const read = () => this.readEntries(source, after, to);
    if (this.options.shards === 1) return read();
    const shardOfChange = (change: Change) => this.getChangeShard(source, change);
    return this.entryCache.getChanges(shard, table, after, to, read, shardOfChange) ??
      this.filterByShard(shard, read(), shardOfChange);
  }

  private *filterByShard(
    shard: number,
    changes: Iterable<Change>,
    getChangeShard: (change: Change) => number,
  ): Generator<Change> {
    for (const change of changes) if (getChangeShard(change) === shard) yield change;
  }

  private *readEntries(source: LogSource, after: number, to: number): Generator<Change> {
    let read = 0;
    const checkLarge = (seq: number, bytes: number) => this.options.checkLargeEntry?.(source.log, seq, bytes);
    for (const change of source.log.read(after, to, Number.MAX_SAFE_INTEGER, checkLarge)) {
      if (++read % ENTRIES_PER_CLOCK_CHECK === 0) this.scanIfDue();
      yield change;
    }
  }

  private getChangeShard({ name, log: { shape } }: LogSource, change: Change): number {
    return this.getRowShard(name, () => extractKey(change, shape.key), shape.collations);
  }

  /** Returns the shard of a row. With several shards, the table's placement must already be agreed. */
  getRowShard(table: string, key: () => readonly SqlValue[], collations: readonly string[]): number {
    if (this.options.shards === 1) return 0;
    const { placement, home } = this.placements.get(table)!;
    const hashed = placement === "whole" ? hashKey(home, [], []) : hashKey(home, key(), collations);
    return shardForHash(hashed, this.options.shards);
  }
}

/** Renames the keys of a map in one pass, because tables may have swapped names. */
function renameKeys(byTable: Map<string, unknown>, renames: ReadonlyMap<string, string>): void {
  const entries = [...byTable].map(([name, value]) => [renames.get(name) ?? name, value] as const);
  byTable.clear();
  for (const [name, value] of entries) byTable.set(name, value);
}

function extractKey(change: Change, key: readonly number[]): readonly SqlValue[] {
  return change.op === OP_DELETE ? change.values : key.map((index) => change.values[index]!);
}
