/**
 * Reconciles change logs and capture triggers with the application's schema, in one transaction or in batches.
 * Installation runs at startup and after every schema change. It writes nothing if the schema has not changed.
 */
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { hasFixedColumns, type TablePatterns, whyExcluded } from "../../core/table_filter.ts";
import { refusal, transaction } from "../driver/connection.ts";
import { droppableColumns } from "../catalog/droppable_columns.ts";
import { advanceCaptureGeneration, writeTableFilter } from "../metadata/backup_metadata.ts";
import { forgetGapsOf, rememberGap, renameCompared } from "../metadata/capture_gaps.ts";
import { collidingIds, type IdLanes } from "../metadata/id_partitions.ts";
import { FIRST_INSTALL, type Installed, isPartlyInstalled, type Note } from "./installed_state.ts";
import { type ColumnRename, LogUpkeep, renewedColumns } from "../changelog/log_migration.ts";
import { type KnownTable, Names } from "../metadata/schema_history.ts";
import { createOwnTables, FORMAT, hasOwnTables, NODE_TABLE, readFact, writeFact } from "../catalog/internal_tables.ts";
import { renameParked } from "../metadata/parked_changes.ts";
import { fold, id } from "../driver/quote.ts";
import { keepNames } from "../ddl/stable_ids.ts";
import type { SchemaPlan } from "../ddl/migration_planner.ts";
import { renamedInRebuild, takeSample } from "../metadata/row_samples.ts";
import {
  PREFIX,
  readSchema,
  type Schema,
  schemaVersion,
  type SkippedTable,
  type Table,
} from "../catalog/introspect.ts";
import { isOvertaken, type TableTriggers, triggersByTable } from "./trigger_order.ts";
import {
  columnsOfTrigger,
  dropMarksSql,
  logName,
  logSql,
  marksSql,
  tableOfLog,
  tableOfMarks,
  tableOfTrigger,
  triggerTexts,
} from "../changelog/triggers.ts";

/** Lengths of node IDs and capture gap IDs, in hexadecimal digits. */
const ID_DIGITS = 32;
const GAP_DIGITS = 16;

export interface InstallRequest {
  readonly patterns: TablePatterns;
  readonly rowidTables: boolean;
  /** Whether the first installation queues the existing rows for publishing. */
  readonly backfill: boolean;
  readonly shards: number;
  /** Returns the given number of random hexadecimal digits. */
  readonly newId: (digits: number) => string;
  /**
   * Returns the highest sequence number of a table's log that was scanned under the previous schema, or 0 at startup.
   */
  readonly scanned: (table: string) => number;
  /** Keeps database-assigned IDs from colliding with those of other nodes. */
  readonly ids?: IdLanes;
  /** A schema change from another node, to be applied in the same transaction. */
  readonly change?: SchemaChange | undefined;
}

export interface SchemaChange extends Pick<SchemaPlan, "rebuilt"> {
  readonly make: () => void;
}

/** The result of a batch that has left work for the next one. */
export interface PartialInstall {
  readonly isPartial: true;
  readonly notes: readonly Note[];
}

/**
 * Installs or updates all change logs and capture triggers in one transaction.
 * @throws SQLite's busy error if the write lock is unavailable. The database is then unchanged.
 */
export function install(db: Database, request: InstallRequest): Installed;
/** Commits after about `maxStatements` DDL statements. The next call continues from there, even in another process. */
export function install(db: Database, request: InstallRequest, maxStatements: number): Installed | PartialInstall;
export function install(db: Database, request: InstallRequest, maxStatements = Infinity): Installed | PartialInstall {
  // Reading the schema is half of the work, so do it before taking the write lock.
  const read = () => ({ schema: readSchema(db, request.rowidTables), version: schemaVersion(db) });
  const before = transaction(db, "DEFERRED", read);
  return transaction(db, "IMMEDIATE", () => {
    request.change?.make();
    const { schema } = schemaVersion(db) === before.version ? before : read();
    return new Installation(db, request, schema).run(maxStatements);
  });
}

/** Holds the state of one installation transaction. */
class Installation {
  private readonly notes: Note[] = [];
  /** Triggers by case-folded table name, in the order of sqlite_schema. */
  private triggers: ReadonlyMap<string, TableTriggers>;
  private names!: Names;
  private readonly logs: LogUpkeep;
  /**
   * Staging copies that replaced a table, by the table's case-folded name. Each value holds the name under which the
   * copy was captured and the temporary name that now identifies its log.
   */
  private readonly copies = new Map<string, { readonly then: string; readonly log: string }>();
  private readonly moved = new Set<string>();
  private readonly renames = new Map<string, string>();
  private readonly renamedColumns: { readonly table: string; readonly renamed: readonly ColumnRename[] }[] = [];
  /**
   * Maps the case-folded new name of each renamed table to its old name. These tables had capture triggers until this
   * transaction, so they have no capture gap.
   */
  private readonly renamed = new Map<string, string>();
  /** Case-folded names of renamed tables and staging copies that had a trigger newer than their capture triggers. */
  private readonly overtaken = new Set<string>();
  /** True if the schema has changed since the previous installation. */
  private isChanged = true;
  /** Approximate number of DDL statements executed for change logs and capture triggers. */
  private statements = 0;

  constructor(private readonly db: Database, private readonly request: InstallRequest, private schema: Schema) {
    this.logs = new LogUpkeep(db);
    this.triggers = triggersByTable(this.schema);
  }

  run(maxStatements: number): Installed | PartialInstall {
    const first = !hasOwnTables(this.db) || isPartlyInstalled(this.db);
    createOwnTables(this.db, this.schema.own);
    const nodeId = this.identity();
    writeTableFilter(this.db, this.request.patterns);
    this.isChanged = readFact(this.db, "schema") !== String(schemaVersion(this.db));
    this.names = Names.read(this.db);
    this.followRenames();
    const excluded = this.schema.skipped.filter(({ isShadow }) => !isShadow).map(({ name, reason }) => ({
      name,
      reason,
    }));
    const captured = new Map<string, Table>();
    const refused: SkippedTable[] = [];
    for (const [folded, table] of this.schema.tables) {
      const reason = whyExcluded(table.name, this.request.patterns);
      if (reason !== undefined) {
        excluded.push({ name: table.name, reason });
        this.release(table.name);
        continue;
      }
      if (this.canSplit && this.statements >= maxStatements) return this.endBatch(first);
      const problem = this.tryCapture(table, first);
      if (problem === undefined) captured.set(folded, table);
      else refused.push({ name: table.name, reason: problem });
    }
    const budget = this.canSplit ? maxStatements - this.statements : Infinity;
    if (this.request.ids?.installTriggers(captured.values(), budget) === false) return this.endBatch(first);
    if (first) this.db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name = ?`).run(FIRST_INSTALL);
    this.skip(refused);
    for (const { name } of this.schema.skipped) this.dropTriggers(name);
    this.forgetDropped(captured);
    this.dropMarks(captured);
    for (const { name, reason } of excluded) this.note("notReplicated", name, reason);
    for (const { name, reason } of refused) this.note("captureRejected", name, reason);
    excluded.push(...refused);
    const colliding = collidingIds(captured.values());
    if (colliding.length > 0) this.note("idsMayCollide", colliding.join(", "));
    this.request.ids?.install(captured.values(), this.names);
    if (this.request.change === undefined) keepNames(this.db, this.renames, this.renamedColumns);
    const { schema, names, notes } = this;
    const version = schemaVersion(this.db);
    if (readFact(this.db, "schema") !== String(version)) writeFact(this.db, "schema", String(version));
    const logs = new Set(this.ownTables().map((name) => tableOfLog(fold(name))).filter((table) => table !== undefined));
    const { moved, renames } = this;
    return { nodeId, schema, version, captured, excluded, names, logs, moved, renames, notes };
  }

  /** False if this transaction has moved logs or changed tables itself, which a later batch could not detect. */
  private get canSplit(): boolean {
    return this.moved.size === 0 && this.request.change === undefined;
  }

  private endBatch(first: boolean): PartialInstall {
    if (first) writeFact(this.db, FIRST_INSTALL, "incomplete");
    keepNames(this.db, this.renames, this.renamedColumns);
    return { isPartial: true, notes: this.notes };
  }

  /** Tables that this transaction rebuilt. No write to them can have bypassed the capture triggers. */
  private get rebuilt(): SchemaPlan["rebuilt"] {
    return this.request.change?.rebuilt ?? new Map();
  }

  private ownTables(): string[] {
    const sql =
      "SELECT name FROM main.sqlite_schema WHERE type = 'table' AND name LIKE '\\_\\_marmot\\_\\_%' ESCAPE '\\'";
    return this.db.prepare(sql).all().map(([name]) => String(name));
  }

  /** Checks and updates the format version, and returns the node ID. The first installation generates the ID. */
  private identity(): string {
    const format = readFact(this.db, "format");
    if (format !== undefined && Number(format) > FORMAT) {
      const formats =
        `its internal tables have format version ${format}, but this version of Marmot supports only up to ${FORMAT}`;
      throw new MarmotError(`Cannot use this database: ${formats}. Upgrade Marmot.`, EXIT.refused);
    }
    if (Number(format) !== FORMAT) writeFact(this.db, "format", String(FORMAT));
    const known = readFact(this.db, "id");
    if (known !== undefined) return known;
    const made = this.request.newId(ID_DIGITS);
    writeFact(this.db, "id", made);
    return made;
  }

  /**
   * Moves the change logs and metadata of renamed tables to their new names. A renamed table keeps its capture
   * triggers, whose names still contain the old table name.
   */
  private followRenames(): void {
    const found = this.schema.triggers.flatMap((trigger) => {
      const made = tableOfTrigger(trigger.name);
      if (made?.suffix !== "insert" || fold(made.table) === fold(trigger.table)) return [];
      return [{ then: made.table, now: trigger.table, columns: columnsOfTrigger(trigger.sql) }];
    });
    for (const [now, { then, columns }] of this.rebuilt) {
      const table = this.schema.tables.get(now);
      if (table !== undefined && fold(then) !== now) {
        found.push({ then, now: table.name, columns: columns.map(([a, b]) => [a, b]) });
      }
    }
    if (found.length === 0) return;
    const triggers = new Set(found.map(({ then }) => fold(then)));
    // A table that is excluded under its new name is treated as dropped, and its log keeps the old name.
    const moved = found.filter(({ now }) => whyExcluded(now, this.request.patterns) === undefined);
    for (const { now } of moved) {
      if (isOvertaken(this.triggersOf(now))) this.overtaken.add(fold(now));
    }
    const leaving = new Set(moved.map(({ then }) => fold(then)));
    for (const { name } of this.schema.triggers) {
      const made = tableOfTrigger(name);
      if (made !== undefined && triggers.has(fold(made.table))) this.db.exec(`DROP TRIGGER ${id(name)}`);
    }
    const renamed = moved.filter(({ then, now }) => {
      const taken = this.logs.has(now) && !leaving.has(fold(now));
      if (taken) this.followSwap(then, now);
      return !taken && this.logs.has(then);
    });
    this.logs.rename(renamed.map(({ then, now }) => [then, now]));
    renameParked(this.db, renamed.map(({ then, now }) => [then, now]));
    renameCompared(this.db, renamed.map(({ then, now }) => [then, now]));
    const homes = renamed.map(({ then, now }) => this.names.homeAfterRename(then, now));
    const shapes = renamed.map(({ then }) => this.names.tables.get(fold(then))?.shape ?? null);
    const had = renamed.map(({ then }) => new Map(this.names.affinitiesOf(then)));
    for (const [place, { then, now }] of renamed.entries()) {
      this.names.renameTable(then, now, homes[place]!, had[place]!);
      this.moved.add(fold(then)).add(fold(now));
      this.renames.set(fold(then), fold(now));
      this.renamed.set(fold(now), then);
    }
    for (const [place, { then, now, columns }] of renamed.entries()) {
      this.renameColumns(now, columns);
      this.names.rememberLog(now, shapes[place]!, columns);
      this.note("tableRenamed", now, `formerly ${then}`);
    }
    this.schema = readSchema(this.db, this.request.rowidTables);
    this.triggers = triggersByTable(this.schema);
  }

  /**
   * Handles a staging copy that was renamed to replace the original table. Writes since the rename are in the copy's
   * log, which is set aside here and merged by `captureTable`.
   */
  private followSwap(then: string, now: string): void {
    if (this.logs.has(then)) {
      // Use a temporary name, because another table may now have the copy's name.
      const log = `${PREFIX}copy_${this.copies.size}`;
      this.logs.rename([[then, log]]);
      this.copies.set(fold(now), { then, log });
    }
    this.moved.add(fold(then));
    this.names.rememberState(then, "dropped");
    forgetGapsOf(this.db, then);
  }

  /**
   * Applies column renames and drops to a table's log, based on the text of its existing insert trigger.
   * @returns The columns that were dropped and added again under the same name. The log treats them as new columns.
   */
  private followColumns(table: Table, trigger: string | undefined, since: number): readonly string[] {
    const columns = trigger === undefined ? [] : columnsOfTrigger(trigger);
    this.renameColumns(table.name, columns);
    const gone = this.isChanged ? this.logs.columnsGone(table.name, table.columns, since) : [];
    const renewed = [...new Set([...renewedColumns(columns.map(([, now]) => now), table.columns), ...gone])];
    this.logs.dropColumns(table.name, renewed);
    return renewed;
  }

  private renameColumns(table: string, columns: readonly ColumnRename[]): void {
    const renamed = columns.filter(([then, now]) => fold(then) !== fold(now));
    if (renamed.length === 0) return;
    this.logs.renameColumns(table, renamed);
    this.names.renameColumns(table, renamed);
    this.renamedColumns.push({ table, renamed });
    for (const [then, now] of renamed) this.note("columnRenamed", table, `renamed from ${then} to ${now}`);
  }

  /**
   * Captures a table inside a savepoint.
   * @returns The reason if SQLite rejected the change log or triggers, in which case the savepoint is rolled back.
   */
  private tryCapture(table: Table, first: boolean): string | undefined {
    const said = this.notes.length;
    const { statements } = this;
    const refused = refusal(this.db, () => this.capture(table, first));
    if (refused === undefined) return undefined;
    this.notes.length = said;
    this.statements = statements;
    // The cached history may include changes that were just rolled back.
    this.names = Names.read(this.db);
    return `SQLite rejected its change log or capture triggers: ${refused.message}`;
  }

  /** Moves rejected tables to the schema's skipped list, so that they are treated like unsupported tables. */
  private skip(refused: readonly SkippedTable[]): void {
    if (refused.length === 0) return;
    const names = new Set(refused.map(({ name }) => fold(name)));
    const tables = new Map([...this.schema.tables].filter(([folded]) => !names.has(folded)));
    this.schema = { ...this.schema, tables, skipped: [...this.schema.skipped, ...refused] };
  }

  /** Creates or updates one table's change log and triggers, and repairs entries affected by a schema change. */
  private capture(table: Table, first: boolean): void {
    const triggers = this.triggersOf(table.name);
    const { ours } = triggers;
    const insertTrigger = ours.find((trigger) => tableOfTrigger(trigger.name)!.suffix === "insert");
    const hasLog = this.schema.own.has(fold(logName(table.name)));
    const known = this.names.tables.get(fold(table.name));
    const since = this.request.scanned(this.renamed.get(fold(table.name)) ?? table.name);
    const isRebuilt = hasLog && ours.length === 0 && known?.state === "captured";
    const rebuilt = this.rebuilt.get(fold(table.name));
    if (isRebuilt) {
      this.renameColumns(table.name, rebuilt?.columns ?? renamedInRebuild(this.db, table, this.schema.encoding));
    }
    const renewed = hasLog ? this.followColumns(table, insertTrigger?.sql, since) : [];
    const droppable = hasFixedColumns(table.name, this.request.patterns) ? new Set<string>() : droppableColumns(table);
    const expected = triggerTexts(table, droppable);
    const right = ours.length === expected.length &&
      ours.every((t, i) => t.name === expected[i]!.name && t.sql === expected[i]!.sql);
    const overtaken = this.overtaken.has(fold(table.name)) || (ours.length > 0 && isOvertaken(triggers));
    let added: readonly string[] = [];
    if (!right || overtaken || !hasLog || renewed.length > 0) {
      this.dropTriggers(table.name);
      if (!hasLog) this.db.exec(logSql(table));
      else added = this.fitColumns(table, known);
      for (const sql of marksSql(table)) this.db.exec(sql);
      for (const { sql } of expected) this.db.exec(sql);
      advanceCaptureGeneration(this.db, table.name);
      this.statements += ours.length + 1 + expected.length;
    }
    const copy = this.copies.get(fold(table.name));
    if (copy !== undefined) this.logs.takeOver(table, copy.log, this.request.scanned(copy.then));
    if (overtaken) {
      this.logs.refresh(table, since);
      this.note("triggersReordered", table.name, "an application trigger was created after the capture triggers");
    }
    const before = known?.shape?.fingerprint ?? table.fingerprint;
    if (hasLog && before !== table.fingerprint) {
      this.logs.keepDisplaced(table, this.names.constraintsAt(table.name, before) ?? []);
    }
    const untriggered = ours.length === 0 && !this.renamed.has(fold(table.name)) && rebuilt === undefined;
    // A table that reuses the name of a renamed or dropped table is a different table.
    const isNew = known === undefined || known.state === "renamed" || known.state === "dropped";
    if (first ? this.request.backfill && isNew : isNew && untriggered) this.logAllRows(table, first);
    if (isRebuilt && untriggered) this.logs.refreshAfterGap(table);
    if (!isNew && (untriggered || !hasLog)) this.endGap(table.name, known.state === "excluded");
    this.names.rememberCaptured(table);
    takeSample(this.db, table, this.schema.encoding);
    if (added.length > 0 || this.names.filledOf(table.name).size > 0) {
      this.names.rememberFilled(table.name, added, this.logs.highest(table.name));
    }
  }

  /**
   * Makes the log's columns match the table's, and discards entries that lack the current primary key.
   * @returns The added columns.
   */
  private fitColumns(table: Table, known: KnownTable | undefined): readonly string[] {
    const shape = known?.shape;
    const added = this.logs.fitColumns(table, shape?.key.map((place) => shape.columns[place]!) ?? []);
    for (const column of added) this.note("columnAdded", table.name, column);
    const keyless = this.logs.dropKeyless(table, added);
    if (keyless > 0) {
      const name = fold(table.name);
      this.moved.add(name);
      for (const [then, now] of this.renames) if (now === name) this.renames.delete(then);
      const reason = "the primary key has changed, and these changes contain only the old key";
      this.note("pendingChangesDiscarded", table.name, `${keyless} changes: ${reason}`);
    }
    return added;
  }

  private logAllRows(table: Table, first: boolean): void {
    const rows = this.logs.logRows(table);
    this.note(first ? "backfillQueued" : "tableAdded", table.name, `${rows} rows`);
  }

  /**
   * Handles a table that had no capture triggers for some time. Unless the table was excluded, this records a capture
   * gap, which is repaired by comparing the table with another node's.
   */
  private endGap(table: string, wasExcluded: boolean): void {
    if (wasExcluded) {
      const reason = "the table was previously excluded; its existing rows are not published, and changes that other " +
        "nodes made while it was excluded are missing on this node";
      this.note("tableIncluded", table, reason);
      return;
    }
    const gap = { table, id: this.request.newId(GAP_DIGITS), logged: this.logs.highest(table) };
    rememberGap(this.db, gap, this.request.shards);
    const reason = "the table was rebuilt or its capture triggers were dropped; it will be compared with another " +
      "node's table, and any differences will be repaired";
    this.note("captureResumed", table, reason);
  }

  private dropTriggers(table: string): void {
    for (const trigger of this.triggersOf(table).ours) this.db.exec(`DROP TRIGGER ${id(trigger.name)}`);
  }

  private triggersOf(table: string): TableTriggers {
    return this.triggers.get(fold(table)) ?? { ours: [], theirs: [] };
  }

  /** Stops capturing an excluded table. Its log is kept until it has no pending entries. */
  private release(name: string): void {
    this.dropTriggers(name);
    if (this.logs.has(name) && this.logs.isEmpty(name)) this.logs.drop(name);
    this.names.rememberState(name, "excluded");
  }

  /** Records dropped tables, and drops their logs once all entries have been read back from the stream. */
  private forgetDropped(captured: ReadonlyMap<string, Table>): void {
    const skipped = new Set(this.schema.skipped.map(({ name }) => fold(name)));
    for (const known of [...this.names.tables.values()]) {
      if (this.schema.tables.has(fold(known.name)) || skipped.has(fold(known.name))) continue;
      if (known.state === "captured") {
        this.names.rememberState(known.name, "dropped");
        forgetGapsOf(this.db, known.name);
        this.note("tableDropped", known.name);
      }
    }
    for (const { name, shape } of [...this.names.tables.values()]) {
      if (shape === null || captured.has(fold(name)) || !this.isChanged || !this.logs.has(name)) continue;
      const gone = this.logs.columnsGone(name, shape.columns, this.request.scanned(name));
      if (gone.length > 0) this.names.leaveOut(name, shape, gone);
    }
    for (const folded of this.schema.own.keys()) {
      const table = tableOfLog(folded);
      if (table === undefined || this.schema.tables.has(table)) continue;
      const known = this.names.tables.get(table);
      if (this.logs.has(table) && (this.logs.isEmpty(table) || known?.shape == null)) this.logs.drop(table);
    }
  }

  /** Drops the displacement tables of tables that are no longer captured or no longer in a cascade cycle. */
  private dropMarks(captured: ReadonlyMap<string, Table>): void {
    for (const folded of this.schema.own.keys()) {
      const table = tableOfMarks(folded);
      if (table !== undefined && !captured.get(table)?.cascadesToItself) this.db.exec(dropMarksSql(table));
    }
  }

  private note(code: Note["code"], table: string, reason?: string): void {
    this.notes.push({ code, table, ...(reason === undefined ? {} : { reason }) });
  }
}
