/**
 * Stores and enforces the policy that says which tables must have AUTOINCREMENT. Every installation enforces it, so
 * it covers new tables and tables that a migration rebuilds without the keyword.
 *
 * A changed policy is first written as a view. That works on a database without internal tables, and it is a schema
 * change, which a running node notices without polling. The next installation moves the policy to the metadata table.
 */
import type { Database } from "../../core/database_interface.ts";
import { jsonKey } from "../../core/registry_client.ts";
import { getExclusionReason, isMirror, type TablePatterns } from "../../core/table_filter.ts";
import { addAutoincrement, canAddAutoincrement, readHighestId, removeAutoincrement } from "../catalog/autoincrement.ts";
import { describeIdRestriction, hasSingleId } from "../catalog/id_restrictions.ts";
import { hasInternalTables } from "../catalog/internal_tables.ts";
import { PREFIX, readSchema, type Schema, type Table } from "../catalog/introspect.ts";
import { fold } from "../driver/quote.ts";
import { isAutoincrement } from "./id_partitions.ts";
import { MANAGED_ID_LIMIT } from "./id_triggers.ts";
import { StagedValue } from "./staged_value.ts";

export const ID_POLICY = new StagedValue<AutoincrementPolicy>("autoincrement", `${PREFIX}autoincrement`, "policy");

export const AUTOINCREMENT_KEY = jsonKey<SharedAutoincrementPolicy>("autoincrement", { all: false, version: 0 });
/** Limits how long a conversion holds the write lock. Each table gets two triggers. */
export const TABLES_PER_TRANSACTION = 100;

/** Whether a new cluster adds AUTOINCREMENT by itself. */
export type IdMode = "automatic" | "manual";

/** The part of the policy that all nodes share. Stored as JSON in the registry. */
export interface SharedAutoincrementPolicy {
  /** True if every replicated table whose IDs SQLite assigns must have AUTOINCREMENT. */
  readonly all: boolean;
  /** The case-folded names of the tables from which an operator has removed the keyword. Since version 0.4. */
  readonly reverted?: readonly string[] | undefined;
  /** Increases whenever an operator changes `all` or `reverted`. */
  readonly version: number;
}

/** Stored as JSON. */
export interface AutoincrementPolicy extends SharedAutoincrementPolicy {
  /** The case-folded names of the tables that `marmot ids --autoincrement` has changed on this node. */
  readonly tables: readonly string[];
}

/** Returns the policy, including a change that has not been installed yet. */
export function readAutoincrementPolicy(db: Database): AutoincrementPolicy {
  return ID_POLICY.read(db) ?? { all: false, version: 0, tables: [] };
}

/** Returns the policy of a cluster that starts on this database: that of its backup or operator, or the default. */
export function readInitialPolicy(db: Database, mode?: IdMode): AutoincrementPolicy {
  const policy = readAutoincrementPolicy(db);
  const all = mode === undefined ? policy.all || policy.version === 0 : mode === "automatic";
  return all === policy.all ? policy : { ...policy, all, version: policy.version + 1 };
}

/** Returns the policy of the database's cluster or, if it has none, of the cluster that would start on it. */
export function readEffectivePolicy(db: Database): AutoincrementPolicy {
  return hasInternalTables(db) ? readAutoincrementPolicy(db) : readInitialPolicy(db);
}

/** Adopts the cluster's policy, unless the database has a newer one. Must be called inside a transaction. */
export function adoptAutoincrementPolicy(db: Database, shared: SharedAutoincrementPolicy): void {
  const { version, tables } = readAutoincrementPolicy(db);
  if (version <= shared.version) requestAutoincrementPolicy(db, { ...shared, tables });
}

/** Changes the policy. Must be called inside a transaction. */
export function requestAutoincrementPolicy(db: Database, policy: AutoincrementPolicy): void {
  ID_POLICY.stage(db, policy);
}

/** Returns true if the table's first key column is a foreign key. The application copies it from the parent row. */
function hasParentKey(db: Database, table: Table): boolean {
  const sql = `SELECT 1 FROM pragma_foreign_key_list(?, 'main') WHERE "from" = ? COLLATE NOCASE`;
  return db.prepare(sql).get(table.name, table.key[0]!) !== undefined;
}

/** Returns true if the application must choose the table's IDs, because they are a parent's or only one is valid. */
export function hasGivenIds(db: Database, table: Table): boolean {
  return isMirror(table.name) || hasSingleId(table) || hasParentKey(db, table);
}

/** Returns the reason why AUTOINCREMENT can make inserts into the table fail, if there is one. */
export function findAutoincrementRisk(db: Database, table: Table, schema: Schema): string | undefined {
  return readHighestId(db, table) >= MANAGED_ID_LIMIT
    ? "its highest ID is near the maximum"
    : describeIdRestriction(table, schema);
}

/** Returns the reason why a colliding table must not be given AUTOINCREMENT automatically, if there is one. */
export function findReasonToSkip(db: Database, table: Table, schema: Schema): string | undefined {
  const isReverted = readAutoincrementPolicy(db).reverted?.includes(fold(table.name));
  return isReverted
    ? "AUTOINCREMENT was removed with `marmot ids --revert TABLE`"
    : findAutoincrementRisk(db, table, schema);
}

/** Returns the replicated tables in which SQLite assigns IDs without a partition. */
export function findCollidingTables(db: Database, { tables }: Schema, patterns: TablePatterns): Table[] {
  return [...tables.values()].filter((table) =>
    table.assignedKey && !isAutoincrement(table) && getExclusionReason(table.name, patterns, table) === undefined &&
    !hasGivenIds(db, table)
  );
}

/**
 * Adds AUTOINCREMENT to some of the colliding tables for which that is safe. Must be called inside a transaction.
 * @returns their names. If there are TABLES_PER_TRANSACTION of them, more may remain
 */
export function convertCollidingTables(db: Database, patterns: TablePatterns): string[] {
  const schema = readSchema(db, false);
  const tables = findCollidingTables(db, schema, patterns).values()
    .filter((table) => findReasonToSkip(db, table, schema) === undefined && canAddAutoincrement(table))
    .take(TABLES_PER_TRANSACTION).toArray();
  addAutoincrement(db, tables);
  return tables.map(({ name }) => name);
}

/**
 * Adds AUTOINCREMENT wherever the policy requires it and that is safe, and removes it from newly reverted tables. Must
 * be called inside the write transaction in which `schema` is current.
 * @returns true if a table was changed
 */
export function enforceAutoincrementPolicy(db: Database, schema: Schema, patterns: TablePatterns): boolean {
  const { all, tables, reverted = [] } = readAutoincrementPolicy(db);
  const findTables = (names: readonly string[]) => names.flatMap((name) => schema.tables.get(name) ?? []);
  const named = findTables(tables.filter((name) => !reverted.includes(name)))
    .filter((table) => table.assignedKey && !isAutoincrement(table) && !hasSingleId(table));
  const colliding = (all ? findCollidingTables(db, schema, patterns) : [])
    .filter((table) => findReasonToSkip(db, table, schema) === undefined);
  const added = [...new Set([...named, ...colliding])].filter(canAddAutoincrement);
  // Remove the keyword only once, because a later migration may declare it.
  const revertedBefore = ID_POLICY.readInstalled(db)?.reverted ?? [];
  const removed = findTables(reverted.filter((name) => !revertedBefore.includes(name))).filter(isAutoincrement);
  addAutoincrement(db, added);
  removeAutoincrement(db, removed);
  return added.length + removed.length > 0;
}
