/**
 * Gives a replicated database the schema and rows of another file. It writes only what differs, as an application
 * would, so the node publishes the result like any other transaction or migration.
 */
import type { Database } from "../../core/database_interface.ts";
import { isBackupToolTable } from "../../core/table_filter.ts";
import { omitAddedKeyword } from "../catalog/autoincrement.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { listSpellings } from "../ddl/labels.ts";
import { isVirtualTable, normalizeSql } from "../ddl/normalize.ts";
import { OBJECT_TYPES, objectKey, type SchemaObject } from "../ddl/schema_objects.ts";
import { disableCheckConstraints, readPragma } from "../driver/pragmas.ts";
import { fold, id } from "../driver/quote.ts";
import { dropObjects, readTriggers } from "./local_effects.ts";
import { identifyByName, isStoredTable } from "./schema_step.ts";
import { markReplaced, mayCopyMigrations, updatePendingMigration } from "../metadata/pending_migration.ts";
import { countRows, RowDifference } from "./row_difference.ts";
import { listIndexedTables, readShadowTables } from "./unlogged_state.ts";
import { hasInternalTables } from "../catalog/internal_tables.ts";
import { findRowidAlias } from "../ddl/migration_planner.ts";
import { readHighestIds, readNextIds } from "../metadata/id_partitions.ts";
import { readMirroredTables } from "../mirror/virtual_tables.ts";

/** From this many changes, and a quarter of a table's rows, sending all rows is faster than logging the changes. */
const BULK_ROWS = 10_000;
const UNCHANGED_PER_BULK_ROW = 3;
const PRAGMAS = ["user_version", "application_id"];

export interface SchemaChange {
  readonly table: string;
  readonly action: "create" | "drop" | "redefine";
}

export class FileImport {
  /** The number of rows to write or delete, by table. */
  readonly changed = new Map<string, number>();
  readonly schemaChanges: readonly SchemaChange[];
  /** The folded names of the virtual tables to write. */
  readonly changedIndexes: readonly string[];
  /** The pragmas that have another value in the file. */
  readonly changedPragmas: readonly string[];
  /** The tables whose AUTOINCREMENT counters are above their rows' IDs and were raised, or are lower in the file. Set by `apply`. */
  counters: Record<"raised" | "lowered", readonly string[]> = { raised: [], lowered: [] };
  /** True if the node may publish the transaction as an image. */
  readonly mayMigrate: boolean;
  readonly wanted: readonly SchemaObject[];
  readonly shadows: ReadonlyMap<string, string>;
  private readonly obsolete: readonly SchemaObject[];
  private readonly differences = new Map<string, RowDifference>();

  /**
   * Compares the files. Call it in a transaction, and close the connection after that.
   * @param prefersImage false if only a change of the schema may make the transaction a migration
   */
  constructor(private readonly db: Database, path: string, prefersImage: boolean) {
    db.prepare("ATTACH ? AS source").run(path);
    const [present, wanted] = [readObjects(db, "main"), this.wanted = readObjects(db, "source")];
    const copiesMigrations = mayCopyMigrations(db);
    // Where the schema is local, another spelling is no reason to refuse the file.
    const spell = (object: SchemaObject) =>
      copiesMigrations ? listSpellings(identifyByName([object])).map(({ value }) => value) : [];
    const define = (object: SchemaObject) =>
      prefersImage
        ? object.sql
        : JSON.stringify([objectKey(object), normalizeSql(object.type, object.sql), spell(object)]);
    const common = new Set(present.map(define)).intersection(new Set(wanted.map(define)));
    this.obsolete = present.filter((object) => !common.has(define(object)));
    const added = wanted.filter((object) => !common.has(define(object)));
    const [before, after] = [listTables(present), listTables(wanted)];
    this.schemaChanges = [...listTables([...this.obsolete, ...added])].sort()
      .map((table) => ({ table, action: !before.has(table) ? "create" : after.has(table) ? "redefine" : "drop" }));
    this.mayMigrate = prefersImage || (this.schemaChanges.length > 0 && copiesMigrations);
    const shadows = this.shadows = readShadowTables(db, "source");
    const indexed = [...new Set(shadows.values())].flatMap((index) => listIndexedTables(wanted, index));
    for (const table of wanted.filter(isStoredTable)) {
      const { name } = table;
      if (!added.includes(table)) this.differences.set(name, new RowDifference(db, name, indexed.includes(fold(name))));
      const rows = this.differences.get(name)?.changed ?? countRows(db, `source.${id(name)}`);
      if (rows > 0) this.changed.set(name, rows);
    }
    this.changedIndexes = [...new Set([...this.changed.keys()].flatMap((name) => shadows.get(name) ?? []))];
    this.changedPragmas = PRAGMAS.filter((name) => readPragma(db, `main.${name}`) !== readPragma(db, `source.${name}`));
  }

  /**
   * The transaction must have had the write lock since before the comparison.
   * @param savesSpace avoids capture in small tables too, because that keeps the former rows until they are confirmed
   */
  apply(savesSpace = false): void {
    const { db, wanted, changed } = this;
    disableCheckConstraints(db);
    // Virtual tables are copied through their shadow tables.
    db.setDefensive?.(false);
    dropObjects(db, this.obsolete.toSorted(virtualFirst));
    const kept = listTables(readObjects(db, "main"));
    // The file already has the effects of the application's triggers.
    const affected = new Set([...changed.keys().map(fold), ...this.schemaChanges.map(({ table }) => table)]);
    const triggers = readTriggers(db).filter(({ table }) => affected.has(fold(table)));
    dropObjects(db, triggers.filter((trigger) => !isOwn(trigger)));
    this.createMissing(wanted.filter(({ sql }) => isVirtualTable(sql)));
    this.createMissing(wanted.filter(isStoredTable));
    for (const { name } of wanted.filter(isStoredTable)) {
      if (!kept.has(fold(name))) new RowDifference(db, name, true).apply();
      else if (changed.has(name)) this.writeRows(this.differences.get(name)!, savesSpace ? 1 : BULK_ROWS);
    }
    // Marmot's triggers must remain the newest.
    const triggered = listTables(wanted.filter(({ type }) => type === "trigger"));
    dropObjects(db, triggers.filter(({ table }) => triggered.has(fold(table))));
    this.createMissing([
      ...OBJECT_TYPES.flatMap((type) => wanted.filter((one) => one.type === type)),
      ...triggers.filter(isOwn),
    ]);
    for (const name of this.changedPragmas) db.exec(`PRAGMA main.${name} = ${readPragma(db, `source.${name}`)}`);
    this.copyCounters();
    this.announceUnlogged();
  }

  /** Makes the node publish the changes that no trigger has seen. */
  private announceUnlogged(): void {
    const { db, changedIndexes: indexes, counters: { raised: counters } } = this;
    if (indexes.length + counters.length + this.changedPragmas.length === 0) return;
    // After a schema change, the node reads the counters and compares all rows of the mirrored tables.
    db.exec(`CREATE VIEW ${PREFIX}import AS SELECT 1; DROP VIEW ${PREFIX}import`);
    if (!this.mayMigrate || !mayCopyMigrations(db)) return;
    updatePendingMigration(db, () => ({ route: "image", unlogged: { indexes, counters } }));
    const mirrored = readMirroredTables(db).map(({ name }) => fold(name));
    const copied = indexes.filter((index) => !mirrored.includes(index));
    for (const table of copied.flatMap((index) => listIndexedTables(this.wanted, index))) {
      // Hidden rowids differ between nodes, and only a copy of the whole table carries them.
      if (findRowidAlias({ db }, table) !== undefined) markReplaced(db, table);
    }
  }

  private writeRows(difference: RowDifference, bulkRows: number): void {
    const { table, changed, unchanged, updated, updatedColumns } = difference;
    if (this.mayMigrate && changed >= Math.max(bulkRows, unchanged / UNCHANGED_PER_BULK_ROW)) {
      dropObjects(this.db, readTriggers(this.db).filter((trigger) => fold(trigger.table) === fold(table)));
      markReplaced(this.db, table, updated === changed ? updatedColumns : undefined);
    }
    difference.apply();
  }

  private createMissing(objects: readonly SchemaObject[]): void {
    const existing = new Set([...readObjects(this.db, "main"), ...readTriggers(this.db)].map(objectKey));
    for (const object of objects) if (!existing.has(objectKey(object))) this.db.prepare(object.sql).run();
  }

  /** Raises the AUTOINCREMENT counters. None is lowered, because a node never assigns an ID twice. */
  private copyCounters(): void {
    const { db } = this;
    if (countRows(db, "pragma_table_list('sqlite_sequence')") < 2) return;
    db.exec(`INSERT INTO main.sqlite_sequence SELECT DISTINCT name, 0 FROM source.sqlite_sequence
        WHERE name IN (SELECT name FROM main.sqlite_schema EXCEPT SELECT name FROM main.sqlite_sequence)
        AND name NOT GLOB '${PREFIX}*'`);
    const list = (sql: string) => db.prepare(sql).all().map(String).map(fold);
    const raised = list(`UPDATE main.sqlite_sequence AS t SET seq = s.seq FROM source.sqlite_sequence AS s
      WHERE s.name = t.name AND s.seq > t.seq AND s.name NOT GLOB '${PREFIX}*' RETURNING name`);
    const [highest, next] = [hasInternalTables(db) ? readHighestIds(db) : {}, readNextIds(db, "source")];
    const lowered = this.wanted.filter(({ type, name, sql }) =>
      type === "table" && /\bAUTOINCREMENT\b/i.test(sql) && (next.get(name) ?? 1n) <= BigInt(highest[fold(name)] ?? 0)
    );
    this.counters = { raised, lowered: lowered.map(({ name }) => name) };
  }
}

/** Reads the application's objects as it has declared them, including shadow tables. */
function readObjects(db: Database, schema: "main" | "source"): SchemaObject[] {
  const rows = db.prepare(
    `SELECT type, name, tbl_name, sql FROM ${schema}.sqlite_schema WHERE name NOT GLOB 'sqlite_*'`,
  );
  return rows.all().map(([type, name, table, sql]) =>
    ({ type, name, table, sql: omitAddedKeyword(String(sql)) }) as SchemaObject
  )
    .filter((object) => !isOwn(object) && !isBackupToolTable(object.table));
}

function isOwn({ name, table }: SchemaObject): boolean {
  return [name, table].some((one) => fold(one).startsWith(PREFIX));
}

function listTables(objects: readonly SchemaObject[]): Set<string> {
  return new Set(objects.map(({ table }) => fold(table)));
}

/** A virtual table cannot be dropped without its shadow tables. */
function virtualFirst(a: SchemaObject, b: SchemaObject): number {
  return Number(isVirtualTable(b.sql)) - Number(isVirtualTable(a.sql));
}
