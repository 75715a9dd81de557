/**
 * Keeps the IDs that SQLite assigns in AUTOINCREMENT tables within this node's ID partition, so that nodes never assign
 * the same ID. The ID range is divided into blocks, and a partition owns every second, fourth, … block.
 *
 * SQLite assigns the ID that follows the counter in `sqlite_sequence`. Marmot adjusts that counter whenever it applies
 * rows from other nodes and shortly after each application commit. Between adjustments, a trigger keeps the counter in
 * the partition: when less than half a block remains, it inserts a second `sqlite_sequence` row ahead of the table's
 * existing one. From the next statement on, SQLite uses the first row it finds. This does not modify application tables
 * or fire application triggers.
 */
import type { Database } from "../../core/database_interface.ts";
import { getOrCreate } from "../../core/maps.ts";
import { isMirror, toApplicationName } from "../../core/table_filter.ts";
import { OP_DELETE, OP_INSERT, type TableChanges } from "../../wire/change.ts";
import { readIdOrigin } from "../../wire/id_origin.ts";
import { sqliteProblem, transaction } from "../driver/connection.ts";
import { hasAddedKeyword, removeAutoincrement } from "../catalog/autoincrement.ts";
import { listRowidShadows } from "../catalog/index_rowids.ts";
import { skipQuoted, stripComments } from "../catalog/sql_scanner.ts";
import { LazyStatement } from "../driver/lazy_statement.ts";
import { CounterChanges } from "./counter_changes.ts";
import { SchemaHistory } from "./schema_history.ts";
import { IDS_TABLE, readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { fold, id } from "../driver/quote.ts";
import { PREFIX, readSchemaTables, type Table } from "../catalog/introspect.ts";
import { reconcileTriggers } from "../catalog/trigger_writer.ts";
import { logName, valueColumn } from "../changelog/triggers.ts";
import {
  chooseBlocks,
  chooseCounter,
  type IdBlocks,
  isConsecutive,
  isReserve,
  nextIdInPartition,
} from "./id_blocks.ts";
import { IdOrigins, larger, pruneIdOrigins } from "./id_origins.ts";
import { type IdOverrun, OverrunFinder } from "./id_overruns.ts";
import { chooseReserve, type IdReserves, isUnusedReserve, readReserves, writeReserves } from "./id_reserves.ts";
import { buildIdTriggers, MANAGED_ID_LIMIT, SHARED_TABLES_SQL } from "./id_triggers.ts";

const SELECT_HIGHEST_SQL = `SELECT highest FROM ${IDS_TABLE} WHERE name = ?`;
const RAISE_HIGHEST_SQL = `INSERT INTO ${IDS_TABLE} VALUES (?, ?)
  ON CONFLICT (name) DO UPDATE SET highest = excluded.highest WHERE excluded.highest > highest`;

const AUTOINCREMENT_PATTERN = /AUTOINCREMENT\b/iy;

const PARTITION_KEY = "lane";
/** The metadata key that names the partition's holder while the counters are set for leased work. */
const LEASED_KEY = "consecutive ids";
/** Each lookup by name scans `sqlite_sequence`. For more tables than this, reading all of its rows once is faster. */
const MAX_COUNTER_LOOKUPS = 8;

/** An ID partition. Stored as JSON. */
export interface IdPartition extends IdBlocks {
  /** The partition's owner in the registry. */
  readonly holder: string;
  /** True while no other node has a partition. Consecutive IDs then need no lease. */
  readonly isAlone?: true | undefined;
}

export function isSamePartition(a: IdPartition, b: IdPartition): boolean {
  return a.place === b.place && a.of === b.of && a.block === b.block && a.holder === b.holder &&
    a.consecutiveBelow === b.consecutiveBelow && a.isAlone === b.isAlone;
}

/** Maps a case-folded table name to the highest ID ever assigned or observed in that table, in decimal. */
export type HighestIds = Readonly<Record<string, string>>;

/** Returns true if the table's key is declared AUTOINCREMENT, so that SQLite never reuses an ID. */
export function isAutoincrement({ assignedKey, sql }: Table): boolean {
  if (!assignedKey || !/AUTOINCREMENT/i.test(sql)) return false;
  const uncommented = stripComments(sql);
  for (let i = 0; i < uncommented.length; i = Math.max(i + 1, skipQuoted(uncommented, i))) {
    AUTOINCREMENT_PATTERN.lastIndex = i;
    if (AUTOINCREMENT_PATTERN.test(uncommented)) return true;
  }
  return false;
}

/** Reads the captured tables, for callers that do not install triggers themselves. */
export function readCapturedTables(db: Database): { readonly names: SchemaHistory; readonly tables: readonly Table[] } {
  const names = SchemaHistory.read(db);
  const tables = [...readSchemaTables(db)].filter(([name]) => names.tables.get(name)?.state === "captured");
  return { names, tables: tables.map(([, table]) => table) };
}

/** Returns the next ID of each AUTOINCREMENT table that has had a row, keyed by its name in `sqlite_sequence`. */
export function readNextIds(db: Database, schema = "main"): Map<string, bigint> {
  const hasSequenceTable =
    db.prepare(`SELECT 1 FROM ${schema}.sqlite_schema WHERE name = 'sqlite_sequence'`).get() !== undefined;
  if (!hasSequenceTable) return new Map();
  const rows = db.prepare(`SELECT name, seq FROM ${schema}.sqlite_sequence ORDER BY rowid DESC`).all();
  // SQLite uses a table's first row. In descending order that row comes last and overwrites the others.
  return new Map(rows.map(([name, seq]) => [String(name), typeof seq === "bigint" ? seq + 1n : 1n]));
}

/** Returns the table's counter as it would be without a reserve for an outage, or undefined if it has none. */
export function readUsedCounter(db: Database, table: string): bigint | undefined {
  const nextId = readNextIds(db).get(table);
  if (nextId === undefined) return undefined;
  if (!isUnusedReserve(db, table, nextId - 1n)) return nextId - 1n;
  return (db.prepare(SELECT_HIGHEST_SQL).get(fold(table))?.[0] ?? 0n) as bigint;
}

/** Returns the highest ID that the node has recorded for each captured AUTOINCREMENT table. */
export function readHighestIds(db: Database): HighestIds {
  const stored = db.prepare(SELECT_HIGHEST_SQL);
  const names = readCapturedTables(db).tables.filter(isAutoincrement).map(({ name }) => fold(name));
  return Object.fromEntries(names.map((name) => [name, String(stored.get(name)?.[0] ?? 0)]));
}

export function raiseHighestId(db: Database, table: string, highest: bigint): void {
  db.prepare(RAISE_HIGHEST_SQL).run(table, highest);
}

/** Returns true if the name belongs to a trigger that keeps IDs within the partition. */
export function isPartitionTrigger(name: string): boolean {
  return fold(name).startsWith(PREFIX) && /_(ids|moved)$/.test(name);
}

/** A table's rows in `sqlite_sequence`, in rowid order. SQLite continues from the first. */
type SequenceRows = readonly { readonly rowid: bigint; readonly seq: bigint }[];

interface ManagedTable {
  readonly table: Table;
  /** The table that has the counter. For a mirror, it is a shadow table of the virtual table. */
  readonly counted: string;
  readonly largest: LazyStatement;
  /** Both are undefined without a partition, and for a mirror, whose entries do not show who chose a rowid. */
  readonly origins: IdOrigins | undefined;
  readonly overruns: OverrunFinder | undefined;
  /** The highest ID that this process has observed, including IDs of deleted rows. */
  highestSeen: bigint;
  /** A counter value that was found to be valid, and the highest ID that was stored at that time. */
  settled?: { readonly seq: bigint; readonly highest: bigint };
}

/** Maintains the ID triggers and `sqlite_sequence` counters of the captured AUTOINCREMENT tables. */
export class IdSequences {
  partition: IdPartition | undefined;
  /** True if the counters are set for leased work. It is stored, because migrations install on other connections. */
  hasLease = false;
  /** Empty unless the node is in an outage, or has not caught up since. */
  private reserves: IdReserves = new Map();
  /** The next IDs of a database that has no partition yet. */
  private initialIds = new Map<string, bigint>();
  private names: SchemaHistory | undefined;
  /** Keyed by case-folded table name. */
  private tables = new Map<string, ManagedTable>();
  /** The same tables, keyed by the case-folded names of their counters. */
  private byCounter = new Map<string, ManagedTable>();
  /** The tables that may need an adjustment. All others are settled, as of the last search for changed counters. */
  private unsettled = new Set<ManagedTable>();
  private readonly changes: CounterChanges;
  private readonly sequences: LazyStatement;
  private readonly tableSequences: LazyStatement;
  private readonly highest: LazyStatement;
  private readonly raiseHighest: LazyStatement;
  private readonly setCounter: LazyStatement;

  constructor(private readonly db: Database, private readonly onOverrun?: (overrun: IdOverrun) => void) {
    const select = "SELECT rowid, name, seq FROM main.sqlite_sequence";
    this.changes = new CounterChanges(db);
    this.sequences = new LazyStatement(db, () => `${select} ORDER BY rowid`);
    this.tableSequences = new LazyStatement(db, () => `${select} WHERE name = ? ORDER BY rowid`);
    this.highest = new LazyStatement(db, () => SELECT_HIGHEST_SQL);
    this.raiseHighest = new LazyStatement(db, () => RAISE_HIGHEST_SQL);
    this.setCounter = new LazyStatement(db, () => "UPDATE main.sqlite_sequence SET seq = ? WHERE rowid = ?");
  }

  /**
   * Stores a partition, which takes effect at the next `install`.
   * @param floor The highest IDs that other nodes previously assigned in this partition.
   */
  adopt(partition: IdPartition, floor: HighestIds): void {
    for (const [table, highest] of Object.entries(floor)) raiseHighestId(this.db, table, BigInt(highest));
    writeMetadata(this.db, PARTITION_KEY, JSON.stringify(partition));
  }

  /**
   * Loads the partition and tables, and reconciles their triggers and counters. Must be called inside a transaction.
   */
  install(captured: Iterable<Table>, names: SchemaHistory): void {
    this.names = names;
    this.partition = this.readPartition();
    this.hasLease = this.usesLease && readMetadata(this.db, LEASED_KEY) === this.partition!.holder;
    this.reserves = readReserves(this.db);
    const before = this.tables;
    this.tables = new Map(
      this.listCounters([...captured]).map(([table, counted]) => {
        const largest = new LazyStatement(this.db, () => `SELECT max(${id(table.key[0]!)}) FROM main.${id(counted)}`);
        const origins = isMirror(table.name)
          ? undefined
          : this.partition && new IdOrigins(this.db, table, this.partition, () => this.requestSave(table));
        return [fold(table.name), {
          table,
          counted,
          largest,
          origins,
          overruns: origins && new OverrunFinder(this.db, table, this.partition!, origins),
          highestSeen: before.get(fold(table.name))?.highestSeen ?? 0n,
        }];
      }),
    );
    this.byCounter = new Map(this.tables.values().map((managed) => [fold(managed.counted), managed]));
    this.unsettled = new Set(this.tables.values());
    this.initialIds = this.partition === undefined && this.tables.size > 0 ? readNextIds(this.db) : new Map();
    if (this.usesLease) this.followRenames(names);
    this.installTriggers();
    if (this.partition !== undefined) pruneIdOrigins(this.db, [...this.tables.keys()]);
    if (this.isActive) this.adjustUnsettledCounters(true);
  }

  /** Pairs each table whose IDs are partitioned with the name of its counter. */
  private listCounters(captured: readonly Table[]): (readonly [table: Table, counted: string])[] {
    const counters = captured.filter(isAutoincrement).map((table) => [table, table.name] as const);
    const mirrors = captured.filter(({ name }) => isMirror(name));
    if (mirrors.length === 0) return counters;
    const shadows = listRowidShadows(this.db).filter(hasAddedKeyword);
    if (this.usesLease) {
      // The lease orders the inserts. The first installation, which has added the keyword, did not know that yet.
      removeAutoincrement(this.db, shadows);
      return counters;
    }
    return counters.concat(mirrors.flatMap((mirror) => {
      const shadow = shadows.find(({ index }) => index === toApplicationName(mirror.name));
      return shadow === undefined ? [] : [[mirror, shadow.name] as const];
    }));
  }

  getOrigins(table: string): IdOrigins | undefined {
    return this.tables.get(fold(table))?.origins;
  }

  rollBackTo(previous: IdPartition | undefined): void {
    this.partition = previous;
  }

  private requestSave({ name }: Table): void {
    delete this.tables.get(fold(name))?.settled;
    this.markUnsettled([name]);
  }

  /** A reserve does not show a table's highest ID, so the stored one must follow the table to its new name. */
  private followRenames(names: SchemaHistory): void {
    for (const [name, highest] of this.db.prepare(`SELECT name, highest FROM ${IDS_TABLE}`).all()) {
      const current = fold(names.resolveTable(String(name))?.name ?? String(name));
      if (current !== name) raiseHighestId(this.db, current, highest as bigint);
    }
  }

  /** True if the cluster assigns consecutive IDs under the write lease. */
  get usesLease(): boolean {
    return this.partition?.consecutiveBelow !== undefined;
  }

  /**
   * Moves the counters of the consecutive tables to their highest IDs, or back to this node's reserve.
   * @param runWrite runs one write transaction, or throws if the schema has changed since `install`
   */
  setLeased(hasLease: boolean, runWrite: (write: () => void) => void): void {
    const moved = new Map<ManagedTable, ManagedTable["settled"]>();
    runWrite(() => {
      writeMetadata(this.db, LEASED_KEY, hasLease ? this.partition!.holder : "");
      if (!this.isActive) return;
      this.adjustCounters(new Set());
      for (const [rowid, name] of this.sequences.all()) {
        const managed = this.tables.get(fold(String(name)));
        if (managed === undefined || !isConsecutive(managed.highestSeen, this.partition!)) continue;
        const highest = managed.highestSeen;
        // A row whose ID is below the reserve has not moved the counter.
        if (hasLease) this.observeRows(managed, false);
        const seq = this.chooseCounter(managed, hasLease);
        this.setCounter.run(seq, rowid!);
        this.changes.recordWrite(managed.table.name);
        moved.set(managed, { seq, highest });
      }
    });
    this.hasLease = hasLease;
    for (const [managed, settled] of moved) managed.settled = settled;
  }

  get hasReserves(): boolean {
    return this.reserves.size > 0;
  }

  get lacksReserves(): boolean {
    return this.listUnreserved().length > 0;
  }

  /**
   * Moves the counters to their reserves for an outage, or moves back those from which no ID has been taken.
   * @param runWrite as for `setLeased`
   */
  setReserved(isReserved: boolean, runWrite: (write: () => void) => void): void {
    const previous = this.reserves;
    try {
      runWrite(() => {
        this.adjustCounters(new Set());
        if (isReserved) this.addReserves();
        else this.releaseReserves();
        writeReserves(this.db, this.reserves);
        for (const managed of this.tables.values()) this.requestSave(managed.table);
        this.adjustCounters(new Set());
      });
    } catch (error) {
      this.reserves = previous;
      throw error;
    }
  }

  /** Consecutive IDs have their own reserve, and the rows of a mirror have blocks that outlast an import. */
  private listUnreserved(): [name: string, ManagedTable][] {
    return [...this.tables].filter(([name, { origins, highestSeen }]) =>
      origins !== undefined && !this.reserves.has(name) && !isConsecutive(highestSeen, this.partition!) &&
      highestSeen < MANAGED_ID_LIMIT / 2n
    );
  }

  private addReserves(): void {
    const added = this.listUnreserved()
      .map(([name, { highestSeen }]) => [name, chooseReserve(highestSeen, this.partition!)] as const);
    this.reserves = new Map([...this.reserves, ...added]);
  }

  private releaseReserves(): void {
    const { reserves } = this;
    this.reserves = new Map();
    for (const [rowid, name, seq] of this.isActive ? this.sequences.all() : []) {
      const managed = this.tables.get(fold(String(name)));
      if (managed === undefined || reserves.get(fold(String(name))) !== seq) continue;
      // An ID that the application has chosen below the reserve has not moved the counter.
      const chosenId = managed.origins!.findChosenId();
      if (chosenId < MANAGED_ID_LIMIT) managed.highestSeen = larger(managed.highestSeen, chosenId);
      this.observeRows(managed, true);
      this.setCounter.run(this.chooseCounter(managed), rowid!);
      this.changes.recordWrite(managed.table.name);
    }
  }

  private getReserve({ table }: ManagedTable): bigint | undefined {
    return this.hasReserves ? this.reserves.get(fold(table.name)) : undefined;
  }

  /** Returns the ID above which the counter must stay. */
  private getLowerBound(managed: ManagedTable): bigint {
    return larger(managed.highestSeen, this.getReserve(managed) ?? 0n);
  }

  private installTriggers(): void {
    const tables = [...this.tables.values()].map(({ table }) => table).filter(({ name }) => !isMirror(name));
    const wanted = this.partition === undefined ? [] : buildIdTriggers(tables, this.partition);
    const [shared] = wanted;
    const isInstalled = this.db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = ? AND sql = ?");
    if (shared !== undefined && isInstalled.get(shared.name, shared.sql) === undefined) this.db.exec(SHARED_TABLES_SQL);
    reconcileTriggers(this.db, isPartitionTrigger, wanted);
  }

  readPartition(): IdPartition | undefined {
    const known = readMetadata(this.db, PARTITION_KEY);
    return known === undefined ? undefined : JSON.parse(known) as IdPartition;
  }

  /** Tracks the highest ID in incoming changes, including deletes and parked changes. */
  observeIds({ table, key, changes }: TableChanges): void {
    if (this.tables.size === 0) return;
    const managed = this.tables.get(fold(this.names?.resolveTable(table)?.name ?? table));
    if (managed === undefined) return;
    let chosenId = 0n;
    for (const change of changes) {
      const rowId = change.values[change.op === OP_DELETE ? 0 : key[0]!];
      if (typeof rowId !== "bigint") continue;
      if (change.op === OP_INSERT && readIdOrigin(change) === "chosen") chosenId = larger(chosenId, rowId);
      if (rowId > managed.highestSeen && rowId < MANAGED_ID_LIMIT) {
        managed.highestSeen = rowId;
        this.unsettled.add(managed);
      }
    }
    managed.origins?.observeChosenId(chosenId);
  }

  /**
   * Moves each counter so that the next ID is in the partition and above all known IDs. Call this at the end of every
   * transaction that writes rows from other nodes.
   * @param written The names of the tables that the transaction has written.
   */
  adjustCounters(written: ReadonlySet<string>): void {
    if (!this.isActive) return;
    for (const table of written) this.changes.recordWrite(table);
    this.markUnsettled(written);
    if (this.changes.hasUnscannedCommits) this.markUnsettled(this.changes.take());
    this.adjustUnsettledCounters(false);
  }

  /**
   * Checks the counters after an application commit and adjusts them if necessary. Triggers alone are not sufficient,
   * because an upsert can consume IDs without firing them.
   * @param runWrite Runs the adjusting write when it would not conflict with another writer.
   * @returns false if the database is locked. The caller must then retry.
   */
  checkCounters(runWrite: (write: () => void) => void = (write) => write()): boolean {
    if (!this.isActive) return true;
    this.markUnsettled(this.changes.take());
    const sequences = this.readUnsettledSequences();
    const allValid = this.unsettled.values().every((managed) => {
      const counters = sequences.get(managed.counted) ?? [];
      if (isSettled(managed, counters)) return true;
      this.observeCounters(managed, counters);
      return counters.length > 0 && this.isCounterValid(counters[0]!.seq, managed);
    });
    if (allValid) return true;
    try {
      // Otherwise the application would wait while `save` reads its new entries.
      for (const { origins } of this.unsettled) origins?.readThrough(Infinity);
      runWrite(() => transaction(this.db, "IMMEDIATE", () => this.adjustCounters(new Set())));
      return true;
    } catch (error) {
      if (sqliteProblem(error) !== "busy") throw error;
      return false;
    }
  }

  /** Returns the highest known IDs. A node that receives half of this partition must assign IDs above them. */
  floor(): HighestIds {
    return Object.fromEntries(
      [...this.tables].map((
        [name, { counted, highestSeen }],
      ) => [name, String((this.initialIds.get(counted) ?? highestSeen + 1n) - 1n)]),
    );
  }

  get isActive(): boolean {
    return this.partition !== undefined && this.tables.size > 0;
  }

  private markUnsettled(tables: Iterable<string>): void {
    for (const name of tables) {
      const managed = this.tables.get(fold(name)) ?? this.byCounter.get(fold(name));
      if (managed !== undefined) this.unsettled.add(managed);
    }
  }

  private getBlocks({ table }: ManagedTable): IdBlocks {
    return chooseBlocks(table.name, this.partition!);
  }

  private chooseCounter(managed: ManagedTable, hasLease = this.hasLease): bigint {
    return chooseCounter(
      this.getLowerBound(managed),
      this.getBlocks(managed),
      hasLease || this.partition!.isAlone === true,
    );
  }

  private isCounterValid(seq: bigint, managed: ManagedTable): boolean {
    const wanted = this.chooseCounter(managed);
    if (isConsecutive(wanted, this.partition!)) return seq === wanted;
    return seq >= wanted && nextIdInPartition(seq + 1n, this.getBlocks(managed)) === seq + 1n;
  }

  private readStoredHighest({ table }: ManagedTable): bigint {
    return (this.highest.get(fold(table.name))?.[0] ?? 0n) as bigint;
  }

  /** Raises the table's highest ID to what its counters show, and reports a statement that has left the partition. */
  private observeCounters(managed: ManagedTable, counters: SequenceRows): void {
    const partition = this.partition!;
    const hasTriggerFired = counters.length > 1;
    const overrun = hasTriggerFired && managed.overruns?.find(this.readStoredHighest(managed));
    if (overrun) this.onOverrun?.(overrun);
    const isUsed = ({ seq }: SequenceRows[number]) =>
      seq !== this.getReserve(managed) &&
      (!isConsecutive(managed.highestSeen, partition) || !isReserve(seq, partition));
    if (!counters.every(isUsed)) this.observeRows(managed, counters[0]!.seq !== this.chooseCounter(managed));
    managed.highestSeen = maxCounter(counters.filter(isUsed), managed.highestSeen);
  }

  /** Raises the table's highest ID to that of its rows and, optionally, of its pending changes. */
  private observeRows(managed: ManagedTable, scanChangeLog: boolean): void {
    const { table, largest } = managed;
    const ids = [largest.get()![0]];
    if (scanChangeLog) {
      ids.push(
        this.db.prepare(`SELECT max(${id(valueColumn(table.key[0]!))}) FROM ${id(logName(table.name))}`).get()![0],
      );
    }
    for (const rowId of ids) if (typeof rowId === "bigint" && rowId > managed.highestSeen) managed.highestSeen = rowId;
  }

  /**
   * Adjusts the counters that may need it. A table stays unsettled until a later call finds nothing to do, so an
   * adjustment that is rolled back is repeated.
   * @param rescan True if triggers may have been missing, in which case rows can have any ID.
   */
  private adjustUnsettledCounters(rescan: boolean): void {
    const sequences = this.readUnsettledSequences();
    for (const managed of this.unsettled) {
      const counters = sequences.get(managed.counted) ?? [];
      if (isSettled(managed, counters)) {
        this.unsettled.delete(managed);
        continue;
      }
      const name = fold(managed.table.name);
      const before = this.readStoredHighest(managed);
      const hasDecreased = maxCounter(counters, 0n) < managed.highestSeen;
      if (before > managed.highestSeen) managed.highestSeen = before;
      this.observeCounters(managed, counters);
      if (rescan || counters.length !== 1 || !this.isCounterValid(counters[0]!.seq, managed)) {
        this.advanceCounter(managed, counters, rescan || hasDecreased);
      } else if (managed.highestSeen === before) managed.settled = { seq: counters[0]!.seq, highest: before };
      if (managed.highestSeen > before) this.raiseHighest.run(name, managed.highestSeen);
      managed.origins?.save(this.getLowerBound(managed));
    }
  }

  /**
   * Sets a table's counter so that the next ID is in the partition and above all known IDs.
   * @param scanChangeLog True if the counter may have decreased, so IDs in pending changes must be considered too.
   */
  private advanceCounter(managed: ManagedTable, counters: SequenceRows, scanChangeLog: boolean): void {
    const { table, counted } = managed;
    this.observeRows(managed, scanChangeLog);
    if (managed.highestSeen >= MANAGED_ID_LIMIT) return;
    const seq = this.chooseCounter(managed);
    const [first, ...others] = counters;
    this.changes.recordWrite(table.name);
    if (first === undefined) {
      this.db.prepare("INSERT INTO main.sqlite_sequence(name, seq) VALUES (?, ?)").run(counted, seq);
      return;
    }
    for (const { rowid } of others) this.db.prepare("DELETE FROM main.sqlite_sequence WHERE rowid = ?").run(rowid);
    if (first.seq !== seq) this.setCounter.run(seq, first.rowid);
  }

  private readUnsettledSequences(): Map<string, SequenceRows> {
    const selected = this.unsettled.size > MAX_COUNTER_LOOKUPS
      ? this.sequences.all()
      : [...this.unsettled].flatMap(({ counted }) => this.tableSequences.all(counted));
    const found = new Map<string, { rowid: bigint; seq: bigint }[]>();
    for (const [rowid, name, seq] of selected) {
      // The application can write values of any type to this table.
      const row = { rowid: rowid as bigint, seq: typeof seq === "bigint" ? seq : 0n };
      getOrCreate(found, String(name), () => []).push(row);
    }
    return found;
  }
}

/** Returns true if a table has been idle since its counter last needed no adjustment. */
function isSettled({ settled, highestSeen }: ManagedTable, counters: SequenceRows): boolean {
  return counters.length === 1 && counters[0]!.seq === settled?.seq && highestSeen === settled.highest;
}

function maxCounter(sequence: SequenceRows, minimum: bigint): bigint {
  return sequence.reduce((highest, { seq }) => seq > highest && seq < MANAGED_ID_LIMIT ? seq : highest, minimum);
}
