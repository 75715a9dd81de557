/** Decides how the rows of a table without a primary key are identified. See docs/internals/keyless.md. */
import type { Database } from "../../core/database_interface.ts";
import { COUNT_COLUMN, isCounted } from "../../wire/counted_rows.ts";
import { fold, id } from "../driver/quote.ts";

/** What identifies a row on every node. */
export type RowIdentity = "primary key" | "rowid" | "unique index" | "whole row";

/**
 * Metadata key that exists once the cluster replicates tables without a primary key. Its value is "content", or "rowid"
 * while --rowid-tables takes precedence on this node.
 */
export const KEYLESS_METADATA_KEY = "keyless tables";

/** Sorting a counted table takes two terms per column, and SQLite allows 2,000. */
export const MAX_COUNTED_COLUMNS = 900;

/** Returns the stored value of KEYLESS_METADATA_KEY. The database does not have to belong to a node. */
export function readKeylessMode(db: Database): string | undefined {
  if (db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = '__marmot__node'").get() === undefined) {
    return undefined;
  }
  const row = db.prepare("SELECT value FROM main.__marmot__node WHERE name = ?").get(KEYLESS_METADATA_KEY);
  return row === undefined ? undefined : String(row[0]);
}

/** Returns true if a table's key is derived from its indexes or columns, so that a migration can change it easily. */
export function hasDerivedKey({ identity }: { readonly identity: RowIdentity }): boolean {
  return identity === "unique index" || identity === "whole row";
}

export interface KeyTerm {
  /** Null for an expression. */
  readonly column: string | null;
  readonly collation: string;
}

/**
 * Chooses the UNIQUE index that serves as the key: the narrowest one on NOT NULL columns with built-in collations. Ties
 * are broken by column names, so that the choice does not depend on the names or the order of the indexes.
 * @param indexes The terms of each UNIQUE index that is not partial.
 * @param required The stored NOT NULL columns.
 */
export function chooseUniqueKey(
  indexes: readonly (readonly KeyTerm[])[],
  required: ReadonlySet<string>,
): readonly KeyTerm[] | undefined {
  const isUsable = (terms: readonly KeyTerm[]) =>
    new Set(terms.map(({ column }) => column)).size === terms.length &&
    terms.every(({ column, collation }) =>
      column !== null && required.has(column) && /^(BINARY|NOCASE|RTRIM)$/i.test(collation)
    );
  const describe = (terms: readonly KeyTerm[]) =>
    fold(terms.map(({ column, collation }) => `${column}\n${collation}`).join("\n"));
  return indexes.filter(isUsable).sort((a, b) => a.length - b.length || (describe(a) < describe(b) ? -1 : 1))[0];
}

/** Returns the replicated columns that exist in the application's table. */
export function listStoredColumns(table: { readonly columns: readonly string[] }): readonly string[] {
  return isCounted(table) ? table.columns.slice(1) : table.columns;
}

/** Returns SQL for a column of the single row aliased `t`. */
export function rowValueSql(column: string): string {
  return column === COUNT_COLUMN ? "1" : `t.${id(column)}`;
}
