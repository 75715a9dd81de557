/**
 * Exports and imports schema history for schema replication. A node that applies several schema changes at once never
 * sees the intermediate tables, columns and types. Without their history, it would park changes that refer to them.
 */
import type { Database } from "../../core/database_interface.ts";
import {
  COLUMNS_TABLE,
  FINGERPRINTS_TABLE,
  readMetadata,
  TABLES_TABLE,
  writeMetadata,
} from "../catalog/internal_tables.ts";
import { objectKey, readSchemaObjects } from "../ddl/schema_objects.ts";
import { fold } from "../driver/quote.ts";

/** Metadata key for the indexes, views and triggers that the database has ever had, as a JSON list of object keys. */
const OBJECTS_KEY = "known objects";

type Row = readonly (string | null)[];

/** The part of the schema history that the current schema does not show. Stored as JSON in the registry. */
export interface FormerSchema {
  /** Renamed and dropped tables, as [name, state, new name, home name]. */
  readonly tables: readonly Row[];
  /** Columns that were renamed, dropped or changed type, as [table, name, new name, affinities]. */
  readonly columns: readonly Row[];
  /** Former fingerprints, as [table, fingerprint, UNIQUE constraints]. */
  readonly fingerprints: readonly Row[];
  /** Dropped indexes, views and triggers, by object key. Version 0.9 omits it. */
  readonly objects?: readonly string[];
}

const toText = (value: unknown) => value === null ? null : String(value);
const queryRows = (db: Database, sql: string): Row[] => db.prepare(sql).all().map((row) => row.map(toText));
const makeKey = ([table, name]: Row) => JSON.stringify([table, name]);

/** Returns the case-folded columns and the fingerprint of each captured table, keyed by case-folded table name. */
function readCapturedShapes(
  db: Database,
): Map<string, { readonly columns: ReadonlySet<string>; readonly currentFingerprint: string }> {
  const captured = queryRows(
    db,
    `SELECT name, shape FROM ${TABLES_TABLE} WHERE state = 'captured' AND shape IS NOT NULL`,
  );
  return new Map(captured.map(([name, shape]) => {
    const { columns, fingerprint } = JSON.parse(shape!) as { columns: string[]; fingerprint: string };
    return [fold(name!), { columns: new Set(columns.map(fold)), currentFingerprint: fingerprint }];
  }));
}

function readObjectKeys(db: Database): Record<"known" | "present", Set<string>> {
  const present = new Set(readSchemaObjects(db).filter(({ type }) => type !== "table").map(objectKey));
  return { known: new Set(JSON.parse(readMetadata(db, OBJECTS_KEY) ?? "[]")), present };
}

/** Lets other nodes tell an object that this node has dropped from one that it never had. */
export function rememberObjects(db: Database): void {
  const { known, present } = readObjectKeys(db);
  if (!present.isSubsetOf(known)) writeMetadata(db, OBJECTS_KEY, JSON.stringify([...known.union(present)]));
}

export function readFormerSchema(db: Database): FormerSchema {
  const { known, present } = readObjectKeys(db);
  const captured = readCapturedShapes(db);
  const formerTablesSql =
    `SELECT name, state, renamed_to, home FROM ${TABLES_TABLE} WHERE state IN ('renamed', 'dropped')`;
  return {
    ...!known.isSubsetOf(present) && { objects: [...known.difference(present)] },
    tables: queryRows(db, formerTablesSql),
    columns: queryRows(db, `SELECT table_name, name, renamed_to, affinities FROM ${COLUMNS_TABLE}`).filter(
      ([table, name, , affinities]) => {
        const columns = captured.get(table!)?.columns;
        return columns !== undefined && (!columns.has(name!) || (affinities?.length ?? 0) > 1);
      },
    ),
    fingerprints: queryRows(db, `SELECT table_name, fingerprint, uniques FROM ${FINGERPRINTS_TABLE}`).filter(
      ([table, fingerprint]) => captured.has(table!) && captured.get(table!)!.currentFingerprint !== fingerprint,
    ),
  };
}

/** The history that this node needs and does not have yet. */
export interface MissingHistory extends FormerSchema {
  /**
   * The values that migrations gave to existing rows, as [table, column, SQL expression]. Rows written before such a
   * migration receive the same value.
   */
  readonly fills: readonly Row[];
}

/** Returns the history and fill values that this node lacks, or undefined if it lacks none. */
export function findMissingHistory(
  db: Database,
  formerly: FormerSchema | undefined,
  fills: readonly Row[],
): MissingHistory | undefined {
  const unfilled = new Set(
    queryRows(db, `SELECT table_name, name FROM ${COLUMNS_TABLE} WHERE fill IS NULL`).map(makeKey),
  );
  const missing = {
    ...filterUnknown(db, formerly ?? { tables: [], columns: [], fingerprints: [] }),
    fills: fills.filter((row) => row[2] !== "NULL" && unfilled.has(makeKey(row))),
  };
  return Object.values(missing).every((list) => list.length === 0) ? undefined : missing;
}

function filterUnknown(db: Database, formerly: FormerSchema): FormerSchema {
  const captured = readCapturedShapes(db);
  const tables = new Set(queryRows(db, `SELECT name FROM ${TABLES_TABLE}`).map(([name]) => fold(name!)));
  const columns = new Map(
    queryRows(db, `SELECT table_name, name, affinities FROM ${COLUMNS_TABLE}`).map((
      row,
    ) => [makeKey(row), row[2] ?? ""]),
  );
  const fingerprints = new Set(queryRows(db, `SELECT table_name, fingerprint FROM ${FINGERPRINTS_TABLE}`).map(makeKey));
  return {
    tables: formerly.tables.filter(([name]) => !tables.has(fold(name!))),
    columns: formerly.columns.filter((row) => {
      const [table, name, , affinities] = row;
      const known = columns.get(makeKey(row));
      if (!captured.has(table!) || known === undefined) return captured.has(table!);
      // If the column exists here, import its history only if that ends with the local type.
      const isCompatible = !captured.get(table!)!.columns.has(name!) || affinities?.endsWith(known.slice(-1)) === true;
      return isCompatible && (affinities?.length ?? 0) > known.length;
    }),
    fingerprints: formerly.fingerprints.filter((row) => captured.has(row[0]!) && !fingerprints.has(makeKey(row))),
  };
}

/** Adds the missing history as if this node had gone through those schemas itself. */
export function importHistory(db: Database, { tables, columns, fingerprints, fills }: MissingHistory): void {
  const insertRows = (sql: string, newRows: readonly Row[]) => {
    for (const row of newRows) db.prepare(sql).run(...row);
  };
  insertRows(`INSERT INTO ${TABLES_TABLE}(name, state, renamed_to, home) VALUES (?, ?, ?, ?)`, tables);
  const onConflict = "ON CONFLICT (table_name, name) DO UPDATE SET affinities = excluded.affinities";
  insertRows(
    `INSERT INTO ${COLUMNS_TABLE}(table_name, name, renamed_to, affinities) VALUES (?, ?, ?, ?) ${onConflict}`,
    columns,
  );
  insertRows(`INSERT INTO ${FINGERPRINTS_TABLE}(table_name, fingerprint, uniques) VALUES (?, ?, ?)`, fingerprints);
  for (const [table, column, fill] of fills) {
    db.prepare(`UPDATE ${COLUMNS_TABLE} SET fill = ${fill} WHERE table_name = ? AND name = ?`).run(table!, column!);
  }
}
