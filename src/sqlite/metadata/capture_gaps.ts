/**
 * Gaps: times in which a table was written to without triggers, because it was rebuilt, replaced by an import, or had lost
 * them. Each is settled by comparing the table with another node's; it is kept here until that is done.
 */
import type { Database } from "../../core/database_interface.ts";
import { GAPS, QUESTIONS, WORDS } from "../catalog/internal_tables.ts";
import { fold, id } from "../driver/quote.ts";

export interface Gap {
  /** folded */
  readonly table: string;
  readonly shard: number;
  /** begins with that of the gap that it goes on, and a dot */
  readonly id: string;
  /** entries of the table's log up to here were made before it ended */
  readonly logged: number;
  /** the table had no rows when it ended: more likely it was made anew than that all nodes should lose theirs */
  readonly isEmptied: boolean;
}

/** A gap of a table ended. One that was not settled yet goes on in it. */
export function rememberGap(db: Database, gap: Omit<Gap, "shard" | "isEmptied">, shards: number): void {
  const isEmptied = db.prepare(`SELECT 1 FROM main.${id(gap.table)} LIMIT 1`).get() === undefined;
  const find = db.prepare(`SELECT id FROM ${GAPS} WHERE table_name = ? AND shard = ?`);
  const insert = db.prepare(`INSERT OR REPLACE INTO ${GAPS} VALUES (?, ?, ?, ?, ?)`);
  for (let shard = 0; shard < shards; shard++) {
    const [before] = find.get(fold(gap.table), BigInt(shard)) ?? [];
    const whole = before === undefined ? gap.id : `${originOf(String(before))}.${gap.id}`;
    insert.run(fold(gap.table), BigInt(shard), whole, BigInt(gap.logged), BigInt(isEmptied));
  }
}

/** The same for a node and for a copy of its database that was made before the gap was settled. */
export function originOf(gap: string): string {
  return gap.split(".", 1)[0]!;
}

/** @returns whether it was still there: another one may have come since */
export function forgetGap(db: Database, shard: number, id: string): boolean {
  return db.prepare(`DELETE FROM ${GAPS} WHERE shard = ? AND id = ?`).run(BigInt(shard), id) > 0;
}

export function readGaps(db: Database): Gap[] {
  const rows = db.prepare(`SELECT table_name, shard, id, logged, emptied FROM ${GAPS} ORDER BY table_name, shard`)
    .all();
  return rows.map(([table, shard, id, logged, emptied]) => {
    return {
      table: String(table),
      shard: Number(shard),
      id: String(id),
      logged: Number(logged),
      isEmptied: Number(emptied) > 0,
    };
  });
}

/** A table is gone: there is nothing to compare, and another one that gets its name has no gap. */
export function forgetGapsOf(db: Database, table: string): void {
  db.prepare(`DELETE FROM ${GAPS} WHERE table_name = ?`).run(fold(table));
}

/** The gaps of a renamed table are those of its new name, and so are the questions about it. Tables may have taken each other's. */
export function renameCompared(db: Database, tables: readonly (readonly [then: string, now: string])[]): void {
  for (const compared of [GAPS, QUESTIONS, WORDS]) {
    // what is left of a table that had the name before goes
    const update = db.prepare(`UPDATE OR REPLACE ${compared} SET table_name = ? WHERE table_name = ?`);
    tables.forEach(([then], place) => update.run(`${place}`, fold(then)));
    tables.forEach(([, now], place) => update.run(fold(now), `${place}`));
  }
}
