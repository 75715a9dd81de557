/**
 * Exports and imports schema history for schema replication. A node that applies several schema changes at once never
 * sees the intermediate tables, columns and types. Without their history, it would park changes that refer to them.
 */
import type { Database } from "../../core/database_interface.ts";
import { COLUMNS, FINGERPRINTS, TABLES_TABLE } from "../catalog/internal_tables.ts";
import { fold } from "../driver/quote.ts";

type Row = readonly (string | null)[];

/** The part of the schema history that the current schema does not show. Stored as JSON in the registry. */
export interface Formerly {
  /** Renamed and dropped tables, as [name, state, new name, home name]. */
  readonly tables: readonly Row[];
  /** Columns that were renamed, dropped or changed type, as [table, name, new name, affinities]. */
  readonly columns: readonly Row[];
  /** Former fingerprints, as [table, fingerprint, UNIQUE constraints]. */
  readonly fingerprints: readonly Row[];
}

const text = (value: unknown) => value === null ? null : String(value);
const rows = (db: Database, sql: string): Row[] => db.prepare(sql).all().map((row) => row.map(text));
const nameOf = ([table, name]: Row) => JSON.stringify([table, name]);

/** Returns the case-folded columns and the fingerprint of each captured table, keyed by case-folded table name. */
function capturedTables(db: Database): Map<string, { readonly columns: ReadonlySet<string>; readonly now: string }> {
  const captured = rows(db, `SELECT name, shape FROM ${TABLES_TABLE} WHERE state = 'captured' AND shape IS NOT NULL`);
  return new Map(captured.map(([name, shape]) => {
    const { columns, fingerprint } = JSON.parse(shape!) as { columns: string[]; fingerprint: string };
    return [fold(name!), { columns: new Set(columns.map(fold)), now: fingerprint }];
  }));
}

export function readFormerly(db: Database): Formerly {
  const captured = capturedTables(db);
  const gone = `SELECT name, state, renamed_to, home FROM ${TABLES_TABLE} WHERE state IN ('renamed', 'dropped')`;
  return {
    tables: rows(db, gone),
    columns: rows(db, `SELECT table_name, name, renamed_to, affinities FROM ${COLUMNS}`).filter(
      ([table, name, , affinities]) => {
        const columns = captured.get(table!)?.columns;
        return columns !== undefined && (!columns.has(name!) || (affinities?.length ?? 0) > 1);
      },
    ),
    fingerprints: rows(db, `SELECT table_name, fingerprint, uniques FROM ${FINGERPRINTS}`).filter(
      ([table, fingerprint]) => captured.has(table!) && captured.get(table!)!.now !== fingerprint,
    ),
  };
}

/** The history that this node needs and does not have yet. */
export interface Missing extends Formerly {
  /**
   * The values that migrations gave to existing rows, as [table, column, SQL expression]. Rows written before such a
   * migration receive the same value.
   */
  readonly fills: readonly Row[];
}

/** Returns the history and fill values that this node lacks, or undefined if it lacks none. */
export function missed(db: Database, formerly: Formerly | undefined, fills: readonly Row[]): Missing | undefined {
  const unfilled = new Set(rows(db, `SELECT table_name, name FROM ${COLUMNS} WHERE fill IS NULL`).map(nameOf));
  const missing = {
    ...unknownOf(db, formerly ?? { tables: [], columns: [], fingerprints: [] }),
    fills: fills.filter((row) => row[2] !== "NULL" && unfilled.has(nameOf(row))),
  };
  return Object.values(missing).every((some) => some.length === 0) ? undefined : missing;
}

function unknownOf(db: Database, formerly: Formerly): Formerly {
  const captured = capturedTables(db);
  const tables = new Set(rows(db, `SELECT name FROM ${TABLES_TABLE}`).map(([name]) => fold(name!)));
  const columns = new Map(
    rows(db, `SELECT table_name, name, affinities FROM ${COLUMNS}`).map((row) => [nameOf(row), row[2] ?? ""]),
  );
  const fingerprints = new Set(rows(db, `SELECT table_name, fingerprint FROM ${FINGERPRINTS}`).map(nameOf));
  return {
    tables: formerly.tables.filter(([name]) => !tables.has(fold(name!))),
    columns: formerly.columns.filter((row) => {
      const [table, name, , affinities] = row;
      const known = columns.get(nameOf(row));
      if (!captured.has(table!) || known === undefined) return captured.has(table!);
      // If the column exists here, import its history only if that ends with the local type.
      const isSame = !captured.get(table!)!.columns.has(name!) || affinities?.endsWith(known.slice(-1)) === true;
      return isSame && (affinities?.length ?? 0) > known.length;
    }),
    fingerprints: formerly.fingerprints.filter((row) => captured.has(row[0]!) && !fingerprints.has(nameOf(row))),
  };
}

/** Adds the missing history as if this node had gone through those schemas itself. */
export function learn(db: Database, { tables, columns, fingerprints, fills }: Missing): void {
  const put = (into: string, many: readonly Row[]) => {
    for (const row of many) db.prepare(into).run(...row);
  };
  put(`INSERT INTO ${TABLES_TABLE}(name, state, renamed_to, home) VALUES (?, ?, ?, ?)`, tables);
  const types = "ON CONFLICT (table_name, name) DO UPDATE SET affinities = excluded.affinities";
  put(`INSERT INTO ${COLUMNS}(table_name, name, renamed_to, affinities) VALUES (?, ?, ?, ?) ${types}`, columns);
  put(`INSERT INTO ${FINGERPRINTS}(table_name, fingerprint, uniques) VALUES (?, ?, ?)`, fingerprints);
  for (const [table, column, fill] of fills) {
    db.prepare(`UPDATE ${COLUMNS} SET fill = ${fill} WHERE table_name = ? AND name = ?`).run(table!, column!);
  }
}
