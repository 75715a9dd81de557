/** Describes the tables of the simulated application, as a framework's models do. */
import type { Value } from "./expected.ts";

export interface Column {
  /** The first name, which identifies the column through renames. */
  readonly id: string;
  readonly name: string;
  readonly type: string;
  readonly initial: Value;
}

/** The columns of each table in one release. */
export type Schema = Readonly<Record<string, readonly Column[]>>;

export const HISTORY_SQL = "CREATE TABLE IF NOT EXISTS schema_migrations(version TEXT PRIMARY KEY)";
export const FLAG_TYPE = "INTEGER NOT NULL DEFAULT 0";
/** The name of the only table with children, and of their foreign keys. */
export const PARENT = "post";
export const MISSING_PARENT = "missing";

/** The UNIQUE values for which conflicting writes compete. */
export const CONTESTED_SLUGS = ["red", "green", "blue"];

/** The column that may have `--sum`, in the table `post`. */
export const COUNTER = "views";
/** Matches the columns that were added by hand. No release knows them. */
export const MANUAL_COLUMNS = "x*";

export function column(id: string, type: string): Column {
  return { id, name: id, type, initial: type === FLAG_TYPE ? 0 : null };
}

const TEXT = column("text", "TEXT NOT NULL");
export const COMMON_COLUMNS = [column("id", "INTEGER PRIMARY KEY"), column("token", "TEXT NOT NULL"), TEXT];

export const FIRST_SCHEMA: Schema = {
  post: [...COMMON_COLUMNS, column("slug", "TEXT UNIQUE"), column(COUNTER, FLAG_TYPE), column("flag", FLAG_TYPE)],
  comment: [
    ...COMMON_COLUMNS,
    column(PARENT, "INTEGER NOT NULL REFERENCES post ON DELETE CASCADE"),
    column("note", "TEXT"),
  ],
  session: [
    column("token", "TEXT NOT NULL PRIMARY KEY"),
    TEXT,
    column(PARENT, "INTEGER REFERENCES post ON DELETE SET NULL"),
  ],
};

/**
 * The text of the rows that only migrations write. Without such a row, nothing shows which changes of a node that has
 * repeated a migration are the migration's.
 */
export const ARCHIVED = "archived";

export const FIRST_ROWS_SQL = `
  INSERT INTO post(token, text, slug) VALUES ('p0', '${ARCHIVED}', NULL),
    ('p1', 'a', 'one'), ('p2', 'b', 'two'), ('p3', 'c', NULL), ('p4', 'd', NULL);
  INSERT INTO comment(token, text, post) VALUES ('c0', '${ARCHIVED}', 1), ('c1', 'a', 2), ('c2', 'b', 2), ('c3', 'c', 3);
  INSERT INTO session(token, text, post) VALUES ('s0', '${ARCHIVED}', 1), ('s1', 'a', 3), ('s2', 'b', 4), ('s3', 'c', NULL)`;

export function createTableSql(table: string, columns: readonly Column[]): string {
  return `CREATE TABLE ${table}(${columns.map(({ name, type }) => `${name} ${type}`).join(", ")})`;
}

export function selectSql(table: string, columns: readonly Column[]): string {
  const parent = `coalesce((SELECT token FROM post WHERE id = t.post), iif(t.post IS NULL, NULL, '${MISSING_PARENT}'))`;
  const values = columns.map(({ id, name }) => `${id === PARENT ? parent : name} AS ${id}`);
  return `SELECT ${values} FROM ${table} t ORDER BY token`;
}

export function valueSql(columnId: string, value: Value): string {
  if (typeof value !== "string") return String(value);
  return columnId === PARENT ? `(SELECT id FROM post WHERE token = '${value}')` : `'${value}'`;
}
