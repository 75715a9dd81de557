/** Compares a table with the one of the same definition in the attached database `source`, and makes it equal. */
import type { Database } from "../../core/database_interface.ts";
import { findRowidAlias } from "../ddl/migration_planner.ts";
import { id } from "../driver/quote.ts";
import { differsSql } from "./image_file.ts";

export class RowDifference {
  readonly deleted: number;
  readonly inserted: number;
  readonly updated: number;
  readonly unchanged: number;
  readonly updatedColumns: readonly string[];
  private readonly columns: readonly string[];
  private readonly target: string;
  private readonly source: string;
  private readonly isSameRow: string;

  /** @param keepsRowids whether hidden rowids count even in a table with a primary key */
  constructor(private readonly db: Database, readonly table: string, keepsRowids: boolean) {
    const [target, source] = [this.target, this.source] = [`main.${id(table)} AS t`, `source.${id(table)} AS s`];
    const stored = db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(table).map(String);
    const key = readKey(db, table);
    const rowid = keepsRowids || key.length === 0 ? findRowidAlias({ db }, table) : undefined;
    if (rowid !== undefined) key.push([rowid, "BINARY"]);
    this.columns = rowid === undefined ? stored : [rowid, ...stored];
    // A key with NULL matches nothing, so its row is deleted and inserted.
    this.isSameRow = key.map(([name, collation]) => `t.${id(name)} = s.${id(name)} COLLATE ${id(collation)}`)
      .join(" AND ");
    const tests = stored.map((column) => `max(${differs([column])})`);
    // In the order of a covering index, each lookup would read another page.
    const pairs = `${target} NOT INDEXED CROSS JOIN ${source} ON ${this.isSameRow}`;
    const [updated, ...flags] = db.prepare(`SELECT count(*), ${tests.join()} FROM ${pairs} WHERE ${differs(stored)}`)
      .get()!;
    const common = countRows(db, pairs);
    this.updated = Number(updated);
    this.updatedColumns = stored.filter((_, index) => flags[index]);
    this.unchanged = common - this.updated;
    this.deleted = countRows(db, target) - common;
    this.inserted = countRows(db, source) - common;
  }

  get changed(): number {
    return this.deleted + this.inserted + this.updated;
  }

  apply(): void {
    const { db, target, source, isSameRow, updatedColumns } = this;
    if (this.deleted > 0) {
      db.exec(`DELETE FROM ${target} WHERE NOT EXISTS (SELECT 1 FROM ${source} WHERE ${isSameRow})`);
    }
    if (this.updated > 0) {
      // A row that still has another's new UNIQUE value is displaced here, and inserted again below.
      const values = updatedColumns.map((column) => `${id(column)} = s.${id(column)}`).join();
      db.exec(
        `UPDATE OR REPLACE ${target} SET ${values} FROM ${source} WHERE ${isSameRow} AND ${differs(updatedColumns)}`,
      );
    }
    const present = countRows(db, target);
    if (present === countRows(db, source)) return;
    // SQLite buffers all rows of an insert that reads its own table.
    const isMissing = present === 0 ? "1" : `NOT EXISTS (SELECT 1 FROM ${target} WHERE ${isSameRow})`;
    const columns = this.columns.map(id).join();
    db.exec(
      `INSERT OR FAIL INTO main.${id(this.table)}(${columns}) SELECT ${columns} FROM ${source} WHERE ${isMissing}`,
    );
  }
}

export function countRows(db: Database, from: string): number {
  return Number(db.prepare(`SELECT count(*) FROM ${from}`).get()![0]);
}

function differs(columns: readonly string[]): string {
  return differsSql(columns.map((name) => `t.${id(name)}`), columns.map((name) => `s.${id(name)}`));
}

function readKey(db: Database, table: string): [column: string, collation: string][] {
  const collation = `SELECT x.coll FROM pragma_index_list(?, 'main') AS i, pragma_index_xinfo(i.name, 'main') AS x
    WHERE i.origin = 'pk' AND x.name = c.name`;
  return db.prepare(`SELECT name, ifnull((${collation}), 'BINARY') FROM pragma_table_info(?, 'main') AS c WHERE pk`)
    .all(table, table) as [string, string][];
}
