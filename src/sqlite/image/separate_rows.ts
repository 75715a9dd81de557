/**
 * Decides which unpublished inserts need a new ID, because a message, an image or a snapshot has another record with
 * theirs. See docs/internals/ids.md#renumbering.
 */
import type { Database } from "../../core/database_interface.ts";
import type { LogFields } from "../../core/runtime_interface.ts";
import { readForeignKeys } from "../catalog/foreign_keys.ts";
import { MAX_ID_BLOCK } from "../../core/defaults.ts";
import { OP_DELETE, OP_INSERT, type SqlValue } from "../../wire/change.ts";
import { areSeparateInserts, type IdOrigin, isSameStamp, unmarkStamp } from "../../wire/id_origin.ts";
import { canonicalKey, serializeKey } from "../../wire/row_key.ts";
import type { Table } from "../catalog/introspect.ts";
import { RowFinder } from "../catalog/table_reader.ts";
import { UniqueProbe } from "../catalog/unique_probe.ts";
import { IS_ENTRY, logName, valueColumn } from "../changelog/triggers.ts";
import { unlessRejected } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";
import type { InstalledState } from "../install/installed_state.ts";
import { getRootGapId } from "../metadata/capture_gaps.ts";
import type { GapRows } from "../metadata/gap_rows.ts";
import type { IdBlocks } from "../metadata/id_blocks.ts";
import { IdOrigins } from "../metadata/id_origins.ts";
import { chooseLargerBlock } from "../metadata/id_overruns.ts";
import { IdSequences, isAutoincrement } from "../metadata/id_partitions.ts";
import type { IdMoves } from "./move_ids.ts";

/** A row that precedes this node's pending entries. Its values are in the order of the local columns. */
export interface Rival {
  readonly origin: IdOrigin;
  readonly values: readonly SqlValue[];
  /** Without the stamp of its entry, an equal row is taken for the same insert. */
  readonly stamp?: bigint | undefined;
  /** If either row may be a seed, each version of this one, serialized in the local `columns` that its insert had. */
  readonly versions?: { readonly columns: readonly number[]; readonly rows: Set<string> } | undefined;
  /** The last of those versions. */
  latest?: readonly SqlValue[];
}

export interface PendingInsert {
  readonly origin: IdOrigin;
  readonly stamp: bigint;
}

/** Returns the pending inserts whose IDs the application has not chosen, including those of deleted rows. */
export function readPendingInserts(db: Database, table: Table): Map<bigint, PendingInsert> {
  const inserts = new Map<bigint, PendingInsert>();
  const partition = isAutoincrement(table) ? new IdSequences(db).readPartition() : undefined;
  if (partition === undefined) return inserts;
  const origins = new IdOrigins(db, table, partition);
  const key = id(valueColumn(table.key[0]!));
  const select = `SELECT seq, stamp, ${key} FROM main.${id(logName(table.name))} WHERE op = ${OP_INSERT}`;
  for (const [seq, stamp, rowId] of db.prepare(select).all() as [bigint, bigint, bigint][]) {
    const origin = origins.find(Number(seq));
    if (origin !== "chosen" && !inserts.has(rowId)) inserts.set(rowId, { origin, stamp });
  }
  return inserts;
}

/** Returns the IDs of the rows that were inserted without triggers, and whose delete is pending. */
export function readDeletedInserts(db: Database, table: Table, rows: GapRows): Set<bigint> {
  const gap = rows.findGap();
  if (gap === undefined) return new Set();
  // A delete from before the first gap has removed a published row, even if no remaining row has a larger ID.
  const after = getRootGapId(gap.id) === gap.id ? gap.logged : 0;
  const logged = `SELECT ${id(valueColumn(table.key[0]!))} FROM main.${id(logName(table.name))} WHERE op =`;
  const keys = db.prepare(`${logged} ${OP_DELETE} AND seq > ${after} EXCEPT ${logged} ${OP_INSERT}`).all() as [
    bigint,
  ][];
  return new Set(keys.filter(rows.createInsertTest()).flat());
}

/** Returns the IDs in the pending entries. A row that REPLACE has displaced can have entries, but no delete. */
export function readPendingIds(db: Database, { name, key }: Table, conditionSql = IS_ENTRY): Set<bigint> {
  const select = `SELECT ${id(valueColumn(key[0]!))} FROM main.${id(logName(name))} WHERE ${conditionSql}`;
  return new Set(db.prepare(select).all().flat() as bigint[]);
}

/** Lists a snapshot's orphans that reference pending inserts. A restored file can reuse the ID of a deleted row. */
export function listAdoptedOrphans(db: Database, { captured }: InstalledState, snapshot: Database): LogFields[] {
  return readForeignKeys(snapshot).flatMap(({ from, to, columns: [column] }) => {
    const inserts = captured.has(to) ? [...readPendingInserts(db, captured.get(to)!).keys()] : [];
    if (inserts.length === 0) return [];
    const sql = `SELECT DISTINCT ${id(column!)} FROM ${id(from)} WHERE ${id(column!)} IN
      (SELECT value FROM json_each(?) WHERE value NOT IN (SELECT rowid FROM ${id(to)}))`;
    // The snapshot may lack the parent table.
    const ids = unlessRejected(() => snapshot.prepare(sql))?.all(`[${inserts.join()}]`) ?? [];
    return ids.length === 0 ? [] : { table: from, column, values: ids.join(", ") };
  });
}

/** A table in an image or a snapshot. */
export interface RivalSource {
  readonly db: Database;
  readonly encoding: TextEncoding;
  readonly tableSql: string;
  readonly columns: readonly string[];
  /** See `readChosenId`. */
  readonly chosenId: bigint;
}

/** Returns the source's rows with the given IDs, unless the application may have chosen those. */
export function readRivals(source: RivalSource, table: Table, ids: Iterable<bigint>): Map<bigint, Rival> {
  const present = new Set(source.columns.map(fold));
  const columns = table.columns.map((column) => present.has(fold(column)) ? id(column) : "NULL");
  const wanted = [...ids].filter((one) => one > source.chosenId);
  if (wanted.length === 0 || !present.has(fold(table.key[0]!))) return new Map();
  const rows = source.db.prepare(
    `SELECT ${exactColumns(columns)} FROM ${source.tableSql}
    WHERE ${id(table.key[0]!)} IN (SELECT value FROM json_each(?))`,
  ).all(`[${wanted.join()}]`).map((row) => readExact(row, 0, columns.length, source.encoding));
  return new Map(rows.map((values) => [values[table.keyIndexes[0]!] as bigint, { origin: "uncertain", values }]));
}

/**
 * Returns the IDs of the pending inserts that are other records than their rivals, and notes the block that they needed.
 * @param inFlight the unmarked stamps of the entries that the stream may still accept, which must not change
 */
export function listCollisions(
  { db, installed, moves }: { db: Database; installed: InstalledState; moves: IdMoves },
  table: Table,
  findRivals: (ids: readonly bigint[]) => ReadonlyMap<bigint, Rival>,
  inFlight: ReadonlySet<bigint> = new Set(),
): bigint[] {
  const inserts = readPendingInserts(db, table);
  const rivals = findRivals([...inserts.keys()]);
  const colliding = new Set(
    inserts.entries().filter(([rowId, { origin, stamp }]) => {
      const rival = rivals.get(rowId);
      if (rival === undefined || inFlight.has(unmarkStamp(stamp))) return false;
      return areSeparateInserts(origin, rival.origin) && !isSameStamp(stamp, rival.stamp ?? 0n);
    }).map(([rowId]) => rowId),
  );
  if (colliding.size === 0) return [];
  // Two nodes have the first ID only if one of them had no counter, or if the application has chosen it.
  const isNewTable = inserts.has(1n) && rivals.has(1n);
  const isSameRecord = createRecordTest(table, moves);
  const versions = db.prepare(
    `SELECT ${exactColumns(table.columns.map(valueColumn).map(id))} FROM main.${id(logName(table.name))}
    WHERE ${IS_ENTRY} AND op <> ${OP_DELETE} AND ${id(valueColumn(table.key[0]!))} IN (SELECT value FROM json_each(?))`,
  ).all(`[${[...colliding].join()}]`);
  for (const version of versions) {
    const values = readExact(version, 0, table.columns.length, installed.schema.encoding);
    const rowId = values[table.keyIndexes[0]!] as bigint;
    if (isSameRecord(values, rivals.get(rowId)!)) colliding.delete(rowId);
  }
  const seeds = [...colliding].filter((one) =>
    isNewTable || [inserts, rivals].some((rows) => rows.get(one)!.origin === "initial")
  );
  for (const rowId of listDisplacingSeeds(db, installed, table, seeds, rivals)) colliding.delete(rowId);
  const selectRow = db.prepare(`SELECT 1 FROM main.${id(table.name)} WHERE ${id(table.key[0]!)} = ?`);
  const isOwn = (one: bigint) => inserts.has(one);
  const isNewRival = (one: bigint) => (isOwn(one) || selectRow.get(one) === undefined) && findRivals([one]).has(one);
  for (const isInserted of isNewTable ? [] : [isOwn, isNewRival]) {
    const block = findNeededBlock(new IdSequences(db).readPartition()!, colliding, isInserted);
    if (block > (moves.neededBlocks.get(table) ?? 0)) moves.neededBlocks.set(table, block);
  }
  return [...colliding];
}

/** Returns the block size for the longest run of inserts that has crossed the end of a block and collided, or 0. */
function findNeededBlock(
  { block, consecutiveBelow = 0 }: IdBlocks,
  colliding: Iterable<bigint>,
  isInserted: (rowId: bigint) => boolean,
): number {
  let [first, last, longest] = [0n, 0n, 0];
  for (const rowId of colliding) {
    if (rowId < consecutiveBelow || (rowId >= first && rowId <= last) || longest >= MAX_ID_BLOCK) continue;
    first = last = rowId;
    while (last - first < MAX_ID_BLOCK && isInserted(first - 1n)) first--;
    while (last - first < MAX_ID_BLOCK && isInserted(last + 1n)) last++;
    if (first / BigInt(block) !== last / BigInt(block)) longest = Math.max(longest, Number(last - first) + 1);
  }
  return longest === 0 ? 0 : chooseLargerBlock(longest, block);
}

/**
 * Returns the rows of a new table that would displace their rivals if they moved, through any kind of UNIQUE index. Their
 * IDs would then vanish, and orphan the rivals' children. Call it again after the rows' parents have moved.
 */
export function listDisplacingSeeds(
  db: Database,
  { schema: { encoding } }: InstalledState,
  table: Table,
  ids: readonly bigint[],
  rivals: ReadonlyMap<bigint, Rival>,
): bigint[] {
  if (ids.length === 0 || table.uniques.length === 0) return [];
  // A definition that needs the application's functions cannot be evaluated here.
  const probe = unlessRejected(() => new UniqueProbe(db, table, { withStubs: (compile) => compile() }, encoding));
  if (probe === undefined) return [];
  const finder = new RowFinder(db, table, encoding);
  const listUniqueKeys = (row: readonly SqlValue[]) =>
    new Set(
      probe.uniqueValues(row).flatMap((values, index) => {
        const collations = table.uniques[index]!.terms.map(({ collation }) => collation);
        return values === undefined || values.includes(null) ? [] : `${index} ${canonicalKey(values, collations)}`;
      }),
    );
  return ids.filter((rowId) => {
    const { stamp, values, latest } = rivals.get(rowId)!;
    const rival = stamp === undefined ? values : latest;
    const moved = finder.read([rowId])?.with(table.keyIndexes[0]!, rowId + 1n);
    return rival !== undefined && moved !== undefined && !listUniqueKeys(moved).isDisjointFrom(listUniqueKeys(rival));
  });
}

/** Rows with a common UNIQUE value are one record, unless it includes a reference, which may be about to move. */
export function createRecordTest(table: Table, moves: IdMoves): (values: readonly SqlValue[], rival: Rival) => boolean {
  const findColumn = (sql: string) =>
    table.columns.findIndex((name) => id(name) === sql && name !== table.key[0] && !moves.isReference(table, name));
  const uniques = table.uniques.filter(({ where }) => where === null)
    .map(({ terms }) => terms.map(({ sql }) => findColumn(sql))).filter((columns) => !columns.includes(-1));
  return (values, rival) => {
    const isEqualIn = (column: number) =>
      serializeKey([values[column]!], []) === serializeKey([rival.values[column]!], []);
    if (rival.stamp === undefined && values.keys().every(isEqualIn)) return true;
    if (rival.versions?.rows.has(serializeKey(rival.versions.columns.map((column) => values[column]!), []))) {
      return true;
    }
    return uniques.some((columns) => columns.every((column) => values[column] !== null && isEqualIn(column)));
  };
}
