/**
 * Brings the tables of a running node to what they were, as one transaction of its application would: the other nodes get it as
 * any other change, and what they had written before lies under it. What differs is looked for without a lock; what anybody says
 * of a row meanwhile is looked at again under it.
 */
import { applyChanges } from "../../replication/apply/row_applier.ts";
import { columnIndexes, DiffSource, diffTable, isEqual, isSame } from "../../replication/repair/table_diff.ts";
import { type LocalTable, type Mapping, TableMapping } from "../../replication/apply/table_mapping.ts";
import type { ChangeStream } from "../../core/change_stream_interface.ts";
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Clock } from "../../core/runtime_interface.ts";
import { type SaidRow, SaidRows } from "./touched_rows.ts";
import { Arrivals } from "../../sqlite/writer/change_feed_table.ts";
import { countConflicts } from "../../sqlite/metadata/conflicts.ts";
import { holdingLock, transaction } from "../../sqlite/driver/connection.ts";
import { Cursors, readHalfApplied, readPositions } from "../../sqlite/metadata/cursors.ts";
import { EntryWriter } from "../../sqlite/changelog/entry_writer.ts";
import { readCaptured } from "../../sqlite/metadata/id_partitions.ts";
import { readInstalled } from "../../sqlite/install/installed_state.ts";
import { readParked } from "../../sqlite/metadata/parked_changes.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { Restores } from "../../sqlite/metadata/restore_barriers.ts";
import { readSchema, schemaVersion, type Table } from "../../sqlite/catalog/introspect.ts";
import { type Change, OP_DELETE, OP_INSERT, OP_UPDATE, type SqlValue } from "../../wire/change.ts";
import { rowName } from "../../wire/row_key.ts";

/** How often it is looked whether a batch is there as a whole, ms */
const LOOK_MS = 50;
/** A node may have died in the middle of one: after this time its rest is waited for no longer, ms */
const BATCH_MS = 10_000;

export interface BringingBackOptions {
  /** of this restore, random */
  readonly id: string;
  /** of the running node; its own connection stays out of this */
  readonly db: Database;
  /** the tables as they were, with all that is Marmot's */
  readonly past: Database;
  readonly streams: readonly ChangeStream[];
  /** only these tables; all that are replicated when there are none */
  readonly only: readonly string[];
  readonly clock: Clock;
  readonly signal: AbortSignal;
}

/** A table as it is, and as it was. */
interface Pair {
  readonly own: Table;
  readonly local: LocalTable;
  readonly mapping: Mapping;
  readonly now: DiffSource;
  readonly then: DiffSource;
  /** for each column of now the place of its value then */
  readonly places: readonly number[];
  readonly entries: EntryWriter;
  /** rows to be looked at, by name */
  readonly rows: Map<string, readonly SqlValue[]>;
  /** somebody has written to it since it was compared */
  isSaid: boolean;
}

export class BringingBack {
  private readonly mapping: TableMapping;
  private readonly arrivals: Arrivals;
  private readonly pairs = new Map<string, Pair>();
  /** by shard */
  private said: readonly SaidRows[] = [];
  /** noted before it began */
  private conflicts = 0;

  /** @throws MarmotError (refused) when the tables are not what they were */
  constructor(private readonly options: BringingBackOptions) {
    const { db, past, only } = options;
    const installed = readInstalled(db);
    const include = ["*", ...[...installed.captured.values()].map(({ name }) => name)];
    this.arrivals = new Arrivals(db);
    this.arrivals.useSchema(installed);
    this.mapping = new TableMapping(db, installed, { include, exclude: [] }, this.arrivals);
    const before = new Map(readCaptured(past).tables.map((table) => [fold(table.name), table]));
    const wanted = new Set(only.map(fold));
    const unknown = only.find((name) => !installed.captured.has(fold(name)));
    if (unknown !== undefined) throw refused(`${unknown} is not a table that is replicated`);
    const gone = [...before.values()].find(({ name }) => wanted.size === 0 && !installed.schema.tables.has(fold(name)));
    if (gone !== undefined) throw refused(`the table ${gone.name} is gone since then`);
    for (const [name, table] of installed.captured) {
      if (wanted.size > 0 && !wanted.has(name)) continue;
      const then = before.get(name);
      if (then === undefined) throw refused(`the table ${table.name} was not there yet`);
      if (!isSame(table, then)) throw refused(`the table ${table.name} has other columns or constraints than then`);
      this.pairs.set(name, this.pairOf(table, then));
    }
  }

  /** @returns how many rows were changed, by table */
  async run(): Promise<ReadonlyMap<string, number>> {
    for (;;) {
      const changed = await this.tryOnce();
      if (changed !== undefined) return changed;
    }
  }

  /** @returns undefined if what it heard meanwhile was not all: nothing was done then */
  private async tryOnce(): Promise<ReadonlyMap<string, number> | undefined> {
    const { db, clock, signal } = this.options;
    const patience = clock.now() + BATCH_MS;
    while (!transaction(db, "DEFERRED", () => this.listen(patience))) await clock.sleep(LOOK_MS, signal);
    for (const pair of this.pairs.values()) await this.compare(pair);
    await this.hear();
    return await holdingLock(db, async () => {
      await this.hear();
      if (this.said.some(({ hasMissed }) => hasMissed)) return undefined;
      for (const [{ own }, key] of this.pending()) this.note({ table: own.name, key });
      return this.arrivals.noting(() => this.write())();
    });
  }

  /**
   * Waits until the restore has its place in all streams: what other nodes had written before they passed it goes under it.
   * @param reached resolves once all nodes that run have applied what the streams hold
   * @returns how many of these changes were noted as conflicts by then
   */
  async settle(reached: () => Promise<unknown>): Promise<number> {
    const { db, id, clock, signal } = this.options;
    const isPlaced = () => new Restores(db).own.find((one) => one.id === id)?.places.includes(null) === false;
    while (!isPlaced()) await clock.sleep(LOOK_MS, signal);
    await reached();
    return countConflicts(db) - this.conflicts;
  }

  private pairOf(own: Table, then: Table): Pair {
    const { db, past } = this.options;
    const { encoding } = this.mapping.installed.schema;
    const target = this.mapping.of(this.mapping.logs.get(fold(own.name))!.shape);
    const waiting = readParked(db).find(({ table }) => fold(table) === fold(own.name));
    if (target.kind !== "write" || waiting !== undefined) {
      throw refused(`${own.name} can't be written: ${waiting?.reason ?? ("reason" in target ? target.reason : "")}`);
    }
    return {
      own,
      local: target.local,
      mapping: target.mapping,
      now: new DiffSource(db, own, encoding),
      then: new DiffSource(past, then, readSchema(past, true).encoding),
      places: columnIndexes(then, own),
      entries: new EntryWriter(db, own, encoding),
      rows: new Map(),
      isSaid: false,
    };
  }

  /**
   * @param patience until when the rest of a batch is waited for
   * @returns false while a batch is in the tables, or has come, by half
   */
  private listen(patience: number): boolean {
    const { db, streams, clock } = this.options;
    if (readHalfApplied(db).length > 0) return false;
    if (!new Cursors(db).isBetweenBatches && clock.now() < patience) return false;
    this.said = streams.map((stream, shard) => new SaidRows(db, shard, stream, this.mapping));
    return true;
  }

  private async compare(pair: Pair): Promise<void> {
    const { now, then } = pair;
    const { clock, signal } = this.options;
    for (const diff of [diffTable(now, then, "missing or changed"), diffTable(then, now, "missing")]) {
      for (const rows of diff) {
        for (const { key } of rows) markForRecheck(pair, key);
        await clock.sleep(0, signal);
      }
    }
  }

  /** Notes the rows that were spoken of up to where the tables are now. */
  private async hear(): Promise<void> {
    const cursors = readPositions(this.options.db);
    for (const [shard, said] of this.said.entries()) {
      for await (const row of said.upTo(cursors.get(shard)?.sequence ?? 0)) this.note(row);
    }
  }

  private note({ table, key }: Pick<SaidRow, "table" | "key">): void {
    const pair = this.pairs.get(fold(table));
    if (pair === undefined) return;
    markForRecheck(pair, key);
    pair.isSaid = true;
  }

  /** The rows that entries speak of which have not come back. */
  private *pending(): Generator<[Pair, readonly SqlValue[]]> {
    for (const pair of this.pairs.values()) {
      const { own, local: { log } } = pair;
      for (const { op, values } of log.read(0, log.highest(), Infinity)) {
        yield [pair, op === OP_DELETE ? values : own.keyIndexes.map((place) => values[place]!)];
      }
    }
  }

  /** Under the write lock. */
  private write(): Map<string, number> {
    if (schemaVersion(this.options.db) !== this.mapping.installed.version) {
      throw refused("the schema has just changed. Try again");
    }
    const changed = new Map<string, number>();
    const made = new Map<string, number>();
    this.conflicts = countConflicts(this.options.db);
    for (const [name, pair] of this.pairs) {
      const changes = this.changesOf(pair);
      made.set(name, 0);
      if (changes.length === 0) continue;
      applyChanges(changes, pair.local, pair.mapping, undefined, () => {});
      for (const change of changes) pair.entries.add(change);
      made.set(name, pair.local.log.highest());
      changed.set(pair.own.name, changes.length);
    }
    // also where nothing differs here: others may have written what nobody has seen yet
    const places = this.options.streams.map(() => null);
    new Restores(this.options.db).begin({ id: this.options.id, tables: Object.fromEntries(made), places });
    return changed;
  }

  /** What is gone comes first: its UNIQUE values are free then. */
  private changesOf(pair: Pair): Change[] {
    const { own, now, then, rows } = pair;
    // one may have lost its place to another since, which nobody says of it
    if (pair.isSaid && own.uniques.length > 0) {
      for (const missing of diffTable(then, now, "missing")) {
        for (const { key } of missing) markForRecheck(pair, key);
      }
    }
    const [gone, written]: [Change[], Change[]] = [[], []];
    for (const key of rows.values()) {
      const [present, past] = [now.finder.read(key), pastRow(pair, key)];
      if (past === undefined && present !== undefined) gone.push({ op: OP_DELETE, seq: 0, stamp: 0n, values: key });
      // of several rows that share a key with NULL in it, one may be as it was
      else if (past !== undefined && (key.includes(null) || !isEqual(past, present))) {
        written.push({ op: present === undefined ? OP_INSERT : OP_UPDATE, seq: 0, stamp: 0n, values: past });
      }
    }
    return [...gone, ...written];
  }
}

function pastRow({ then, places }: Pair, key: readonly SqlValue[]): SqlValue[] | undefined {
  const row = then.finder.read(key);
  return row && places.map((place) => row[place]!);
}

/** Adds a row to those that are compared again under the write lock. */
function markForRecheck({ own, rows }: Pair, key: readonly SqlValue[]): void {
  rows.set(rowName(key, own.collations), key);
}

function refused(state: string): MarmotError {
  return new MarmotError(`Cannot bring the cluster back: ${state}.`, EXIT.refused);
}
