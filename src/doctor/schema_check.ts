/** Finds the risks that follow from a database's schema. It reads no rows. */
import type { Database } from "../core/database_interface.ts";
import { getExclusionReason, type TablePatterns } from "../core/table_filter.ts";
import { canAddAutoincrement, withAutoincrement } from "../sqlite/catalog/autoincrement.ts";
import { readForeignKeys } from "../sqlite/catalog/foreign_keys.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { readSchema, type Schema, type SkippedTable, type Table } from "../sqlite/catalog/introspect.ts";
import { isVirtualTable, tokenize } from "../sqlite/ddl/normalize.ts";
import { readSchemaObjects, type SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { disableCheckConstraints } from "../sqlite/driver/pragmas.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { findCollidingTables } from "../sqlite/metadata/autoincrement_policy.ts";
import { readEffectiveFilter } from "../sqlite/metadata/backup_metadata.ts";
import { readCapturedTables } from "../sqlite/metadata/id_partitions.ts";
import { TriggerPolicy } from "../sqlite/writer/trigger_policy.ts";
import { findCountedKeys, recognizeQueue, recognizeUnguardedNumber } from "./coordination.ts";
import type { FindingItem, Observations } from "./findings.ts";
import { hasDerivedKey, readKeylessMode } from "../sqlite/catalog/keyless_tables.ts";
import { listIndexedColumns } from "../sqlite/catalog/row_matcher.ts";

/** A trial edit takes a millisecond and rarely fails. Further tables are only parsed, and `--fix` still tries each. */
const MAX_TRIAL_EDITS = 50;

/** The settings to assume for a database on which Marmot has never run. */
export interface TableSettings extends TablePatterns {
  readonly rowidTables: boolean;
}

/**
 * Checks the schema without changing the database.
 * @param db a connection for this check alone, which must be able to create TEMP triggers
 * @param excluded the tables that the node reports as not replicated
 */
export function checkSchema(db: Database, settings: TableSettings, excluded: readonly SkippedTable[]): Observations {
  const patterns = readEffectiveFilter(db, settings);
  // A database on which Marmot has never run is assumed to start a new cluster.
  const byContent = hasInternalTables(db) ? readKeylessMode(db) === "content" : !settings.rowidTables;
  const schema = readSchema(db, settings.rowidTables, byContent);
  // Tables that the operator or a built-in rule excludes are meant to be local.
  const isWanted = ({ name }: { readonly name: string }) => {
    const table = schema.tables.get(fold(name));
    return getExclusionReason(name, patterns, table !== undefined && hasDerivedKey(table)) === undefined;
  };
  const captured = hasInternalTables(db) ? readCapturedTables(db).tables : [];
  const rejected = excluded.filter(({ name }) => schema.tables.has(fold(name)));
  const replicated = new Map([...schema.tables.values(), ...captured].filter(isWanted).map((t) => [fold(t.name), t]));
  for (const { name } of rejected) replicated.delete(fold(name));
  const tables = [...replicated.values()].sort((a, b) => a.name < b.name ? -1 : 1);
  const unreplicated = [...schema.skipped, ...rejected].filter(isWanted)
    .filter(({ name, isShadow }) => !isShadow && !replicated.has(fold(name)));
  const objects = readSchemaObjects(db);
  const foreignKeys = Map.groupBy(readForeignKeys(db), ({ from }) => from);
  return {
    ...checkKeys(tables, findCollidingTables(db, schema, patterns)),
    unreplicated_tables: omitDerivedTables(unreplicated, objects).sort((a, b) => a.name < b.name ? -1 : 1)
      .map(({ name, reason }) => ({ table: name, detail: reason })),
    contended_unique: describe(tables, (t) => findCountedKeys(t, foreignKeys.get(fold(t.name)) ?? []).join("; ")),
    unindexed_tables: tables.filter(({ identity, name }) =>
      identity === "whole row" && listIndexedColumns(db, name).length === 0
    )
      .map(({ name }) => ({ table: name })),
    duplicate_numbers: describe(tables, recognizeUnguardedNumber),
    queue_tables: describe(tables, recognizeQueue),
    application_functions: checkFunctions(db, schema, objects, replicated),
  };
}

/** Returns an item for each table that has a description. */
function describe(tables: Iterable<Table>, getDetail: (table: Table) => string | undefined): FindingItem[] {
  return [...tables].flatMap((table) => {
    const detail = getDetail(table);
    return detail ? [{ table: table.name, detail }] : [];
  });
}

function checkKeys(tables: readonly Table[], colliding: readonly Table[]): Observations {
  const canFix = (table: Table, index: number) =>
    index < MAX_TRIAL_EDITS ? canAddAutoincrement(table) : withAutoincrement(table.sql) !== undefined;
  const isFixable = new Map(colliding.map((table, index) => [table.name, canFix(table, index)]));
  const explainUnfixable = ({ name, key, rowid }: Table) => {
    if (isFixable.get(name) === false) return "its definition cannot be edited safely";
    return key[0] === rowid ? "it has no primary key and is replicated by rowid" : undefined;
  };
  return {
    colliding_ids: tables.filter(({ name }) => isFixable.get(name)).map(({ name }) => ({ table: name })),
    colliding_keys: describe(tables, explainUnfixable),
  };
}

/** Omits virtual tables that triggers maintain, such as full-text indexes. Those triggers also run on other nodes. */
function omitDerivedTables(tables: readonly SkippedTable[], objects: readonly SchemaObject[]): SkippedTable[] {
  const virtual = new Set(objects.filter(({ sql }) => isVirtualTable(sql)).map(({ name }) => fold(name)));
  const written = new Set(
    objects.filter(({ type }) => type === "trigger")
      .flatMap(({ sql }) => tokenize(sql).filter((_, i, tokens) => tokens[i - 1] === "into")),
  );
  return tables.filter(({ name }) => !(virtual.has(fold(name)) && written.has(fold(name))));
}

/** Finds the tables to which changes cannot be applied, with the analysis that apply itself uses. */
function checkFunctions(
  db: Database,
  schema: Schema,
  objects: readonly SchemaObject[],
  replicated: ReadonlyMap<string, Table>,
): FindingItem[] {
  // The analysis is slow, so it is limited to tables that can use a function or a collation.
  const mayNeedApplication = ({ type, sql }: SchemaObject) =>
    type === "trigger" || /\b(COLLATE|AS)\b/i.test(sql) || (type === "index" && /\(.*\(/s.test(sql));
  const candidates = new Set(
    objects.filter(mayNeedApplication).flatMap(({ table }) => replicated.get(fold(table)) ?? []),
  );
  disableCheckConstraints(db);
  const policy = new TriggerPolicy(db, schema, replicated);
  return describe(candidates, (table) => policy.getTablePolicy(table).problem);
}
