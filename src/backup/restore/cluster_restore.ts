/**
 * Restores a running cluster to a recovery point by rewriting rows on one node in a single transaction. The rows
 * replicate as ordinary changes and supersede earlier writes on other nodes. Tables are compared without a lock, and
 * rows that change during the comparison are rechecked under the write lock.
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

/** How often to check for a batch boundary, or for the restore barriers to be read back. */
const LOOK_MS = 50;
/** How long to wait for the rest of a batch. Its origin may have failed while publishing it. */
const BATCH_MS = 10_000;

export interface BringingBackOptions {
  /** A random ID for this restore. */
  readonly id: string;
  /** A connection to the running node's database, separate from the node's own connection. */
  readonly db: Database;
  /** The database at the recovery point, including Marmot's internal tables. */
  readonly past: Database;
  readonly streams: readonly ChangeStream[];
  /** The tables to restore. If empty, all replicated tables are restored. */
  readonly only: readonly string[];
  readonly clock: Clock;
  readonly signal: AbortSignal;
}

/** A live table paired with its version at the recovery point. */
interface Pair {
  readonly own: Table;
  readonly local: LocalTable;
  readonly mapping: Mapping;
  readonly now: DiffSource;
  readonly then: DiffSource;
  /** For each column of the live table, the index of that column at the recovery point. */
  readonly places: readonly number[];
  readonly entries: EntryWriter;
  /** The keys of the rows to recheck under the write lock, indexed by their encoded form. */
  readonly rows: Map<string, readonly SqlValue[]>;
  /** Whether the table may have been modified since the comparison began. */
  isSaid: boolean;
}

export class BringingBack {
  private readonly mapping: TableMapping;
  private readonly arrivals: Arrivals;
  private readonly pairs = new Map<string, Pair>();
  /** One reader per shard. */
  private said: readonly SaidRows[] = [];
  /** The number of recorded conflicts just before the restore wrote its rows. */
  private conflicts = 0;

  /** @throws MarmotError (refused) if a table is not replicated, cannot be written or has a different schema. */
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
    if (unknown !== undefined) throw refused(`${unknown} is not a replicated table`);
    const gone = [...before.values()].find(({ name }) => wanted.size === 0 && !installed.schema.tables.has(fold(name)));
    if (gone !== undefined) throw refused(`table ${gone.name} has been dropped since the recovery point`);
    for (const [name, table] of installed.captured) {
      if (wanted.size > 0 && !wanted.has(name)) continue;
      const then = before.get(name);
      if (then === undefined) throw refused(`table ${table.name} did not exist at the recovery point`);
      if (!isSame(table, then)) {
        throw refused(`the columns or constraints of table ${table.name} have changed since the recovery point`);
      }
      this.pairs.set(name, this.pairOf(table, then));
    }
  }

  /** Restores the rows and returns the number of changed rows per table. */
  async run(): Promise<ReadonlyMap<string, number>> {
    for (;;) {
      const changed = await this.tryOnce();
      if (changed !== undefined) return changed;
    }
  }

  /**
   * Makes one attempt. Returns undefined, without writing anything, if some concurrent changes could not be tracked.
   */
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
   * Waits until the restore's barrier is in every stream. The restore supersedes changes that other nodes made before
   * they passed the barrier.
   * @param waitForNodes Resolves once all running nodes have applied the streams' current messages.
   * @returns The number of conflicts recorded since the restore, which includes the superseded changes.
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
      throw refused(
        `table ${own.name} cannot be written: ${waiting?.reason ?? ("reason" in target ? target.reason : "")}`,
      );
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
   * Starts tracking the rows that stream messages affect.
   * @param deadline When to stop waiting for the rest of a partially received batch.
   * @returns False if a batch is partially applied, or partially received before the deadline.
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

  /** Marks the rows affected by stream messages up to the database's current cursors for rechecking. */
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

  /** Yields the rows that have pending local changes. */
  private *pending(): Generator<[Pair, readonly SqlValue[]]> {
    for (const pair of this.pairs.values()) {
      const { own, local: { log } } = pair;
      for (const { op, values } of log.read(0, log.highest(), Infinity)) {
        yield [pair, op === OP_DELETE ? values : own.keyIndexes.map((place) => values[place]!)];
      }
    }
  }

  /** Writes the restored rows and their log entries. The caller must hold the write lock. */
  private write(): Map<string, number> {
    if (schemaVersion(this.options.db) !== this.mapping.installed.version) {
      throw refused("the schema changed during the restore. Try again");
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
    // Record the restore even if no row differs, because other nodes may have writes that have not arrived yet.
    const places = this.options.streams.map(() => null);
    new Restores(this.options.db).begin({ id: this.options.id, tables: Object.fromEntries(made), places });
    return changed;
  }

  /** Computes the changes that restore a table. Deletes come first, to release their UNIQUE values. */
  private changesOf(pair: Pair): Change[] {
    const { own, now, then, rows } = pair;
    // A concurrent write may have displaced a row through a UNIQUE constraint, which no change records.
    if (pair.isSaid && own.uniques.length > 0) {
      for (const missing of diffTable(then, now, "missing")) {
        for (const { key } of missing) markForRecheck(pair, key);
      }
    }
    const [gone, written]: [Change[], Change[]] = [[], []];
    for (const key of rows.values()) {
      const [present, past] = [now.finder.read(key), pastRow(pair, key)];
      if (past === undefined && present !== undefined) gone.push({ op: OP_DELETE, seq: 0, stamp: 0n, values: key });
      // Several rows can share a key that contains NULL, so one matching row does not prove that nothing changed.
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
  return new MarmotError(`Cannot restore the cluster: ${state}.`, EXIT.refused);
}
