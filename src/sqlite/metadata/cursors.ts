/** What moves in the same transaction as the rows: cursors, accepted numbers, stored parts. */
import type { Seen } from "../../wire/acceptance.ts";
import { joined } from "../../wire/bytes.ts";
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Message } from "../../wire/change.ts";
import { CURSORS, NODE_TABLE, ORIGINS, PARTS, writeFact } from "../catalog/internal_tables.ts";

/** Where a shard stands, and the identity of the message there; no identity before the first message. */
export interface Cursor {
  readonly sequence: number;
  readonly digest: string | null;
  readonly time: number;
}

export interface StoredPart {
  readonly frame: Uint8Array;
  readonly continues: boolean;
}

/** A frame of a batch, and the last of the stored parts that it was made of: none for that of the last message. */
export interface BatchFrame {
  readonly payload: Uint8Array;
  readonly part: bigint | undefined;
}

const ALL = `SELECT shard, cursor, digest, time FROM ${CURSORS}`;
const MOST_PARTS = 2n ** 63n - 1n;
const AHEAD = "ahead ";
/** By shard, that a part of a batch is in the tables, and the rest still among the stored parts */
const HALF = "half ";

/** By shard, where a clone's source stood when it was handed out: it may have rows of up to there. */
export function readAhead(db: Database): Map<number, Cursor> {
  const facts = db.prepare(
    `SELECT substr(name, ${AHEAD.length + 1}), value FROM ${NODE_TABLE} WHERE name GLOB '${AHEAD}*'`,
  );
  return new Map(facts.all().map(([shard, cursor]) => [Number(shard), JSON.parse(String(cursor))]));
}

/** The clone must find the messages that its source stands at. What the source had to find itself came with the copy. */
export function writeAhead(clone: Database, source: ReadonlyMap<number, Cursor>): void {
  const ahead = readAhead(clone);
  for (const [shard, cursor] of source) {
    if ((ahead.get(shard)?.sequence ?? 0) >= cursor.sequence) continue;
    writeFact(clone, `${AHEAD}${shard}`, JSON.stringify(cursor));
  }
}

/** The shards of which a batch is in the tables by half. */
export function readHalfApplied(db: Database): number[] {
  const facts = db.prepare(`SELECT substr(name, ${HALF.length + 1}) FROM ${NODE_TABLE} WHERE name GLOB '${HALF}*'`);
  return facts.all().map(([shard]) => Number(shard));
}

/** By shard. */
export function readPositions(db: Database): Map<number, Cursor> {
  const rows = db.prepare(ALL).all();
  return new Map(rows.map(([shard, sequence, digest, time]) => {
    const identity = { digest: digest === null ? null : String(digest), time: Number(time ?? 0) };
    return [Number(shard), { sequence: Number(sequence), ...identity }];
  }));
}

export class Cursors {
  /** messages that the file may have rows of, by shard, passed or not */
  readonly ahead: ReadonlyMap<number, Cursor>;
  private readonly writeCursor: Statement;
  private readonly writeOrigin: Statement;
  private readonly writePart: Statement;
  private readonly readPart: Statement;
  private readonly deleteParts: Statement;
  private readonly deleteHalf: Statement;
  private readonly hasParts: Statement;
  private readonly all: Statement;
  /** may some be there? */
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

  /** Sequence 0 for a shard that has no cursor yet. */
  read(shard: number): Cursor {
    return readPositions(this.db).get(shard) ?? { sequence: 0, digest: null, time: 0 };
  }

  /** Does each shard stand where `cursors` says, in order? */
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

  /** Is no batch stored by halves, as far as this process knows? */
  get isBetweenBatches(): boolean {
    return !this.mayHaveParts;
  }

  storePart(shard: number, origin: string, part: StoredPart): void {
    this.mayHaveParts = true;
    this.writePart.run(BigInt(shard), origin, part.continues ? 1n : 0n, part.frame);
  }

  /** Nodes that have sent a part of a batch, and not all of it. */
  cutBatches(shard: number): string[] {
    const rows = this.db.prepare(`SELECT DISTINCT origin FROM ${PARTS} WHERE shard = ?`).all(BigInt(shard));
    return rows.map(([origin]) => String(origin));
  }

  /** The frames of a batch that its last message completes. One at a time: a batch of any size needs the memory of one. */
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
   * A batch is in the tables up to one of its parts, and the rest comes with the next transaction, perhaps of another process.
   * @param end its last message, which must still be there then
   */
  writeHalf(shard: number, origin: string, part: bigint, end: Cursor): void {
    this.deleteParts.run(part, BigInt(shard), origin);
    writeAhead(this.db, new Map([[shard, end]]));
    writeFact(this.db, `${HALF}${shard}`, String(end.sequence));
  }

  /** All of it is there now. */
  dropHalf(shard: number): void {
    this.deleteHalf.run(`${HALF}${shard}`);
  }
}

/** A shard whose stream begins anew: what is there of batches that were not whole never will be. */
export function moveCursor(db: Database, shard: number, cursor: Cursor): void {
  new Cursors(db).write(shard, cursor);
  db.prepare(`DELETE FROM ${PARTS} WHERE shard = ?`).run(BigInt(shard));
  db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name IN (?, ?)`).run(`${AHEAD}${shard}`, `${HALF}${shard}`);
}

/** Cursors of all shards, in order. */
export function readCursors(db: Database): number[] {
  return db.prepare(`SELECT cursor FROM ${CURSORS} ORDER BY shard`).all().map(([cursor]) => Number(cursor));
}

/** Ids of all nodes that have published anything that this one has applied. */
export function readOrigins(db: Database): string[] {
  return db.prepare(`SELECT DISTINCT origin FROM ${ORIGINS}`).all().map(([origin]) => String(origin));
}
