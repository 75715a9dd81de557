/**
 * Gives unpublished rows other IDs. Their pending entries and declared foreign keys follow, and the old and new IDs are
 * recorded, also as a conflict. It needs a job's connection, because it suspends triggers.
 */
import type { Database } from "../../core/database_interface.ts";
import { isMirror, toApplicationName } from "../../core/table_filter.ts";
import { SqlText, type SqlValue, toDisplayValue } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { type ForeignKey, readForeignKeys } from "../catalog/foreign_keys.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { failCheck, RecoveryCheck, stayInPlace } from "./recovery_check.ts";
import { logName, valueColumn } from "../changelog/triggers.ts";
import { fold, id } from "../driver/quote.ts";
import type { InstalledState } from "../install/installed_state.ts";
import { invalidateUndo } from "../install/undo_install.ts";
import { buildExpiredSql, ConflictStore } from "../metadata/conflicts.ts";
import { readPositions } from "../metadata/cursors.ts";
import { DeletedParents } from "../metadata/deleted_parents.ts";
import { GapRows } from "../metadata/gap_rows.ts";
import { chooseBlocks, chooseCounter } from "../metadata/id_blocks.ts";
import { larger } from "../metadata/id_origins.ts";
import { IdSequences, isAutoincrement, raiseHighestId, readNextIds } from "../metadata/id_partitions.ts";
import { MANAGED_ID_LIMIT } from "../metadata/id_triggers.ts";
import { readPendingMigration } from "../metadata/pending_migration.ts";
import { readMirroredTables } from "../mirror/virtual_tables.ts";
import { hasKeyInSql } from "./image_file.ts";
import { LocalEffects, rebuildIndexes } from "./local_effects.ts";

const MOVES = "temp.marmot_moves";
const MOVED_ROWS = "temp.marmot_moved_rows";
const DECIMAL = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i;
const RECORD_TABLE = `${PREFIX}renumbered`;

export type Move = readonly [from: bigint, to: bigint];

/** A `Move` as JSON, with the folded table name. */
export type MovedRow = readonly [table: string, from: string, to: string];

/** An ID as JSON, with the folded table name. */
export type ReusedId = readonly [table: string, id: string];

type IdColumn = readonly [table: string, column: string];

export class IdMoves {
  readonly effects: LocalEffects;
  /** For each table, the first ID of each moved row by its present one. */
  readonly formerIds = new Map<Table, Map<bigint, bigint>>();
  /** For each table, the size of the ID blocks that would have prevented its collisions. */
  readonly neededBlocks = new Map<Table, number>();
  private readonly foreignKeys: readonly ForeignKey[];
  /** The captured tables whose rows or entries have changed. */
  readonly written = new Set<Table>();

  /** @param movesAllChildren true if children without pending entries must follow too */
  constructor(
    private readonly db: Database,
    private readonly installed: InstalledState,
    private readonly movesAllChildren = false,
  ) {
    this.foreignKeys = readForeignKeys(db);
    const replicated = new Set(installed.captured.keys().map(toApplicationName));
    const names = db.prepare("SELECT name FROM main.sqlite_schema WHERE type = 'table'").all().map(String);
    const local = names.filter((name) => !replicated.has(fold(name)) && !name.startsWith(PREFIX));
    this.effects = new LocalEffects(db, { excluded: local.map((name) => ({ name, reason: "" })) });
  }

  /** Returns true if SQLite assigns the table's IDs. An ID that refers to another row is the application's. */
  canMove(table: Table): boolean {
    return table.assignedKey && !isMirror(table.name) && !this.isReference(table, table.key[0]!);
  }

  isReference({ name }: Table, column: string): boolean {
    return this.foreignKeys.some(({ from, columns }) => from === fold(name) && columns.includes(fold(column)));
  }

  /**
   * Moves rows into this node's partition, in their order, above its own IDs and `highestTaken`.
   * @returns true if it has moved a row
   */
  moveToUnusedIds(table: Table, ids: readonly bigint[], highestTaken: bigint): boolean {
    if (ids.length === 0) return false;
    const { db } = this;
    const key = table.key[0]!;
    const [inRows, inEntries] = db.prepare(
      `SELECT (SELECT ifnull(max(${id(key)}), 0) FROM main.${id(table.name)}), ifnull(max(${id(valueColumn(key))}), 0)
      FROM main.${id(logName(table.name))} WHERE typeof(${id(valueColumn(key))}) = 'integer'`,
    ).get() as [bigint, bigint];
    let highest = [inRows, inEntries, readNextIds(db).get(table.name) ?? 0n, highestTaken].reduce(larger);
    if (highest >= MANAGED_ID_LIMIT) return false;
    const own = isAutoincrement(table) || isMirror(table.name) ? new IdSequences(db).readPartition() : undefined;
    const partition = own && chooseBlocks(table.name, own);
    const takeId = () => highest = (partition === undefined ? highest : chooseCounter(highest, partition, false)) + 1n;
    this.move(table, ids.toSorted((a, b) => a < b ? -1 : 1).map((one): Move => [one, takeId()]));
    if (partition !== undefined) raiseHighestId(db, fold(table.name), highest);
    return true;
  }

  /** The new IDs must be free. */
  move(table: Table, moves: readonly Move[]): void {
    if (moves.length === 0) return;
    const { db } = this;
    db.exec(`CREATE TABLE ${MOVES}(marmot_from INTEGER PRIMARY KEY, marmot_to)`);
    const insert = db.prepare(`INSERT INTO ${MOVES} VALUES (?, ?)`);
    const formerIds = this.formerIds.get(table) ?? new Map<bigint, bigint>();
    for (const [from, to] of moves) {
      insert.run(from, to);
      formerIds.set(to, formerIds.get(from) ?? from).delete(from);
    }
    this.formerIds.set(table, formerIds);
    const idColumns = this.listIdColumns(table);
    const verify = this.beginCheck(table, moves, idColumns);
    for (const [target, column] of idColumns) {
      const captured = this.installed.captured.get(target);
      this.updateRows(target, column, captured === table && column === fold(table.key[0]!));
      if (captured === undefined || !captured.columns.map(fold).includes(column)) continue;
      // If the file is rolled back, a message with the new ID must not acknowledge an entry with the old one.
      const updated = db.prepare(
        `UPDATE main.${id(logName(target))} AS t SET ${id(valueColumn(column))} = ${newIdSql(valueColumn(column))},
        stamp = random() FROM ${MOVES} WHERE marmot_from = ${id(valueColumn(column))}`,
      ).run();
      if (updated > 0) this.written.add(captured);
    }
    db.exec(`DROP TABLE ${MOVES}`);
    verify();
  }

  /** Checks that no other row has a new ID. Returns a function that checks that the pending rows have moved. */
  private beginCheck(table: Table, moves: readonly Move[], idColumns: readonly IdColumn[]): () => void {
    const { db, installed: { captured, schema } } = this;
    const hasRow = (rowId: string) =>
      `EXISTS (SELECT 1 FROM main.${id(table.name)} WHERE ${id(table.key[0]!)} = ${rowId})`;
    const taken = db.prepare(
      `SELECT marmot_to FROM ${MOVES} WHERE ${hasRow("marmot_to")} AND ${hasRow("marmot_from")}
      AND marmot_to NOT IN (SELECT marmot_from FROM ${MOVES})`,
    ).get();
    if (taken !== undefined) failReusedId(table, taken[0] as bigint);
    const check = new RecoveryCheck(db, schema.encoding, "renumbering");
    for (const target of new Set(idColumns.flatMap(([name]) => captured.get(name) ?? []))) check.remember(target);
    const newIds = new Map(moves);
    return () =>
      check.verify((target) => ({
        ...stayInPlace(target),
        findMovedId: (column, value) =>
          idColumns.some((one) => one[0] === fold(target.name) && one[1] === fold(column))
            ? findMovedId(newIds, value)
            : undefined,
      }));
  }

  /**
   * Records the moves. Call it once, in the same transaction.
   * @param streamTime the time of the message or snapshot that has caused them, if the node has not applied it yet
   */
  finish(streamTime = 0): void {
    const { db, installed: { usesLease, nodeId }, written } = this;
    if (this.formerIds.size === 0) return;
    if (usesLease) invalidateUndo(db, written);
    new DeletedParents(db).renumberChildren(this.formerIds);
    const time = Math.trunc(Math.max(streamTime, readPositions(db).get(0)?.time ?? 0));
    db.exec(`CREATE TABLE IF NOT EXISTS main.${RECORD_TABLE}(time, node, table_name, old_id, new_id)`);
    db.exec(`DELETE FROM ${RECORD_TABLE} WHERE ${buildExpiredSql(db, RECORD_TABLE)}`);
    const insert = db.prepare(`INSERT INTO ${RECORD_TABLE} VALUES (${time}, ?, ?, ?, ?)`);
    for (const [table, ids] of this.formerIds) {
      for (const [to, from] of ids) insert.run(nodeId, table.name, from, to);
      new ConflictStore(db).recordRenumbering({ table: table.name, nodeId, time }, ids, this.neededBlocks.get(table));
    }
  }

  /** Lists the table's key and the columns that refer to it, also through a child that shares its parent's ID. */
  private listIdColumns({ name, key }: Table): IdColumn[] {
    const found = [[fold(name), fold(key[0]!)] as const];
    for (const [parent, parentColumn] of found) {
      const primaryKey = this.installed.schema.tables.get(parent)?.key.map(fold) ?? [];
      for (const { from, columns, parents } of this.foreignKeys.filter(({ to }) => to === parent)) {
        const column = columns[(parents.length > 0 ? parents : primaryKey).indexOf(parentColumn)];
        const isGenerated = this.installed.schema.tables.get(from)?.generated.some((one) => fold(one) === column);
        const isListed = found.some(([table, listed]) => table === from && listed === column);
        if (column !== undefined && !isListed && !isGenerated) found.push([from, column]);
      }
    }
    // No trigger moves the rows of a mirrored index, so its rowid follows like a foreign key.
    const isMoved = ([table, column]: readonly [string, string | undefined]) =>
      (table === fold(name) && column === "rowid") || found.some((one) => one[0] === table && one[1] === column);
    for (const index of readMirroredTables(this.db).filter(({ rowidFrom }) => rowidFrom.some(isMoved))) {
      found.push([index.mirror, "rowid"], [fold(index.name), index.family === "fts3" ? "docid" : fold(index.key)]);
    }
    return found;
  }

  private updateRows(name: string, column: string, isParent: boolean): void {
    const { db } = this;
    const table = this.installed.captured.get(name);
    const rows = `main.${id(name)} AS t`;
    const isMoved = `marmot_from = t.${id(column)} AND ${table && !isParent ? this.isOwnRowSql(table) : "1"}`;
    if (db.prepare(`SELECT 1 FROM ${rows}, ${MOVES} WHERE ${isMoved}`).get() === undefined) return;
    let sql = `UPDATE OR ${table ? "ABORT" : "REPLACE"} ${rows} SET ${id(column)} = ${newIdSql(column)}
      FROM ${MOVES} WHERE ${isMoved}`;
    if (table?.assignedKey && fold(table.key[0]!) === column) {
      // The triggers that maintain a search index rarely expect an update of the ID.
      const values = table.columns.map((one) => fold(one) === column ? "marmot_to" : id(one));
      const saved = ["marmot_from", "marmot_to", ...table.columns.map(id)];
      sql = `CREATE TABLE ${MOVED_ROWS}(${saved});
        INSERT INTO ${MOVED_ROWS} SELECT ${saved} FROM ${rows}, ${MOVES} WHERE ${isMoved};
        DELETE FROM ${rows} WHERE ${id(column)} IN (SELECT marmot_from FROM ${MOVED_ROWS});
        INSERT INTO main.${id(name)}(${table.columns.map(id).join()}) SELECT ${values.join()} FROM ${MOVED_ROWS};
        DROP TABLE ${MOVED_ROWS}`;
    }
    this.effects.write(name, "uncaptured", () => db.exec(sql));
    rebuildIndexes(db, ({ content }) => fold(content) === name);
    if (table !== undefined) this.written.add(table);
  }

  /** Another node's child can arrive before its parent, and must stay. Only complete change logs tell the two apart. */
  private isOwnRowSql(table: Table): string {
    const { db, installed: { nodeId } } = this;
    const hasUnloggedRows = readPendingMigration(db) !== undefined || new GapRows(db, table, nodeId).findGap();
    if (this.movesAllChildren || hasUnloggedRows || isCounted(table)) return "1";
    const logged = `SELECT ${table.key.map(valueColumn).map(id).join()} FROM main.${id(logName(table.name))}`;
    const hasNullKey = table.key.map((column) => `t.${id(column)} ISNULL`);
    return `(${[...hasNullKey, hasKeyInSql(table, logged)].join(" OR ")})`;
  }
}

export function failReusedId({ name }: Table, rowId: bigint): never {
  failCheck("renumbering", `give a row in ${name} the ID ${rowId}, which another row has`);
}

/** Like `newIdSql`, it finds an ID that is stored as text or as a real number, and keeps that storage class. */
function findMovedId(newIds: ReadonlyMap<bigint, bigint>, value: SqlValue): SqlValue | undefined {
  if (typeof value === "bigint") return newIds.get(value);
  if (typeof value === "number") {
    const moved = Number.isInteger(value) ? newIds.get(BigInt(value)) : undefined;
    return moved === undefined ? undefined : Number(moved);
  }
  const text = value instanceof SqlText ? String(toDisplayValue(value)).trim() : "";
  if (!DECIMAL.test(text)) return undefined;
  const moved = /^[+-]?\d+$/.test(text) ? newIds.get(BigInt(text)) : findMovedId(newIds, Number(text));
  return moved === undefined ? undefined : new SqlText(new TextEncoder().encode(String(moved)));
}

/** A reference can have another storage class than the ID, and an entry must keep that of its row. */
function newIdSql(column: string): string {
  return `CASE typeof(t.${
    id(column)
  }) WHEN 'text' THEN '' || marmot_to WHEN 'real' THEN 1.0 * marmot_to ELSE marmot_to END`;
}
