/** The jobs that move pending inserts out of the way of queued or parked changes, or of a snapshot's rows. */
import type { Database } from "../../core/database_interface.ts";
import { isRestrictedId } from "../../core/roles.ts";
import { readSchema, type Table } from "../../sqlite/catalog/introspect.ts";
import { takeCollidingTables } from "../../sqlite/changelog/initial_entries.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { fold, id, indexOfName } from "../../sqlite/driver/quote.ts";
import { failReusedId, IdMoves, type MovedRow, type ReusedId } from "../../sqlite/image/move_ids.ts";
import {
  createRecordTest,
  listAdoptedOrphans,
  listCollisions,
  type PendingInsert,
  readDeletedInserts,
  readPendingIds,
  readPendingInserts,
  readRivals,
  type Rival,
} from "../../sqlite/image/separate_rows.ts";
import { type InstalledState, readInstalledState } from "../../sqlite/install/installed_state.ts";
import { CursorStore, readPositions } from "../../sqlite/metadata/cursors.ts";
import { GapRows } from "../../sqlite/metadata/gap_rows.ts";
import { larger, readChosenId } from "../../sqlite/metadata/id_origins.ts";
import { IdSequences, isAutoincrement, raiseHighestId, readHighestIds } from "../../sqlite/metadata/id_partitions.ts";
import { MANAGED_ID_LIMIT } from "../../sqlite/metadata/id_triggers.ts";
import { ParkedChangeStore } from "../../sqlite/metadata/parked_changes.ts";
import { readPendingMigration } from "../../sqlite/metadata/pending_migration.ts";
import { markResyncStarted } from "../../sqlite/metadata/resync_state.ts";
import { RowFinder } from "../../sqlite/catalog/table_reader.ts";
import { ChangeFeedTable } from "../../sqlite/writer/change_feed_table.ts";
import { copyValue, type Message, OP_DELETE, OP_INSERT, type TableChanges } from "../../wire/change.ts";
import { readIdOrigin, unmarkStamp } from "../../wire/id_origin.ts";
import { decodeFrame } from "../../wire/frame_codec.ts";
import { serializeKey } from "../../wire/row_key.ts";
import { type JobContext, writeInJob } from "./job_context.ts";
import { findDeviceIdLimit } from "../../sqlite/metadata/device_ids.ts";

export interface MessagesJob {
  /** The last message of the batch that apply has reached. Its other parts are stored. */
  readonly next: Message;
  /** The time at which the stream stored it. */
  readonly time: number;
  readonly laterBatches: readonly (readonly [origin: string, frames: readonly Uint8Array[]])[];
  /** See `listCollisions`. */
  readonly inFlight: ReadonlySet<bigint>;
}

type TableRivals = { readonly rivals: Map<bigint, Rival>; readonly own: ReadonlyMap<bigint, PendingInsert> };

export function renumberForMessages(context: JobContext, { next, time, laterBatches, inFlight }: MessagesJob): void {
  renumberFor(context, time, inFlight, function* () {
    for (const { payload } of new CursorStore(context.db).readBatchFrames(0, next)) {
      yield [next.origin, decodeFrame(payload)];
    }
    for (const [origin, frames] of laterBatches) for (const frame of frames) yield [origin, decodeFrame(frame)];
  });
}

/** The node has published nothing since it created the tables, so none of their entries is in flight. */
export function renumberForParked(context: JobContext): void {
  renumberFor(context, 0, new Set(), function* () {
    const store = new ParkedChangeStore(context.db);
    for (const name of takeCollidingTables(context.db)) {
      for (const { origin, tables } of store.iterateAfter(0n, name)) yield [origin, tables];
    }
  });
}

function renumberFor(
  context: JobContext,
  time: number,
  inFlight: ReadonlySet<bigint>,
  read: () => Iterable<readonly [origin: string, tables: readonly TableChanges[]]>,
): void {
  const { db } = context;
  renumber(context, time, (installed, moves) => {
    const all = new Map<Table, TableRivals>();
    const streamTime = time || (readPositions(db).get(0)?.time ?? 0);
    for (const [origin, tables] of read()) {
      for (const rows of tables) {
        const table = installed.captured.get(fold(installed.names.resolveTable(rows.table)?.name ?? rows.table));
        if (table === undefined || !isAutoincrement(table) || !moves.canMove(table)) continue;
        if (!all.has(table)) all.set(table, { rivals: new Map(), own: readPendingInserts(db, table) });
        // Apply sets aside a device's rows above this limit, so they must not raise the counter.
        const limit = isRestrictedId(origin) ? findDeviceIdLimit(db, table, streamTime) : Infinity;
        addRivals(all.get(table)!, table, rows, limit);
      }
    }
    const separate = ([table, { rivals }]: [Table, TableRivals]) => {
      const highest = rivals.keys().reduce(larger, 0n);
      const colliding = new Set(listCollisions({ db, installed, moves }, table, () => rivals, inFlight));
      const gap = new GapRows(db, table, installed.nodeId);
      if (readPendingMigration(db) !== undefined && gap.findGap() !== undefined) {
        const [isUncaptured, finder] = [gap.createInsertTest(), new RowFinder(db, table, installed.schema.encoding)];
        const deleted = readDeletedInserts(db, table, gap);
        for (const [rowId, { origin, stamp }] of rivals) {
          if (origin !== "generated" || inFlight.has(unmarkStamp(stamp!))) continue;
          if (deleted.has(rowId) || (isUncaptured([rowId]) && finder.read([rowId]))) colliding.add(rowId);
        }
      }
      raiseHighestId(db, fold(table.name), highest);
      return moves.moveToUnusedIds(table, [...colliding], highest);
    };
    // Children look like equal seeds until their parents have moved.
    const seeded = [...all].filter(([, { rivals }]) => rivals.values().some(({ versions }) => versions !== undefined));
    for (let tables = [...all]; tables.filter(separate).length > 0;) tables = seeded;
    checkNewIds(moves, (table, rowId) => all.get(table)!.rivals.has(rowId));
  });
}

function addRivals({ rivals, own }: TableRivals, table: Table, rows: TableChanges, maxId: number): void {
  // Only UNIQUE values are compared, and the rows of a large batch need not all be in memory.
  const isUnique = (column: string) => table.uniques.some(({ terms }) => terms.some(({ sql }) => sql === id(column)));
  const uniqueIndexes = table.columns.map((column) => isUnique(column) ? indexOfName(rows.columns, column) : -1);
  const indexes = table.columns.map((column) => indexOfName(rows.columns, column));
  const columns = [...indexes.keys()].filter((column) => indexes[column] !== -1);
  for (const change of rows.changes.filter(({ op }) => op !== OP_DELETE)) {
    const rowId = change.values[rows.key[0]!];
    if (typeof rowId !== "bigint" || rowId >= MANAGED_ID_LIMIT || rowId > maxId) continue;
    if (change.op === OP_INSERT && !rivals.has(rowId)) {
      const origin = readIdOrigin(change);
      const mayBeSeed = own.has(rowId) && (origin !== "generated" || own.get(rowId)!.origin !== "generated");
      const values = uniqueIndexes.map((index) => copyValue(change.values[index] ?? null));
      const versions = mayBeSeed ? { columns, rows: new Set<string>() } : undefined;
      rivals.set(rowId, { origin, stamp: change.stamp, values, versions });
    }
    const rival = rivals.get(rowId);
    if (rival?.versions === undefined) continue;
    const latest = rival.latest = indexes.map((index) => copyValue(change.values[index] ?? null));
    rival.versions.rows.add(serializeKey(rival.versions.columns.map((column) => latest[column]!), []));
  }
}

/** The entries that the snapshot contains must have been deleted. */
export function renumberForSnapshot(context: JobContext, snapshotPath: string, skipped: readonly string[] = []): void {
  const { db } = context;
  using snapshot = openDatabase(snapshotPath);
  const [{ tables, encoding }, highestIds] = [readSchema(snapshot, true), readHighestIds(snapshot)];
  renumber(context, readPositions(snapshot).get(0)?.time ?? 0, (installed, moves) => {
    const separate = ([name, table]: [string, Table]) => {
      const [other, chosenId] = [tables.get(name), readChosenId(snapshot, name)];
      if (other === undefined || chosenId === undefined || skipped.includes(name) || !moves.canMove(table)) {
        return false;
      }
      const source = { db: snapshot, encoding, tableSql: id(other.name), columns: other.columns, chosenId };
      const highest = larger(BigInt(highestIds[name] ?? 0), new GapRows(snapshot, other, "").readLargestId());
      if (highest < MANAGED_ID_LIMIT) raiseHighestId(db, name, highest);
      const colliding = listCollisions({ db, installed, moves }, table, (ids) => readRivals(source, table, ids));
      return moves.moveToUnusedIds(table, colliding, highest);
    };
    // Children look equal until their parents have moved.
    while ([...installed.captured].filter(separate).length > 0);
    checkNewIds(moves, createRowTest(snapshot));
    for (const fields of listAdoptedOrphans(db, installed, snapshot)) context.events.push(["orphansAdopted", fields]);
  });
}

export interface LostRowsJob {
  readonly snapshotPath: string;
  /** The IDs that another node has given to the same lost rows. */
  readonly moved: readonly MovedRow[];
  /** The IDs that the cluster has generated since the loss, by folded table name. */
  readonly generated: ReadonlyMap<string, readonly bigint[]>;
  /** Such IDs from another node's record. They can include the IDs of this node's pending inserts, which stay. */
  readonly reused?: readonly ReusedId[];
}

/** Moves the rows that the streams have lost, if the cluster has reused their IDs, and marks the resync as started. */
export function renumberLostRows(context: JobContext, job: LostRowsJob): MovedRow[] {
  const [{ db }, { snapshotPath, moved, generated, reused = [] }] = [context, job];
  using snapshot = openDatabase(snapshotPath);
  const [{ tables: others, encoding }, highestIds] = [readSchema(snapshot, true), readHighestIds(snapshot)];
  let result: MovedRow[] = [];
  renumber(context, readPositions(snapshot).get(0)?.time ?? 0, ({ captured, schema }, moves) => {
    markResyncStarted(db);
    const tables = [...captured].filter(([, table]) => moves.canMove(table));
    for (const [name, table] of tables) {
      moves.move(table, moved.filter(([one]) => one === name).map(([, from, to]) => [BigInt(from), BigInt(to)]));
    }
    const separate = ([name, table]: [string, Table]) => {
      // The cluster may have migrated since another node's record.
      const other = others.get(name);
      if (other === undefined) return false;
      const recorded = reused.filter(([one]) => one === name).map(([, rowId]) => BigInt(rowId));
      const inserted = recorded.length > 0 ? readPendingIds(db, table, `op = ${OP_INSERT}`) : new Set<bigint>();
      const ids = [...generated.get(name) ?? [], ...recorded.filter((rowId) => !inserted.has(rowId))];
      const source = { db: snapshot, encoding, tableSql: id(other.name), columns: other.columns, chosenId: 0n };
      const [rivals, isSameRecord] = [readRivals(source, table, ids), createRecordTest(table, moves)];
      const [finder, pending] = [new RowFinder(db, table, schema.encoding), readPendingIds(db, table)];
      const colliding = ids.filter((rowId) => {
        const [row, rival] = [finder.read([rowId]), rivals.get(rowId)];
        return row === undefined ? pending.has(rowId) : rival === undefined || !isSameRecord(row, rival);
      });
      return moves.moveToUnusedIds(table, colliding, ids.reduce(larger, BigInt(highestIds[name] ?? 0)));
    };
    while (tables.filter(separate).length > 0);
    // The cluster has the rows that another node has already moved.
    const [hasRow, adopted] = [createRowTest(snapshot), new Set(moved.map(([table, , to]) => `${table} ${to}`))];
    checkNewIds(moves, (table, rowId) => !adopted.has(`${fold(table.name)} ${rowId}`) && hasRow(table, rowId));
    result = [...moves.formerIds].flatMap(([{ name }, ids]) =>
      Array.from(ids, ([to, from]): MovedRow => [fold(name), String(from), String(to)])
    );
  }, { movesAllChildren: true });
  return result;
}

/** @param isTaken returns true if the other side has a row with an ID. `IdMoves` checks the local rows itself */
function checkNewIds({ formerIds }: IdMoves, isTaken: (table: Table, rowId: bigint) => boolean): void {
  for (const [table, ids] of formerIds) {
    for (const rowId of ids.keys()) if (isTaken(table, rowId)) failReusedId(table, rowId);
  }
}

function createRowTest(snapshot: Database): (table: Table, rowId: bigint) => boolean {
  const { tables, encoding } = readSchema(snapshot, true);
  const finders = new Map([...tables].map(([name, table]) => [name, new RowFinder(snapshot, table, encoding)]));
  return ({ name }, rowId) => {
    const finder = finders.get(fold(name));
    return finder?.table.assignedKey === true && finder.read([rowId]) !== undefined;
  };
}

/** Afterwards, the counters are above the IDs that `body` has raised, so that later inserts cannot take them. */
function renumber(
  context: JobContext,
  time: number,
  body: (installed: InstalledState, moves: IdMoves) => void,
  { movesAllChildren = false } = {},
): void {
  const { db } = context;
  writeInJob(context, () => {
    const installed = readInstalledState(db);
    const adjustCounters = () => new IdSequences(db).install(installed.captured.values(), installed.names);
    // The origins of the newest entries can only be inferred from their old IDs.
    adjustCounters();
    const moves = new IdMoves(db, installed, movesAllChildren);
    body(installed, moves);
    moves.finish(time);
    if (moves.written.size > 0) new ChangeFeedTable(db).recordTables([...moves.written]);
    adjustCounters();
    for (const [{ name }, { size }] of moves.formerIds) {
      context.events.push(["rowsRenumbered", { table: name, rows: size }]);
    }
    for (const table of moves.effects.outdated) context.events.push(["localTableOutdated", { table }]);
  });
}
