/**
 * Tells from a virtual table's index which rows may have changed, so that the others need not be compared. A full-text
 * index records each transaction in a new segment. Whenever the index leaves doubt, the answer is "all".
 */
import { Buffer } from "node:buffer";
import type { Database, DriverValue, Row } from "../../core/database_interface.ts";
import { id } from "../driver/quote.ts";
import { listFts3Rowids, listFts5Rowids, listRtreeIds, PageReader, parseFts5Structure } from "./index_pages.ts";
import type { VirtualTable } from "./virtual_tables.ts";

/** Reading more leaves would take about as long as comparing a large table. */
const MAX_LEAVES = 64n;
/** Each prefix index and language of an FTS4 table has its own range of levels. */
const FTS3_LEVELS = 1024n;

/** The records that describe an index in one snapshot. */
export type IndexState = readonly Row[];

export interface IndexReader {
  read(): IndexState;
  /** Lists the rows that were written between two states. Call it in the snapshot of `now`. */
  listWritten(before: IndexState, now: IndexState): bigint[] | "all";
  /** Returns the table's row count, if the index stores it. */
  countRows?(state: IndexState): bigint;
}

export function createIndexReader(db: Database, table: VirtualTable): IndexReader {
  return { fts3: createFts3Reader, fts5: createFts5Reader, rtree: createRtreeReader }[table.family](db, table);
}

export function isSameState(one: IndexState, other: IndexState): boolean {
  return one.length === other.length && one.every((row, i) => isSameRow(row, other[i]));
}

function isSameRow(one: Row, other: Row | undefined): boolean {
  const isSame = (a: DriverValue, b: DriverValue | undefined) =>
    a instanceof Uint8Array && b instanceof Uint8Array ? Buffer.compare(a, b) === 0 : a === b;
  return one.every((value, i) => isSame(value, other?.[i]));
}

/** Returns the rows that `other` lacks. The first column is the key. */
function subtract(rows: IndexState, other: IndexState): Row[] {
  const byKey = new Map(other.map((row) => [row[0], row]));
  return rows.filter((row) => !isSameRow(row, byKey.get(row[0])));
}

function shadow({ name }: VirtualTable, suffix: string): string {
  return `main.${id(`${name}_${suffix}`)}`;
}

function toBytes(value: DriverValue | undefined): Uint8Array {
  return value instanceof Uint8Array ? value : new Uint8Array();
}

function createFts5Reader(db: Database, table: VirtualTable): IndexReader {
  const data = shadow(table, "data");
  const records = db.prepare(
    `SELECT (SELECT block FROM ${data} WHERE id = 10), (SELECT block FROM ${data} WHERE id = 1),
      (SELECT v FROM ${shadow(table, "config")} WHERE k = 'secure-delete')`,
  );
  const leaves = db.prepare(`SELECT block FROM ${data} WHERE id BETWEEN ? AND ?`);
  // SQLite accepts any prefix of an option's name and value.
  const hasPositions = ![...table.options].some(([name, value]) => "detail".startsWith(name) && value.startsWith("n"));
  return {
    read: () => records.all(),
    countRows: ([row]) => toBytes(row![1]).length === 0 ? 0n : new PageReader(toBytes(row![1])).readFts5(),
    listWritten([before], [now]) {
      // A secure delete edits the old segments instead of writing a marker.
      if (before![2] || now![2]) return "all";
      const [old, current] = [parseFts5Structure(toBytes(before![0])), parseFts5Structure(toBytes(now![0]))];
      const kept = current.segments.findIndex(({ first, last }, i) =>
        first !== old.segments[i]?.first || last !== old.segments[i].last
      );
      // A merge into the oldest segment drops the deletion markers.
      if (kept <= 0) return "all";
      const added = current.segments.slice(kept);
      const count = added.reduce((sum, { first, last }) => sum + last - first + 1n, 0n);
      const written = current.writtenLeaves - old.writtenLeaves;
      // With fewer leaves than were written, a new segment may have taken the ID and size of an old one.
      if (written <= 0n || count < written || count > MAX_LEAVES) return "all";
      return added.flatMap(({ first, last }) => leaves.all(first, last))
        .flatMap(([leaf]) => [...listFts5Rowids(toBytes(leaf), hasPositions)]);
    },
  };
}

function createFts3Reader(db: Database, table: VirtualTable): IndexReader {
  type Segment = [key: string, level: bigint, first: bigint, last: bigint, root: Uint8Array];
  const segments = db.prepare(
    `SELECT level || ' ' || idx, level, start_block, leaves_end_block, root, end_block
      FROM ${shadow(table, "segdir")} ORDER BY level DESC, idx`,
  );
  const highest = db.prepare(`SELECT max(rowid) FROM ${shadow(table, "content")}`);
  const leaves = db.prepare(`SELECT block FROM ${shadow(table, "segments")} WHERE blockid BETWEEN ? AND ?`);
  return {
    read: () => [highest.get()!, ...segments.all()],
    listWritten([, ...before], [, ...now]) {
      const indexes = Map.groupBy(before as Segment[], ([, level]) => level / FTS3_LEVELS);
      // A merge into the oldest segment drops the deletion markers.
      if (subtract([...indexes.values()].map(([oldest]) => oldest!), now).length > 0) return "all";
      const added = subtract(now, before) as Segment[];
      const count = added.reduce((sum, [, , first, last]) => sum + last - first + 1n, 0n);
      if (count === 0n || count > MAX_LEAVES) return "all";
      return added.flatMap(([, , first, last, root]): Row[] => first === 0n ? [[root]] : leaves.all(first, last))
        .flatMap(([leaf]) => [...listFts3Rowids(toBytes(leaf), table.options.get("order") === "desc")]);
    },
  };
}

/** An R-tree is updated in place, so its state is a copy of its nodes. Auxiliary columns are stored elsewhere. */
function createRtreeReader(db: Database, table: VirtualTable): IndexReader {
  const columns = db.prepare("SELECT name FROM pragma_table_info(?, 'main')").all(`${table.name}_rowid`);
  if (columns.length > 2) {
    const version = db.prepare("PRAGMA main.data_version");
    return { read: () => version.all(), listWritten: () => "all" };
  }
  const nodes = db.prepare(`SELECT nodeno, data FROM ${shadow(table, "node")} ORDER BY nodeno`);
  return {
    read: () => nodes.all(),
    listWritten(before, now) {
      const changed = [...subtract(before, now), ...subtract(now, before)];
      if (changed.length > MAX_LEAVES) return "all";
      return changed.flatMap(([, node]) => [...listRtreeIds(toBytes(node), table.columns.length)]);
    },
  };
}
