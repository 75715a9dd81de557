/** Finds the rows that pending entries would displace through UNIQUE values that SQLite has to compute. */
import type { Database } from "../../core/database_interface.ts";
import { OP_DELETE, type SqlValue } from "../../wire/change.ts";
import { isCounted } from "../../wire/counted_rows.ts";
import { canonicalKey } from "../../wire/row_key.ts";
import { createUniqueColumnTest, type Table, type UniqueConstraint } from "../catalog/introspect.ts";
import { disableChecks, stripComments } from "../catalog/sql_scanner.ts";
import { unlessRejected } from "../driver/connection.ts";
import { id } from "../driver/quote.ts";
import { exactColumns, readExact, type TextEncoding } from "../driver/values.ts";
import { UniqueProbe } from "../catalog/unique_probe.ts";
import { isPlainConstraint, matchesRowSql } from "./log_migration.ts";
import { IS_ENTRY, logName, valueColumn } from "./triggers.ts";
import { OP_WITHDRAWN_PATCH } from "./update_classifier.ts";

/**
 * Returns the keys of the rows that share a UNIQUE value with a pending entry of another row.
 * @param constraints The constraints to test. Plain ones are ignored, because `ChangeLogMigrator` compares them in SQL.
 */
export function findDisplacedKeys(
  db: Database,
  table: Table,
  constraints: readonly UniqueConstraint[],
  encoding: TextEncoding,
): SqlValue[][] {
  const uniques = constraints.filter((unique) => !isPlainConstraint(table, unique));
  const probe = uniques.length > 0 ? createProbe(db, { ...table, uniques }, encoding) : undefined;
  if (probe === undefined) return [];
  // An entry with the UNIQUE values of its row displaces nothing. A counted table has no index to find that row.
  const isOutdated = isCounted(table) ? "1" : `NOT ${matchesRowSql(table, listInputColumns(table))}`;
  const entries = db.prepare(
    `SELECT ${exactColumns(table.columns.map(valueColumn).map(id))} FROM ${id(logName(table.name))} AS e ` +
      `WHERE ${IS_ENTRY} AND op NOT IN (${OP_DELETE}, ${OP_WITHDRAWN_PATCH}) AND ${isOutdated}`,
  );
  const keys = new Map<string, SqlValue[]>();
  for (const entry of entries.iterate()) {
    const values = readExact(entry, 0, table.columns.length, encoding);
    const ownKey = canonicalKey(table.keyIndexes.map((index) => values[index]!), table.collations);
    for (const { key } of probe.findConflicts(values)) {
      const otherKey = canonicalKey(key, table.collations);
      if (otherKey !== ownKey) keys.set(otherKey, key);
    }
  }
  return [...keys.values()];
}

/** Returns the key, and the columns on which a UNIQUE value or the condition of a partial index may depend. */
function listInputColumns({ uniques, columns, key, sql }: Table): string[] {
  const conditions = uniques.map((unique) => ({
    ...unique,
    terms: [{ sql: unique.where ?? "", collation: "BINARY" }],
  }));
  const isInput = createUniqueColumnTest([...uniques, ...conditions], new Set(columns.map(id)), stripComments(sql));
  return columns.filter((column) => key.includes(column) || isInput(column));
}

/**
 * Returns undefined if the table needs an application-defined function or collation. Nodes then park its changes, which
 * therefore displace nothing.
 */
export function createProbe(db: Database, table: Table, encoding: TextEncoding): UniqueProbe | undefined {
  // A stub would stay on the connection, and give wrong values to the tables that it writes next.
  const policy = { withStubs: <T>(compile: () => T) => compile() };
  return unlessRejected(() => new UniqueProbe(db, { ...table, sql: disableChecks(table.sql) }, policy, encoding));
}
