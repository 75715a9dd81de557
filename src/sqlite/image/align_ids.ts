/**
 * Gives a receiver's unpublished rows other IDs before it applies an image, so that equal IDs mean the same record.
 * Declared foreign keys and pending entries follow.
 */
import type { Database } from "../../core/database_interface.ts";
import { isMirror } from "../../core/table_filter.ts";
import { OP_INSERT, OP_UPDATE, type SqlValue } from "../../wire/change.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { type ForeignKey, readForeignKeys } from "../catalog/foreign_keys.ts";
import type { Table } from "../catalog/introspect.ts";
import { recaptureRows } from "../changelog/recapture_rows.ts";
import { IS_ENTRY, logName, valueColumn } from "../changelog/triggers.ts";
import { fold, id } from "../driver/quote.ts";
import { exactColumns, readExact } from "../driver/values.ts";
import type { InstalledState } from "../install/installed_state.ts";
import { GapRows } from "../metadata/gap_rows.ts";
import { chooseCounter, ownsId } from "../metadata/id_blocks.ts";
import { IdSequences, isAutoincrement, readNextIds } from "../metadata/id_partitions.ts";
import { MANAGED_ID_LIMIT } from "../metadata/id_triggers.ts";
import { readUnmatchedRows } from "./compare_rows.ts";
import { type CopiedTable, imageTable } from "./image_file.ts";
import { LocalEffects, rebuildIndexes } from "./local_effects.ts";
import { countRows } from "./row_difference.ts";

const MOVES = "temp.marmot_moves";

type Move = readonly [from: bigint, to: bigint];

export class IdAlignment {
  private readonly foreignKeys: readonly ForeignKey[];
  /** The rows that have taken the ID of an equal row, by `nameRow`. */
  readonly joined = new Set<string>();
  /** The table of each row that has taken an unused ID, by `nameRow`. */
  readonly separated = new Map<string, string>();

  constructor(private readonly db: Database, private readonly installed: InstalledState) {
    this.foreignKeys = readForeignKeys(db);
  }

  /**
   * Moves each new row to the ID of an equal row that only the image has. Two runs of a migration insert the same number
   * of equal rows, so any other number is taken for ordinary writes.
   * @returns true if it has moved a row
   */
  joinEqualRows(image: CopiedTable, isNewTable: boolean): boolean {
    const { db, installed: { schema: { encoding } } } = this;
    const table = this.findTable(image);
    const inserted = table === undefined ? [] : this.readInserted(table, image, isNewTable);
    if (table === undefined || inserted.length === 0) return false;
    const [key, index] = [id(table.key[0]!), table.keyIndexes[0]!];
    const isUnknown = `${key} NOT IN (SELECT ${key} FROM main.${id(table.name)}) AND ` +
      `${key} NOT IN (SELECT ${id(valueColumn(table.key[0]!))} FROM main.${id(logName(table.name))} WHERE ${IS_ENTRY})`;
    const describe = (row: readonly SqlValue[]) => serializeKey(row.with(index, null), []);
    const unknown = Map.groupBy(readUnmatchedRows(db, "image", { table, image, encoding }, isUnknown), describe);
    const moves = [...Map.groupBy(inserted, describe)].flatMap(([values, rows]) => {
      const equal = unknown.get(values) ?? [];
      return equal.length !== rows.length ? [] : rows.map((row, i) => [row[index], equal[i]![index]] as Move);
    });
    this.move(table, moves);
    for (const [from, to] of moves) {
      this.separated.delete(nameRow(table, from));
      this.joined.add(nameRow(table, to));
    }
    // An insert with REPLACE may have had a published ID, which a patch leaves on the other nodes.
    if ("updated" in image) recaptureRows(db, table, moves.map(([from]) => [from]), encoding);
    return moves.length > 0;
  }

  /**
   * Moves the new rows whose IDs another node has assigned too, or will assign. A table has no ID counter until it has
   * triggers, so its first inserts after a migration can take any node's IDs.
   * @returns true if it has moved a row
   */
  separateRows(image: CopiedTable, isNewTable: boolean): boolean {
    const { db } = this;
    const table = this.findTable(image);
    if (table === undefined) return false;
    const gap = new GapRows(db, table, this.installed.nodeId);
    const [key, rows] = [id(table.key[0]!), imageTable("rows", image.name)];
    // If the origin's migration has left a new table empty, this node's rows in it are ordinary writes.
    const ownLastId = isNewTable && countRows(db, rows) === 0 ? 0n : gap.findGap() && gap.readLastId();
    const lastId = image.lastId === undefined ? ownLastId : BigInt(image.lastId);
    if (lastId === undefined) return false;
    const newIds = db.prepare(`SELECT ${key} FROM ${rows} WHERE ${key} > min(?, ?) AND typeof(${key}) = 'integer'`);
    const taken = new Set(newIds.all(lastId, ownLastId ?? lastId).map(([one]) => one as bigint));
    const known = [gap.readLargestId(), readNextIds(db).get(table.name) ?? 0n, BigInt(image.counter ?? 0), ...taken];
    let highest = known.reduce((a, b) => a > b ? a : b);
    if (highest >= MANAGED_ID_LIMIT) return false;
    const partition = isAutoincrement(table) ? new IdSequences(db).readPartition() : undefined;
    const selectRow = db.prepare(`SELECT 1 FROM main.${id(table.name)} WHERE ${key} = ?`);
    // An ID that does not follow another one was chosen by the application.
    const isForeign = (one: bigint) =>
      ownLastId !== undefined && one > ownLastId && partition !== undefined && !ownsId(one, partition) &&
      (one === 1n || selectRow.get(one - 1n) !== undefined);
    const takeId = () => highest = (partition === undefined ? highest : chooseCounter(highest, partition, false)) + 1n;
    const ids = this.readInserted(table, image, isNewTable).map((row) => row[table.keyIndexes[0]!] as bigint);
    const moves = ids.filter((one) => !this.separated.has(nameRow(table, one)) && (taken.has(one) || isForeign(one)))
      .map((one): Move => [one, takeId()]);
    this.move(table, moves);
    for (const [, to] of moves) this.separated.set(nameRow(table, to), table.name);
    return moves.length > 0;
  }

  /** Returns the local table if SQLite assigns its IDs. An ID that refers to another row is the application's. */
  private findTable({ name, columns }: CopiedTable): Table | undefined {
    const table = this.installed.captured.get(fold(name));
    if (!table?.assignedKey || isMirror(name) || !columns.includes(table.key[0]!)) return undefined;
    const isReference = this.foreignKeys.some(({ from, columns }) =>
      from === fold(name) && columns.includes(fold(table.key[0]!))
    );
    return isReference ? undefined : table;
  }

  /** Returns the unpublished rows as they were inserted, except those that the image has under the same ID. */
  private readInserted(table: Table, image: CopiedTable, isNewTable: boolean): SqlValue[][] {
    const { db, installed: { nodeId, schema: { encoding } } } = this;
    const [log, key, index] = [`main.${id(logName(table.name))}`, table.key[0]!, table.keyIndexes[0]!];
    const first = `FROM ${log} WHERE op IN (${OP_INSERT}, ${isNewTable ? OP_UPDATE : OP_INSERT}) AND ` +
      `seq IN (SELECT min(seq) FROM ${log} WHERE ${IS_ENTRY} GROUP BY ${id(valueColumn(key))})`;
    const gap = new GapRows(db, table, nodeId);
    const lastId = gap.findGap() && gap.readLastId();
    const isCandidate = `${id(key)} IN (SELECT ${id(valueColumn(key))} ${first}) OR ${id(key)} > ${lastId ?? "NULL"}`;
    const current = readUnmatchedRows(db, "local", { table, image, encoding }, isCandidate);
    if (current.length === 0) return [];
    const entries = db.prepare(`SELECT ${exactColumns(table.columns.map(valueColumn).map(id))} ${first}`).all()
      .map((row) => readExact(row, 0, table.columns.length, encoding));
    const logged = new Map(entries.map((row) => [row[index], row]));
    const isUncaptured = gap.createInsertTest();
    // Entries from before a rebuild lack its conversions.
    return current.filter((row) => logged.has(row[index]) || isUncaptured([row[index]!]))
      .map((row) => lastId === undefined ? logged.get(row[index])! : row)
      .filter((row) => !this.joined.has(nameRow(table, row[index] as bigint)));
  }

  /** Lists the table's key and the columns that refer to it, also through a child that shares its parent's ID. */
  private listIdColumns({ name, key }: Table): (readonly [table: string, column: string])[] {
    const found = [[fold(name), fold(key[0]!)] as const];
    for (const [parent, parentColumn] of found) {
      const primaryKey = this.installed.schema.tables.get(parent)?.key.map(fold) ?? [];
      for (const { from, columns, parents } of this.foreignKeys.filter(({ to }) => to === parent)) {
        const column = columns[(parents.length > 0 ? parents : primaryKey).indexOf(parentColumn)];
        const isListed = found.some(([table, listed]) => table === from && listed === column);
        if (column !== undefined && !isListed) found.push([from, column]);
      }
    }
    return found;
  }

  private move(table: Table, moves: readonly Move[]): void {
    if (moves.length === 0) return;
    const { db, installed } = this;
    db.exec(`CREATE TABLE ${MOVES}(marmot_from INTEGER PRIMARY KEY, marmot_to)`);
    const insert = db.prepare(`INSERT INTO ${MOVES} VALUES (?, ?)`);
    for (const move of moves) insert.run(...move);
    const update = (target: string, column: string) =>
      db.exec(
        `UPDATE OR ABORT main.${id(target)} SET ${id(column)} = marmot_to FROM ${MOVES} WHERE ${
          id(column)
        } = marmot_from`,
      );
    for (const [target, column] of this.listIdColumns(table)) {
      new LocalEffects(db, installed).write(target, "uncaptured", () => update(target, column));
      if (installed.captured.has(target)) update(logName(target), valueColumn(column));
      rebuildIndexes(db, ({ content }) => fold(content) === target);
    }
    db.exec(`DROP TABLE ${MOVES}`);
  }
}

function nameRow({ name }: Table, rowId: bigint): string {
  return `${name} ${rowId}`;
}
