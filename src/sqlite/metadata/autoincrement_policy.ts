/**
 * Stores and enforces the policy that says which tables must have AUTOINCREMENT. Every installation enforces it, so
 * it covers new tables and tables that a migration rebuilds without the keyword.
 *
 * A changed policy is first written as a view. That works on a database without internal tables, and it is a schema
 * change, which a running node notices without polling. The next installation moves the policy to the metadata table.
 */
import type { Database } from "../../core/database_interface.ts";
import { getExclusionReason, type TablePatterns } from "../../core/table_filter.ts";
import { addAutoincrement, canAddAutoincrement } from "../catalog/autoincrement.ts";
import { PREFIX, type Schema, type Table } from "../catalog/introspect.ts";
import { fold } from "../driver/quote.ts";
import { isAutoincrement } from "./id_partitions.ts";
import { StagedValue } from "./staged_value.ts";

const POLICY = new StagedValue<AutoincrementPolicy>("autoincrement", `${PREFIX}autoincrement`, "policy");

/** The part of the policy that all nodes share. Stored as JSON in the registry. */
export interface SharedAutoincrementPolicy {
  /** True if every replicated table whose IDs SQLite assigns must have AUTOINCREMENT. */
  readonly all: boolean;
  /** Increases whenever an operator changes `all`. */
  readonly version: number;
}

/** Stored as JSON. */
export interface AutoincrementPolicy extends SharedAutoincrementPolicy {
  /** The case-folded names of the tables that `marmot ids --autoincrement` has changed on this node. */
  readonly tables: readonly string[];
}

/** Returns the policy, including a change that has not been installed yet. */
export function readAutoincrementPolicy(db: Database): AutoincrementPolicy {
  return POLICY.read(db) ?? { all: false, version: 0, tables: [] };
}

/** Changes the policy. Must be called inside a transaction. */
export function requestAutoincrementPolicy(db: Database, policy: AutoincrementPolicy): void {
  POLICY.stage(db, policy);
}

/** Moves a changed policy to the metadata table, which must exist. */
export function storeRequestedPolicy(db: Database, schema: Schema): void {
  POLICY.install(db, schema);
}

/** Returns true if the table's first key column is a foreign key. The application copies it from the parent row. */
export function hasParentKey(db: Database, table: Table): boolean {
  const sql = `SELECT 1 FROM pragma_foreign_key_list(?, 'main') WHERE "from" = ? COLLATE NOCASE`;
  return db.prepare(sql).get(table.name, table.key[0]!) !== undefined;
}

/** Returns the replicated tables in which SQLite assigns IDs without a partition. */
export function findCollidingTables(db: Database, { tables }: Schema, patterns: TablePatterns): Table[] {
  return [...tables.values()].filter((table) =>
    table.assignedKey && !isAutoincrement(table) && getExclusionReason(table.name, patterns) === undefined &&
    !hasParentKey(db, table)
  );
}

/**
 * Adds AUTOINCREMENT wherever the policy requires it and the definition can be edited. Must be called inside the write
 * transaction in which `schema` is current.
 * @returns true if a table was changed
 */
export function enforceAutoincrementPolicy(db: Database, schema: Schema, patterns: TablePatterns): boolean {
  const { all, tables } = readAutoincrementPolicy(db);
  const named = tables.flatMap((name) => schema.tables.get(fold(name)) ?? [])
    .filter((table) => table.assignedKey && !isAutoincrement(table));
  const required = new Set([...named, ...all ? findCollidingTables(db, schema, patterns) : []]);
  const editable = [...required].filter(canAddAutoincrement);
  addAutoincrement(db, editable);
  return editable.length > 0;
}
