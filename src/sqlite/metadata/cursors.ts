/**
 * Stores the replication progress that is committed in the same transaction as the applied rows: shard cursors, the
 * last accepted message and write lease state of each origin, and the parts of incomplete batches.
 */
import type { LastAccepted } from "../../wire/acceptance.ts";
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Message } from "../../wire/change.ts";
import {
  CURSORS_TABLE,
  LEASE_KEY_PREFIX,
  NODE_TABLE,
  ORIGINS_TABLE,
  PARTS_TABLE,
  writeMetadata,
} from "../catalog/internal_tables.ts";
import { ADVANCE_WATCHES_SQL } from "../changelog/blob_watches.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { FrameAssembler } from "./frame_assembler.ts";

/**
 * A shard's stream position. `digest` and `time` identify the message at that position; `digest` is null before the
 * first message. Also stored as JSON.
 */
export interface Cursor {
  readonly sequence: number;
  readonly digest: string | null;
  readonly time: number;
}

export interface StoredPart {
  readonly frame: Uint8Array;
  readonly continues: boolean;
}

/**
 * A reassembled frame of a batch. `part` is the ID of its last stored part, or undefined for the frame that ends with
 * the batch's final message.
 */
export interface BatchFrame {
  readonly payload: Uint8Array;
  readonly part: bigint | undefined;
}

const SELECT_CURSORS_SQL = `SELECT shard, cursor, digest, time FROM ${CURSORS_TABLE}`;
const MAX_PART_ID = 2n ** 63n - 1n;
const AHEAD_KEY_PREFIX = "ahead ";
/** The metadata key prefix that marks a shard's batch as partially applied. The rest is still in the stored parts. */
const PARTIAL_KEY_PREFIX = "half ";

/**
 * Returns, for each shard, the furthest position whose changes the tables may already contain. It can be ahead of the
 * cursor, for example at the position of a clone's source when the clone was made.
 */
export function readAheadPositions(db: Database): Map<number, Cursor> {
  const statement = db.prepare(
    `SELECT substr(name, ${
      AHEAD_KEY_PREFIX.length + 1
    }), value FROM ${NODE_TABLE} WHERE name GLOB '${AHEAD_KEY_PREFIX}*'`,
  );
  return new Map(statement.all().map(([shard, cursor]) => [Number(shard), JSON.parse(String(cursor))]));
}

/**
 * Records positions that the database must later find in the streams, such as those of a clone's source. A higher
 * position that is already recorded, perhaps inherited from the source, is kept.
 */
export function writeAheadPositions(clone: Database, source: ReadonlyMap<number, Cursor>): void {
  const ahead = readAheadPositions(clone);
  for (const [shard, cursor] of source) {
    if ((ahead.get(shard)?.sequence ?? 0) >= cursor.sequence) continue;
    writeMetadata(clone, `${AHEAD_KEY_PREFIX}${shard}`, JSON.stringify(cursor));
  }
}

/** Returns the shards that have a partially applied batch. */
export function readPartiallyAppliedShards(db: Database): number[] {
  const statement = db.prepare(
    `SELECT substr(name, ${PARTIAL_KEY_PREFIX.length + 1}) FROM ${NODE_TABLE} WHERE name GLOB '${PARTIAL_KEY_PREFIX}*'`,
  );
  return statement.all().map(([shard]) => Number(shard));
}

/** Returns the cursor of each shard, keyed by shard. */
export function readPositions(db: Database): Map<number, Cursor> {
  const rows = db.prepare(SELECT_CURSORS_SQL).all();
  return new Map(rows.map(([shard, sequence, digest, time]) => {
    const identity = { digest: digest === null ? null : String(digest), time: Number(time ?? 0) };
    return [Number(shard), { sequence: Number(sequence), ...identity }];
  }));
}

/** Reads and writes replication progress through prepared statements. */
export class CursorStore {
  /** The result of `readAheadPositions` at construction. The cursors may already have passed these positions. */
  readonly ahead: ReadonlyMap<number, Cursor>;
  private readonly writeCursor: Statement;
  private readonly advanceWatches: Statement;
  private readonly writeOrigin: Statement;
  private readonly writeLease: Statement;
  private readonly writePart: Statement;
  private readonly readPart: Statement;
  private readonly selectPartCount: Statement;
  private readonly deleteParts: Statement;
  private readonly deletePartialMark: Statement;
  private readonly hasParts: Statement;
  private readonly selectCursors: Statement;
  /** False only if the parts table is known to be empty. */
  private mayHaveParts: boolean;

  constructor(private readonly db: Database) {
    this.ahead = readAheadPositions(db);
    this.selectCursors = db.prepare(SELECT_CURSORS_SQL);
    this.writeCursor = db.prepare(
      `INSERT INTO ${CURSORS_TABLE} VALUES (?1, ?2, ?3, ?4) ON CONFLICT (shard) DO UPDATE SET cursor = ?2, digest = ?3, time = ?4`,
    );
    this.advanceWatches = new LazyStatement(db, () => ADVANCE_WATCHES_SQL);
    this.writeOrigin = db.prepare(
      `INSERT INTO ${ORIGINS_TABLE} VALUES (?1, ?2, ?3, ?4, ?5) ON CONFLICT (shard, origin) DO UPDATE SET nonce = ?3, epoch = ?4, number = ?5`,
    );
    this.writeLease = new LazyStatement(
      db,
      () =>
        `INSERT INTO ${NODE_TABLE} VALUES (?, ?)
      ON CONFLICT (name) DO UPDATE SET value = excluded.value WHERE value IS NOT excluded.value`,
    );
    this.writePart = db.prepare(`INSERT INTO ${PARTS_TABLE}(shard, origin, continues, frame) VALUES (?, ?, ?, ?)`);
    this.readPart = db.prepare(
      `SELECT id, continues, frame FROM ${PARTS_TABLE} WHERE id > ? AND shard = ? AND origin = ? ORDER BY id LIMIT 1`,
    );
    this.selectPartCount = db.prepare(`SELECT count(*) FROM ${PARTS_TABLE} WHERE shard = ? AND origin = ?`);
    this.deleteParts = db.prepare(`DELETE FROM ${PARTS_TABLE} WHERE id <= ? AND shard = ? AND origin = ?`);
    this.deletePartialMark = db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name = ?`);
    this.hasParts = db.prepare(`SELECT 1 FROM ${PARTS_TABLE} LIMIT 1`);
    this.mayHaveParts = this.hasParts.get() !== undefined;
  }

  /** Returns a shard's cursor, with sequence 0 if it has none yet. */
  read(shard: number): Cursor {
    return readPositions(this.db).get(shard) ?? { sequence: 0, digest: null, time: 0 };
  }

  /** Returns true if the stored sequences equal those in `cursors`, which is indexed by shard. */
  matchesStored(cursors: readonly { readonly cursor: Cursor }[]): boolean {
    const rows = this.selectCursors.all();
    return cursors.every(({ cursor }, shard) => {
      const row = rows.find(([rowShard]) => Number(rowShard) === shard);
      return (row === undefined ? 0 : Number(row[1])) === cursor.sequence;
    });
  }

  write(shard: number, cursor: Cursor): void {
    this.advanceWatches.run(BigInt(shard), BigInt(cursor.sequence));
    this.writeCursor.run(BigInt(shard), BigInt(cursor.sequence), cursor.digest, BigInt(Math.trunc(cursor.time)));
  }

  readOrigins(shard: number): Map<string, LastAccepted> {
    const rows = this.db.prepare(
      `SELECT origin, nonce, epoch, number, value FROM ${ORIGINS_TABLE}
      LEFT JOIN ${NODE_TABLE} ON name = '${LEASE_KEY_PREFIX}' || origin WHERE shard = ?`,
    ).all(BigInt(shard));
    return new Map(rows.map(([origin, nonce, epoch, number, lease]) => {
      const seen = { nonce: String(nonce), epoch: Number(epoch), number: Number(number) };
      return [String(origin), lease === null ? seen : { ...seen, lease: JSON.parse(String(lease)) }];
    }));
  }

  writeLastAccepted(shard: number, origin: string, seen: LastAccepted): void {
    this.writeOrigin.run(BigInt(shard), origin, seen.nonce, BigInt(seen.epoch), BigInt(seen.number));
    if (seen.lease !== undefined) this.writeLease.run(LEASE_KEY_PREFIX + origin, JSON.stringify(seen.lease));
  }

  /** True if, as far as this process knows, no parts of an incomplete batch are stored. */
  get isBetweenBatches(): boolean {
    return !this.mayHaveParts;
  }

  storePart(shard: number, origin: string, part: StoredPart): void {
    this.mayHaveParts = true;
    this.writePart.run(BigInt(shard), origin, part.continues ? 1n : 0n, part.frame);
  }

  countParts(shard: number, origin: string): number {
    return Number(this.selectPartCount.get(BigInt(shard), origin)![0]);
  }

  /** Returns the IDs of the nodes that have an incomplete batch on a shard. */
  listIncompleteOrigins(shard: number): string[] {
    const rows = this.db.prepare(`SELECT DISTINCT origin FROM ${PARTS_TABLE} WHERE shard = ?`).all(BigInt(shard));
    return rows.map(([origin]) => String(origin));
  }

  /** Like `listIncompleteOrigins`, but only those whose batch began before the incomplete batch of `origin`. */
  listOriginsBefore(shard: number, origin: string): string[] {
    const parts = `FROM ${PARTS_TABLE} WHERE shard = ?1`;
    const select = `SELECT DISTINCT origin ${parts} AND id < (SELECT min(id) ${parts} AND origin = ?2)`;
    return this.db.prepare(select).all(BigInt(shard), origin).map(([other]) => String(other));
  }

  /**
   * Yields the frames of the batch that a final message completes. Frames are read one at a time, so a batch of any
   * size needs memory for only one.
   * @param afterPart skips the frames up to the one with this `part`
   */
  *readBatchFrames(shard: number, { origin, part, frame: last }: Message, afterPart = 0n): Generator<BatchFrame> {
    const frame = new FrameAssembler();
    for (let partId = afterPart; part > 1;) {
      const row = this.readPart.get(partId, BigInt(shard), origin);
      if (row === undefined) break;
      partId = row[0] as bigint;
      frame.add(row[2] as Uint8Array, () => this.measureRest(shard, origin, partId, last));
      if (Number(row[1]) !== 1) yield { payload: frame.take(), part: partId };
    }
    frame.add(last, () => last.length);
    yield { payload: frame.take(), part: undefined };
  }

  /** Returns the size of a frame's fragments from a stored part to the frame's end, which may be in the final message. */
  private measureRest(shard: number, origin: string, partId: bigint, last: Uint8Array): number {
    const parts = `FROM ${PARTS_TABLE} WHERE id >= ?1 AND shard = ?2 AND origin = ?3`;
    const [bytes, continues] = this.db.prepare(
      `SELECT sum(length(frame)), min(continues) ${parts} AND id <= ifnull((SELECT min(id) ${parts} AND NOT continues), ?4)`,
    ).get(partId, BigInt(shard), origin, MAX_PART_ID)!;
    return Number(bytes) + (Number(continues) === 1 ? last.length : 0);
  }

  dropParts(shard: number, origin: string): void {
    if (this.hasParts.get() !== undefined) this.deleteParts.run(MAX_PART_ID, BigInt(shard), origin);
    this.mayHaveParts = this.hasParts.get() !== undefined;
  }

  /**
   * Records that a batch has been applied up to `part`. A later transaction, possibly in another process, applies the
   * rest.
   * @param end The position of the batch's final message, which must still be in the stream at that time.
   */
  markPartiallyApplied(shard: number, origin: string, part: bigint, end: Cursor): void {
    this.deleteParts.run(part, BigInt(shard), origin);
    writeAheadPositions(this.db, new Map([[shard, end]]));
    writeMetadata(this.db, `${PARTIAL_KEY_PREFIX}${shard}`, String(end.sequence));
  }

  /** Clears the mark of a partially applied batch after the rest has been applied. */
  clearPartiallyApplied(shard: number): void {
    this.deletePartialMark.run(`${PARTIAL_KEY_PREFIX}${shard}`);
  }
}

/**
 * Sets the cursor of a shard whose stream was recreated. Stored parts stay until their origin's next epoch, because the
 * rest of their batch may still arrive.
 */
export function resetCursor(db: Database, shard: number, cursor: Cursor): void {
  new CursorStore(db).write(shard, cursor);
  db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name IN (?, ?)`).run(
    `${AHEAD_KEY_PREFIX}${shard}`,
    `${PARTIAL_KEY_PREFIX}${shard}`,
  );
}

/** Returns the cursor sequences of all shards, in shard order. */
export function readCursors(db: Database): number[] {
  return db.prepare(`SELECT cursor FROM ${CURSORS_TABLE} ORDER BY shard`).all().map(([cursor]) => Number(cursor));
}

/** Returns the IDs of all nodes from which this node has applied a message. */
export function readOrigins(db: Database): string[] {
  return db.prepare(`SELECT DISTINCT origin FROM ${ORIGINS_TABLE}`).all().map(([origin]) => String(origin));
}
