/**
 * Puts change logs and triggers right, in one transaction or in batches: at the start, and whenever the schema changed.
 * Run again without a change of the schema it writes nothing.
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

/** Of a node's id, and of a gap's */
const ID_DIGITS = 32;
const GAP_DIGITS = 16;

export interface InstallRequest {
  readonly patterns: TablePatterns;
  readonly rowidTables: boolean;
  /** at a first start: publish the rows that are there */
  readonly backfill: boolean;
  readonly shards: number;
  /** random hex digits */
  readonly newId: (digits: number) => string;
  /** highest seq of a table's log that a scan under the former schema saw; 0 at the start */
  readonly scanned: (table: string) => number;
  /** keeps the ids that the database assigns apart from those of other nodes */
  readonly ids?: IdLanes;
  /** what another node did to the schema: it is done here in the same transaction */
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

/** Rejects, by throwing what SQLite throws, when the lock can't be had: nothing has changed then. */
export function install(db: Database, request: InstallRequest): Installed;
/** Commits after about `maxStatements` DDL statements. The next call continues from there, even in another process. */
export function install(db: Database, request: InstallRequest, maxStatements: number): Installed | PartialInstall;
export function install(db: Database, request: InstallRequest, maxStatements = Infinity): Installed | PartialInstall {
  // half of the work is reading, for which nobody has to wait
  const read = () => ({ schema: readSchema(db, request.rowidTables), version: schemaVersion(db) });
  const before = transaction(db, "DEFERRED", read);
  return transaction(db, "IMMEDIATE", () => {
    request.change?.make();
    const { schema } = schemaVersion(db) === before.version ? before : read();
    return new Installation(db, request, schema).run(maxStatements);
  });
}

class Installation {
  private readonly notes: Note[] = [];
  /** by folded table, in the order of sqlite_schema */
  private triggers: ReadonlyMap<string, TableTriggers>;
  private names!: Names;
  private readonly logs: LogUpkeep;
  /** folded name of a table → the name its new copy had, while that was logged, and what its log is called now */
  private readonly copies = new Map<string, { readonly then: string; readonly log: string }>();
  private readonly moved = new Set<string>();
  private readonly renames = new Map<string, string>();
  private readonly renamedColumns: { readonly table: string; readonly renamed: readonly ColumnRename[] }[] = [];
  /** folded names that tables took with a rename, and what they had before: their triggers were there until this transaction */
  private readonly renamed = new Map<string, string>();
  /** folded names of those among them, and of copies that took a name, whose triggers were not the last */
  private readonly overtaken = new Set<string>();
  /** the schema is another than the last install left */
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

  /** Tables that this transaction itself has made anew: nobody wrote to them without triggers. */
  private get rebuilt(): SchemaPlan["rebuilt"] {
    return this.request.change?.rebuilt ?? new Map();
  }

  private ownTables(): string[] {
    const sql =
      "SELECT name FROM main.sqlite_schema WHERE type = 'table' AND name LIKE '\\_\\_marmot\\_\\_%' ESCAPE '\\'";
    return this.db.prepare(sql).all().map(([name]) => String(name));
  }

  private identity(): string {
    const format = readFact(this.db, "format");
    if (format !== undefined && Number(format) > FORMAT) {
      const formats = `its Marmot tables have format ${format}, this Marmot knows ${FORMAT}`;
      throw new MarmotError(`Cannot use this database: ${formats}. Use a newer Marmot.`, EXIT.refused);
    }
    if (Number(format) !== FORMAT) writeFact(this.db, "format", String(FORMAT));
    const known = readFact(this.db, "id");
    if (known !== undefined) return known;
    const made = this.request.newId(ID_DIGITS);
    writeFact(this.db, "id", made);
    return made;
  }

  /** A table renamed under us keeps our triggers; SQLite has rewritten their table. */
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
    // one that is not replicated under its new name leaves its log behind, as if it were dropped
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

  /** The new copy of a rebuilt table took the old one's name: what was written to it since then is in the copy's log. */
  private followSwap(then: string, now: string): void {
    if (this.logs.has(then)) {
      // another table may have taken the copy's name
      const log = `${PREFIX}copy_${this.copies.size}`;
      this.logs.rename([[then, log]]);
      this.copies.set(fold(now), { then, log });
    }
    this.moved.add(fold(then));
    this.names.rememberState(then, "dropped");
    forgetGapsOf(this.db, then);
  }

  /**
   * Reads from a trigger what became of the columns that the table had when it was made.
   * @returns those that were dropped, and added again under the same name: to the log they are new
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
    for (const [then, now] of renamed) this.note("columnRenamed", table, `${then} is now ${now}`);
  }

  /** @returns why SQLite refuses a change log or triggers for the table, if so: it is as it was then */
  private tryCapture(table: Table, first: boolean): string | undefined {
    const said = this.notes.length;
    const { statements } = this;
    const refused = refusal(this.db, () => this.capture(table, first));
    if (refused === undefined) return undefined;
    this.notes.length = said;
    this.statements = statements;
    // it remembered what is in the file no more
    this.names = Names.read(this.db);
    return `SQLite refuses to capture it: ${refused.message}`;
  }

  /** Tables that can't be captured are as those that are not captured for what they are. */
  private skip(refused: readonly SkippedTable[]): void {
    if (refused.length === 0) return;
    const names = new Set(refused.map(({ name }) => fold(name)));
    const tables = new Map([...this.schema.tables].filter(([folded]) => !names.has(folded)));
    this.schema = { ...this.schema, tables, skipped: [...this.schema.skipped, ...refused] };
  }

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
      this.note("triggersReordered", table.name, "a trigger was added after them");
    }
    const before = known?.shape?.fingerprint ?? table.fingerprint;
    if (hasLog && before !== table.fingerprint) {
      this.logs.keepDisplaced(table, this.names.constraintsAt(table.name, before) ?? []);
    }
    const untriggered = ours.length === 0 && !this.renamed.has(fold(table.name)) && rebuilt === undefined;
    // one that has the name of a table that is gone is another one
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

  /** @returns the columns that are new */
  private fitColumns(table: Table, known: KnownTable | undefined): readonly string[] {
    const shape = known?.shape;
    const added = this.logs.fitColumns(table, shape?.key.map((place) => shape.columns[place]!) ?? []);
    for (const column of added) this.note("columnAdded", table.name, column);
    const keyless = this.logs.dropKeyless(table, added);
    if (keyless > 0) {
      const name = fold(table.name);
      this.moved.add(name);
      for (const [then, now] of this.renames) if (now === name) this.renames.delete(then);
      const reason = "its primary key is another now, and these changes have only the old one";
      this.note("pendingChangesDiscarded", table.name, `${keyless} changes: ${reason}`);
    }
    return added;
  }

  private logAllRows(table: Table, first: boolean): void {
    const rows = this.logs.logRows(table);
    this.note(first ? "backfillQueued" : "tableAdded", table.name, `${rows} rows`);
  }

  /** The table was without triggers: what was written to it meanwhile is found by comparing it with another node's. */
  private endGap(table: string, wasExcluded: boolean): void {
    if (wasExcluded) {
      const reason =
        "it was excluded before: the rows it has are not published, and what other nodes wrote meanwhile is not here";
      this.note("tableIncluded", table, reason);
      return;
    }
    const gap = { table, id: this.request.newId(GAP_DIGITS), logged: this.logs.highest(table) };
    rememberGap(this.db, gap, this.request.shards);
    const reason =
      "it was rebuilt, or its triggers were dropped: it is compared with another node's, and what differs is brought";
    this.note("captureResumed", table, reason);
  }

  private dropTriggers(table: string): void {
    for (const trigger of this.triggersOf(table).ours) this.db.exec(`DROP TRIGGER ${id(trigger.name)}`);
  }

  private triggersOf(table: string): TableTriggers {
    return this.triggers.get(fold(table)) ?? { ours: [], theirs: [] };
  }

  /** A table that is excluded now: its triggers go; its log stays until it is empty. */
  private release(name: string): void {
    this.dropTriggers(name);
    if (this.logs.has(name) && this.logs.isEmpty(name)) this.logs.drop(name);
    this.names.rememberState(name, "excluded");
  }

  /** The log of a dropped table goes once its entries were read back. */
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
