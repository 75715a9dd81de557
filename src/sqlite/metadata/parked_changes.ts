/** Changes that wait for this node's schema, in order. */
import type { TableChanges } from "../../wire/change.ts";
import { decodeFrame, encodeFrame } from "../../wire/message_codec.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { PARKED } from "../catalog/internal_tables.ts";
import { fold, LIMIT } from "../driver/quote.ts";
import { PREFIX } from "../catalog/introspect.ts";

export interface ParkedTable {
  readonly table: string;
  changes: number;
  reason: string;
}

/** Changes of one table in one batch. */
export interface ParkedPiece {
  readonly id: bigint;
  readonly origin: string;
  /** its origin has had a schema that is known here since */
  readonly outlived: boolean;
  /** of this node, whose application had written it without having seen what waited */
  readonly wasPending: boolean;
  readonly tables: readonly TableChanges[];
}

export class Parked {
  /** by folded name of the table they wait for */
  readonly tables = new Map<string, ParkedTable>();
  private readonly insert: Statement;
  private readonly first: Statement;
  private readonly behind: Statement;
  private readonly last: Statement;
  private readonly one: Statement;
  private readonly remove: Statement;
  /** table and origin → the last piece under a schema that is known here */
  private readonly fitting = new Map<string, bigint>();

  constructor(private readonly db: Database) {
    this.insert = db.prepare(
      `INSERT INTO ${PARKED}(table_name, origin, outlived, changes, reason, frame, pending) VALUES (?, ?, ?, ?, ?, ?, ?)`,
    );
    const select = `SELECT id, origin, outlived, frame, pending FROM ${PARKED}`;
    this.behind = db.prepare(`${select} WHERE table_name = ? AND id > ? AND origin = ifnull(?, origin) ORDER BY id`);
    this.last = db.prepare(`SELECT max(id) FROM ${PARKED} WHERE table_name = ?`);
    this.one = db.prepare(`${select} WHERE id = ?`);
    this.first = db.prepare(`${select} WHERE table_name = ? ORDER BY id ${LIMIT}`);
    this.remove = db.prepare(`DELETE FROM ${PARKED} WHERE table_name = ? AND id <= ?`);
    this.load();
  }

  /** Takes what the database says. */
  load(): void {
    // read first, since a lock may be in its way
    const found = readParked(this.db);
    const fitting = this.db.prepare(
      `SELECT table_name, origin, max(id) FROM ${PARKED} WHERE outlived GROUP BY table_name, origin`,
    ).all();
    this.tables.clear();
    for (const parked of found) this.tables.set(fold(parked.table), parked);
    this.fitting.clear();
    for (const [table, origin, id] of fitting) {
      this.fitting.set(fittingName(String(table), String(origin)), id as bigint);
    }
  }

  /** @returns what takes back all that is said here from now on, for a transaction that is undone: without the database */
  undo(): () => void {
    const before = [...this.tables].map(([name, parked]) => [name, { ...parked }] as const);
    const fitting = [...this.fitting];
    return () => {
      this.tables.clear();
      for (const [name, parked] of before) this.tables.set(name, parked);
      this.fitting.clear();
      for (const [name, id] of fitting) this.fitting.set(name, id);
    };
  }

  add(
    table: string,
    reason: string,
    changes: TableChanges,
    origin: string,
    { fits, wasPending }: { readonly fits: boolean; readonly wasPending: boolean },
  ): void {
    const count = BigInt(changes.changes.length);
    const frame = encodeFrame([changes]);
    this.insert.run(fold(table), origin, fits ? 1n : 0n, count, reason, frame, wasPending ? 1n : 0n);
    if (fits) this.fitting.set(fittingName(table, origin), this.newest(table));
    const parked = this.tables.get(fold(table));
    if (parked === undefined) this.tables.set(fold(table), { table, changes: changes.changes.length, reason });
    else parked.changes += changes.changes.length;
  }

  /** The oldest of a table, at most `limit` pieces. */
  oldest(table: string, limit: number): ParkedPiece[] {
    return this.first.all(fold(table), BigInt(limit)).map((row) => this.pieceOf(table, row));
  }

  /** What came to a table behind a piece, one at a time. @param origin of one node only */
  *after(id: bigint, table: string, origin?: string): Iterable<ParkedPiece> {
    for (const row of this.behind.iterate(fold(table), id, origin ?? null)) yield this.pieceOf(table, row);
  }

  /** The number of a table's newest piece; 0 when none is left. */
  newest(table: string): bigint {
    return (this.last.get(fold(table))![0] ?? 0n) as bigint;
  }

  /** undefined when it was laid */
  read(id: bigint, table: string): ParkedPiece | undefined {
    const row = this.one.get(id);
    return row && this.pieceOf(table, row);
  }

  /** The number of the last piece that the origin sent under a schema of this table that is known here; 0 when none waits. */
  lastFitting(table: string, origin: string): bigint {
    return this.fitting.get(fittingName(table, origin)) ?? 0n;
  }

  /**
   * Once an origin has a schema that is known here, what it sent before, under one that this node never had, is not waited for
   * any more.
   */
  private pieceOf(table: string, [id, origin, outlived, frame, pending]: Row): ParkedPiece {
    const fitting = this.fitting.get(fittingName(table, String(origin)));
    return {
      id: id as bigint,
      origin: String(origin),
      outlived: outlived === 1n || fitting !== undefined && fitting >= (id as bigint),
      wasPending: pending === 1n,
      tables: decodeFrame(frame as Uint8Array),
    };
  }

  /** Takes the first pieces away, which `oldest` gave. */
  removeFirst(table: string, pieces: readonly ParkedPiece[]): void {
    const last = pieces.at(-1)!.id;
    this.remove.run(fold(table), last);
    for (const { origin } of pieces) {
      const name = fittingName(table, origin);
      // numbers begin anew when none is left
      if ((this.fitting.get(name) ?? Infinity) <= last) this.fitting.delete(name);
    }
    const parked = this.tables.get(fold(table));
    const changes = pieces.flatMap(({ tables }) => tables.map((of) => of.changes.length));
    if (parked !== undefined) parked.changes -= changes.reduce((sum, count) => sum + count, 0);
  }
}

const fittingName = (table: string, origin: string) => `${fold(table)}\n${origin}`;

export function readParked(db: Database): ParkedTable[] {
  const sql =
    `SELECT table_name, sum(changes), (SELECT reason FROM ${PARKED} AS f WHERE f.table_name = p.table_name ORDER BY id LIMIT 1) FROM ${PARKED} AS p GROUP BY table_name`;
  return db.prepare(sql).all().map(([table, changes, reason]) => ({
    table: String(table),
    changes: Number(changes),
    reason: String(reason),
  }));
}

/** What waits for a table waits for it under its new name. Tables may have taken each other's. */
export function renameParked(db: Database, tables: readonly (readonly [then: string, now: string])[]): void {
  const update = db.prepare(`UPDATE ${PARKED} SET table_name = ? WHERE table_name = ?`);
  tables.forEach(([then], place) => update.run(`${PREFIX}${place}`, fold(then)));
  tables.forEach(([, now], place) => update.run(fold(now), `${PREFIX}${place}`));
}
