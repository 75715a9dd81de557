/**
 * Stores the replication progress that is committed in the same transaction as the applied rows: shard cursors, the
 * last accepted message of each origin, and the parts of incomplete batches.
 */
import type { Seen } from "../../wire/acceptance.ts";
import { joined } from "../../wire/bytes.ts";
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Message } from "../../wire/change.ts";
import { CURSORS, NODE_TABLE, ORIGINS, PARTS, writeFact } from "../catalog/internal_tables.ts";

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

const ALL = `SELECT shard, cursor, digest, time FROM ${CURSORS}`;
const MOST_PARTS = 2n ** 63n - 1n;
const AHEAD = "ahead ";
/** The metadata key prefix that marks a shard's batch as partially applied. The rest is still in the stored parts. */
const HALF = "half ";

/**
 * Returns, for each shard, the furthest position whose changes the tables may already contain. It can be ahead of the
 * cursor, for example at the position of a clone's source when the clone was made.
 */
export function readAhead(db: Database): Map<number, Cursor> {
  const facts = db.prepare(
    `SELECT substr(name, ${AHEAD.length + 1}), value FROM ${NODE_TABLE} WHERE name GLOB '${AHEAD}*'`,
  );
  return new Map(facts.all().map(([shard, cursor]) => [Number(shard), JSON.parse(String(cursor))]));
}

/**
 * Records positions that the database must later find in the streams, such as those of a clone's source. A higher
 * position that is already recorded, perhaps inherited from the source, is kept.
 */
export function writeAhead(clone: Database, source: ReadonlyMap<number, Cursor>): void {
  const ahead = readAhead(clone);
  for (const [shard, cursor] of source) {
    if ((ahead.get(shard)?.sequence ?? 0) >= cursor.sequence) continue;
    writeFact(clone, `${AHEAD}${shard}`, JSON.stringify(cursor));
  }
}

/** Returns the shards that have a partially applied batch. */
export function readHalfApplied(db: Database): number[] {
  const facts = db.prepare(`SELECT substr(name, ${HALF.length + 1}) FROM ${NODE_TABLE} WHERE name GLOB '${HALF}*'`);
  return facts.all().map(([shard]) => Number(shard));
}

/** Returns the cursor of each shard, keyed by shard. */
export function readPositions(db: Database): Map<number, Cursor> {
  const rows = db.prepare(ALL).all();
  return new Map(rows.map(([shard, sequence, digest, time]) => {
    const identity = { digest: digest === null ? null : String(digest), time: Number(time ?? 0) };
    return [Number(shard), { sequence: Number(sequence), ...identity }];
  }));
}

/** Reads and writes replication progress through prepared statements. */
export class Cursors {
  /** The result of `readAheadPositions` at construction. The cursors may already have passed these positions. */
  readonly ahead: ReadonlyMap<number, Cursor>;
  private readonly writeCursor: Statement;
  private readonly writeOrigin: Statement;
  private readonly writePart: Statement;
  private readonly readPart: Statement;
  private readonly deleteParts: Statement;
  private readonly deleteHalf: Statement;
  private readonly hasParts: Statement;
  private readonly all: Statement;
  /** False only if the parts table is known to be empty. */
  private mayHaveParts: boolean;

  constructor(private readonly db: Database) {
    this.ahead = readAhead(db);
    this.all = db.prepare(ALL);
    this.writeCursor = db.prepare(
      `INSERT INTO ${CURSORS} VALUES (?1, ?2, ?3, ?4) ON CONFLICT (shard) DO UPDATE SET cursor = ?2, digest = ?3, time = ?4`,
    );
    this.writeOrigin = db.prepare(
      `INSERT INTO ${ORIGINS} VALUES (?1, ?2, ?3, ?4, ?5) ON CONFLICT (shard, origin) DO UPDATE SET nonce = ?3, epoch = ?4, number = ?5`,
    );
    this.writePart = db.prepare(`INSERT INTO ${PARTS}(shard, origin, continues, frame) VALUES (?, ?, ?, ?)`);
    this.readPart = db.prepare(
      `SELECT id, continues, frame FROM ${PARTS} WHERE id > ? AND shard = ? AND origin = ? ORDER BY id LIMIT 1`,
    );
    this.deleteParts = db.prepare(`DELETE FROM ${PARTS} WHERE id <= ? AND shard = ? AND origin = ?`);
    this.deleteHalf = db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name = ?`);
    this.hasParts = db.prepare(`SELECT 1 FROM ${PARTS} LIMIT 1`);
    this.mayHaveParts = this.hasParts.get() !== undefined;
  }

  /** Returns a shard's cursor, with sequence 0 if it has none yet. */
  read(shard: number): Cursor {
    return readPositions(this.db).get(shard) ?? { sequence: 0, digest: null, time: 0 };
  }

  /** Returns true if the stored sequences equal those in `cursors`, which is indexed by shard. */
  standAt(cursors: readonly { readonly cursor: Cursor }[]): boolean {
    const rows = this.all.all();
    return cursors.every(({ cursor }, shard) => {
      const row = rows.find(([at]) => Number(at) === shard);
      return (row === undefined ? 0 : Number(row[1])) === cursor.sequence;
    });
  }

  write(shard: number, cursor: Cursor): void {
    this.writeCursor.run(BigInt(shard), BigInt(cursor.sequence), cursor.digest, BigInt(Math.trunc(cursor.time)));
  }

  readOrigins(shard: number): Map<string, Seen> {
    const rows = this.db.prepare(`SELECT origin, nonce, epoch, number FROM ${ORIGINS} WHERE shard = ?`).all(
      BigInt(shard),
    );
    return new Map(rows.map(([origin, nonce, epoch, number]) => {
      return [String(origin), { nonce: String(nonce), epoch: Number(epoch), number: Number(number) }];
    }));
  }

  writeSeen(shard: number, origin: string, seen: Seen): void {
    this.writeOrigin.run(BigInt(shard), origin, seen.nonce, BigInt(seen.epoch), BigInt(seen.number));
  }

  /** True if, as far as this process knows, no parts of an incomplete batch are stored. */
  get isBetweenBatches(): boolean {
    return !this.mayHaveParts;
  }

  storePart(shard: number, origin: string, part: StoredPart): void {
    this.mayHaveParts = true;
    this.writePart.run(BigInt(shard), origin, part.continues ? 1n : 0n, part.frame);
  }

  /** Returns the IDs of the nodes that have an incomplete batch on a shard. */
  cutBatches(shard: number): string[] {
    const rows = this.db.prepare(`SELECT DISTINCT origin FROM ${PARTS} WHERE shard = ?`).all(BigInt(shard));
    return rows.map(([origin]) => String(origin));
  }

  /**
   * Yields the frames of the batch that a final message completes. Frames are read one at a time, so a batch of any
   * size needs memory for only one.
   */
  *frames(shard: number, { origin, part, frame: last }: Message): Generator<BatchFrame> {
    let pieces: Uint8Array[] = [];
    for (let at = 0n; part > 1;) {
      const row = this.readPart.get(at, BigInt(shard), origin);
      if (row === undefined) break;
      at = row[0] as bigint;
      pieces.push(row[2] as Uint8Array);
      if (Number(row[1]) === 1) continue;
      yield { payload: joined(pieces), part: at };
      pieces = [];
    }
    pieces.push(last);
    yield { payload: joined(pieces), part: undefined };
  }

  dropParts(shard: number, origin: string): void {
    if (this.hasParts.get() !== undefined) this.deleteParts.run(MOST_PARTS, BigInt(shard), origin);
    this.mayHaveParts = this.hasParts.get() !== undefined;
  }

  /**
   * Records that a batch has been applied up to `part`. A later transaction, possibly in another process, applies the
   * rest.
   * @param end The position of the batch's final message, which must still be in the stream at that time.
   */
  writeHalf(shard: number, origin: string, part: bigint, end: Cursor): void {
    this.deleteParts.run(part, BigInt(shard), origin);
    writeAhead(this.db, new Map([[shard, end]]));
    writeFact(this.db, `${HALF}${shard}`, String(end.sequence));
  }

  /** Clears the mark of a partially applied batch after the rest has been applied. */
  dropHalf(shard: number): void {
    this.deleteHalf.run(`${HALF}${shard}`);
  }
}

/** Sets the cursor of a shard whose stream was recreated. Discards incomplete batches, which can no longer complete. */
export function moveCursor(db: Database, shard: number, cursor: Cursor): void {
  new Cursors(db).write(shard, cursor);
  db.prepare(`DELETE FROM ${PARTS} WHERE shard = ?`).run(BigInt(shard));
  db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name IN (?, ?)`).run(`${AHEAD}${shard}`, `${HALF}${shard}`);
}

/** Returns the cursor sequences of all shards, in shard order. */
export function readCursors(db: Database): number[] {
  return db.prepare(`SELECT cursor FROM ${CURSORS} ORDER BY shard`).all().map(([cursor]) => Number(cursor));
}

/** Returns the IDs of all nodes from which this node has applied a message. */
export function readOrigins(db: Database): string[] {
  return db.prepare(`SELECT DISTINCT origin FROM ${ORIGINS}`).all().map(([origin]) => String(origin));
}
