/**
 * Gives a replicated database the schema and rows of another file. It writes only what differs, as an application
 * would, so the node publishes the result like any other transaction or migration.
 */
import type { Database } from "../../core/database_interface.ts";
import { isBackupToolTable } from "../../core/table_filter.ts";
import { omitAddedKeyword } from "../catalog/autoincrement.ts";
import { PREFIX } from "../catalog/introspect.ts";
import { isVirtualTable, normalizeSql } from "../ddl/normalize.ts";
import { OBJECT_TYPES, objectKey, type SchemaObject } from "../ddl/schema_objects.ts";
import { disableCheckConstraints } from "../driver/pragmas.ts";
import { fold, id } from "../driver/quote.ts";
import { dropObjects, readTriggers } from "./local_effects.ts";
import { isStoredTable } from "./schema_step.ts";
import { markReplaced } from "../metadata/pending_migration.ts";
import { countRows, RowDifference } from "./row_difference.ts";

/** From this many changes, and a quarter of a table's rows, sending all rows is faster than logging the changes. */
const BULK_ROWS = 10_000;
const UNCHANGED_PER_BULK_ROW = 3;

export interface SchemaChange {
  readonly table: string;
  readonly action: "create" | "drop" | "redefine";
}

export class FileImport {
  /** The number of rows to write or delete, by table. */
  readonly changed = new Map<string, number>();
  readonly schemaChanges: readonly SchemaChange[];
  private readonly wanted: readonly SchemaObject[];
  private readonly obsolete: readonly SchemaObject[];
  private readonly differences = new Map<string, RowDifference>();
  private readonly hasVirtualTables: boolean;

  /**
   * Compares the files. Call it in a transaction, and close the connection after that.
   * @param mayMigrate whether the node will publish the transaction as an image
   */
  constructor(private readonly db: Database, path: string, private readonly mayMigrate: boolean) {
    db.prepare("ATTACH ? AS source").run(path);
    const [present, wanted] = [readObjects(db, "main"), this.wanted = readObjects(db, "source")];
    const define = ({ type, sql }: SchemaObject) => mayMigrate ? sql : normalizeSql(type, sql);
    const common = new Set(present.map(define)).intersection(new Set(wanted.map(define)));
    this.obsolete = present.filter((object) => !common.has(define(object)));
    const added = wanted.filter((object) => !common.has(define(object)));
    const [before, after] = [listTables(present), listTables(wanted)];
    this.schemaChanges = [...listTables([...this.obsolete, ...added])].sort()
      .map((table) => ({ table, action: !before.has(table) ? "create" : after.has(table) ? "redefine" : "drop" }));
    this.hasVirtualTables = wanted.some(({ sql }) => isVirtualTable(sql));
    for (const table of wanted.filter(isStoredTable)) {
      const { name } = table;
      // A full-text index can refer to the rowids of its content table.
      if (!added.includes(table)) this.differences.set(name, new RowDifference(db, name, this.hasVirtualTables));
      const rows = this.differences.get(name)?.changed ?? countRows(db, `source.${id(name)}`);
      if (rows > 0) this.changed.set(name, rows);
    }
  }

  /** The transaction must have had the write lock since before the comparison. */
  apply(): void {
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
      else if (changed.has(name)) this.writeRows(this.differences.get(name)!);
    }
    // Marmot's triggers must remain the newest.
    const triggered = listTables(wanted.filter(({ type }) => type === "trigger"));
    dropObjects(db, triggers.filter(({ table }) => triggered.has(fold(table))));
    this.createMissing([
      ...OBJECT_TYPES.flatMap((type) => wanted.filter((one) => one.type === type)),
      ...triggers.filter(isOwn),
    ]);
    // After a schema change, the node compares all rows of the virtual tables.
    if (this.hasVirtualTables && changed.size > 0) {
      db.exec(`CREATE VIEW ${PREFIX}import AS SELECT 1; DROP VIEW ${PREFIX}import`);
    }
    this.copyCounters();
  }

  private writeRows(difference: RowDifference): void {
    const { table, changed, unchanged, updated, updatedColumns } = difference;
    if (this.mayMigrate && changed >= Math.max(BULK_ROWS, unchanged / UNCHANGED_PER_BULK_ROW)) {
      dropObjects(this.db, readTriggers(this.db).filter((trigger) => fold(trigger.table) === fold(table)));
      markReplaced(this.db, table, updated === changed ? updatedColumns : undefined);
    }
    difference.apply();
  }

  private createMissing(objects: readonly SchemaObject[]): void {
    const existing = new Set([...readObjects(this.db, "main"), ...readTriggers(this.db)].map(objectKey));
    for (const object of objects) if (!existing.has(objectKey(object))) this.db.prepare(object.sql).run();
  }

  /** Copies the version numbers, and raises the AUTOINCREMENT counters. */
  private copyCounters(): void {
    const { db } = this;
    for (const name of ["user_version", "application_id"]) {
      db.exec(`PRAGMA main.${name} = ${db.prepare(`PRAGMA source.${name}`).get()![0]}`);
    }
    if (countRows(db, "pragma_table_list('sqlite_sequence')") < 2) return;
    db.exec(`INSERT INTO main.sqlite_sequence SELECT DISTINCT name, 0 FROM source.sqlite_sequence
        WHERE name IN (SELECT name FROM main.sqlite_schema EXCEPT SELECT name FROM main.sqlite_sequence)
        AND name NOT GLOB '${PREFIX}*';
      UPDATE main.sqlite_sequence AS t SET seq = s.seq FROM source.sqlite_sequence AS s
        WHERE s.name = t.name AND s.seq > t.seq AND s.name NOT GLOB '${PREFIX}*'`);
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
