/** Reads the application's schema, describes the tables that can be captured, and explains why others cannot. */
import { getOrCreate } from "../../core/maps.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { NO_AFFINITY } from "../../wire/change.ts";
import type { Database, Row, Statement } from "../../core/database_interface.ts";
import { determineAffinity } from "./affinity.ts";
import { unlessRejected } from "../driver/connection.ts";
import { parseGeneratedExpressions, parseIndexSql, stripComments } from "./sql_scanner.ts";
import { fold, id, knownCollate, quoteString } from "../driver/quote.ts";
import type { TextEncoding } from "../driver/values.ts";
import { COUNT_COLUMN, EXACT_COLLATION } from "../../wire/counted_rows.ts";
import {
  chooseUniqueKey,
  hasDerivedKey,
  type KeyTerm,
  MAX_COUNTED_COLUMNS,
  readKeylessMode,
  type RowIdentity,
} from "./keyless_tables.ts";
import { isMirror } from "../../core/table_filter.ts";

/** The name prefix of every object that Marmot adds to a database. */
export const PREFIX = "__marmot__";
/** The end of a change log's name. */
export const LOG_SUFFIX = "_change_log";

/** SQLite allows 2,000 columns in a table or result. Change logs and the queries that read them need extra columns. */
const MAX_COLUMNS = 1_900;

export interface UniqueTerm {
  /** A column or an expression over the table's columns. */
  readonly sql: string;
  readonly collation: string;
}

/** A UNIQUE constraint or index other than the primary key. */
export interface UniqueConstraint {
  readonly name: string;
  readonly terms: readonly UniqueTerm[];
  /** The condition of a partial index. */
  readonly where: string | null;
}

/** A table that can be captured. */
export interface Table {
  readonly name: string;
  readonly identity: RowIdentity;
  /**
   * The replicated columns in declaration order. Generated columns are omitted. The rowid or COUNT_COLUMN comes first
   * if the table is identified by rowid or by whole rows.
   */
  readonly columns: readonly string[];
  /** One affinity character for each of `columns`. */
  readonly affinities: string;
  readonly generated: readonly string[];
  /** SQL for each column's default. It is "NULL" if there is no default or it calls an application-defined function. */
  readonly defaults: readonly string[];
  /** SQL for each column's substitute value, or null if the column must not be given one. See `zeroValueSql`. */
  readonly zeroValues: readonly (string | null)[];
  /** The columns that identify a row, in key order. If these are all columns, they are sorted by name. */
  readonly key: readonly string[];
  /**
   * A COLLATE clause with a leading space for each key column if the key's collations may differ from those of
   * its columns. Otherwise empty strings.
   */
  readonly keyCollates: readonly string[];
  /** The indexes of the key columns in `columns`. */
  readonly keyIndexes: readonly number[];
  readonly collations: readonly string[];
  /** The name that refers to the rowid. Undefined if the table has no rowid or columns hide all of its names. */
  readonly rowid: string | undefined;
  /** True if the key can contain NULL. SQLite allows this except for WITHOUT ROWID tables and INTEGER PRIMARY KEY. */
  readonly nullableKey: boolean;
  readonly uniques: readonly UniqueConstraint[];
  /** The columns of UNIQUE constraints, which cannot be dropped. Columns of separately created indexes are omitted. */
  readonly uniqueConstraintColumns: readonly string[];
  /** True for an INTEGER PRIMARY KEY, whose values SQLite can assign. */
  readonly assignedKey: boolean;
  /**
   * Which updates of this table can run a foreign key action, which may make NEW stale in the capture trigger: none,
   * only updates of the primary key, or any update.
   */
  readonly cascadesOnUpdate: "none" | "of the key" | "any";
  /**
   * True if the table is in a cycle of ON DELETE CASCADE keys, so displacing a row can delete the displacing row too.
   */
  readonly cascadesToItself: boolean;
  /** True if a constraint has an ON CONFLICT clause, which Marmot's statements must override. */
  readonly conflictClause: boolean;
  /** The original CREATE TABLE statement. */
  readonly sql: string;
  readonly fingerprint: string;
}

export interface SkippedTable {
  readonly name: string;
  readonly reason: string;
  /** True if the table stores the content of a virtual table. */
  readonly isShadow?: boolean;
}

export interface Trigger {
  readonly name: string;
  readonly table: string;
  readonly sql: string;
  /** The position in sqlite_schema. SQLite fires the trigger with the highest position first. */
  readonly order: number;
}

export interface Schema {
  readonly encoding: TextEncoding;
  /** The tables that can be captured, by case-folded name. Internal tables other than mirrors are omitted. */
  readonly tables: ReadonlyMap<string, Table>;
  readonly skipped: readonly SkippedTable[];
  readonly triggers: readonly Trigger[];
  /** Case-folded view names. */
  readonly views: ReadonlySet<string>;
  /** The case-folded names of Marmot's internal tables. */
  readonly internalTables: ReadonlySet<string>;
}

const SELECT_OBJECTS_SQL = "SELECT type, name, tbl_name, sql, rowid FROM main.sqlite_schema";

const triggersByTable = new WeakMap<Schema["triggers"], ReadonlyMap<string, readonly Trigger[]>>();

/** Returns a table's or a view's triggers, including Marmot's. Calling it for every table takes linear time. */
export function listTriggersOf({ triggers }: Pick<Schema, "triggers">, table: string): readonly Trigger[] {
  const group = () => Map.groupBy(triggers, (trigger) => fold(trigger.table));
  return getOrCreate(triggersByTable, triggers, group).get(fold(table)) ?? [];
}

const versionStatements = new WeakMap<Database, Statement>();

/**
 * Returns `PRAGMA schema_version`, which increases with every schema change by any connection. The statement is cached
 * because it runs in every transaction.
 */
export function schemaVersion(db: Database): number {
  const statement = getOrCreate(versionStatements, db, () => db.prepare("PRAGMA main.schema_version"));
  return Number(statement.get()![0]);
}

interface ColumnRow {
  name: string;
  type: string;
  notNull: boolean;
  defaultSql: string | null;
  keyPosition: number;
  hidden: number;
}

interface TableRow {
  name: string;
  type: string;
  withoutRowid: boolean;
  strict: boolean;
  columns: ColumnRow[];
  indexes: IndexRow[];
  /** The columns of this table referenced by foreign keys with an ON UPDATE action. Null means the primary key. */
  cascades: (string | null)[];
  cascadesToItself: boolean;
}

interface IndexRow {
  name: string;
  origin: string;
  isPartial: boolean;
  terms: { column: string | null; cid: number; collation: string }[];
}

/**
 * Reads the whole schema with a few queries that each cover all tables.
 * @param rowidTables Whether to identify the rows of tables without a primary key by rowid instead of skipping them.
 * @param byContent Whether to identify them by a UNIQUE index or by all columns. This overrides `rowidTables`, and
 * defaults to what was last installed.
 */
export function readSchema(db: Database, rowidTables: boolean, byContent = readKeylessMode(db) === "content"): Schema {
  const objects = db.prepare(`${SELECT_OBJECTS_SQL} ORDER BY rowid`).all();
  const schema = describeObjects(db, objects, rowidTables, byContent);
  const hasAllTables = rowidTables || byContent;
  if (hasAllTables) lastTables.set(db, { digest: digestDefinitions(objects, byContent), tables: schema.tables });
  return schema;
}

/** The tables that were last described. A rollback or an older copy can repeat a schema version, but not the text. */
const lastTables = new WeakMap<Database, { readonly digest: string; readonly tables: Schema["tables"] }>();

/** Omits the triggers and change logs, because an installation changes them without affecting any described table. */
function digestDefinitions(objects: readonly Row[], byContent: boolean): string {
  const isLog = (name: string) => name.startsWith(PREFIX) && name.endsWith(LOG_SUFFIX) && !isMirror(name);
  const relevant = objects.filter(([type, name]) => type !== "trigger" && !isLog(String(name)));
  return sha256Hex(JSON.stringify([byContent, relevant.map(([, , , sql]) => sql)]));
}

/** Returns the tables of `readSchema` with `rowidTables`. It is much faster, especially if they have not changed. */
export function readSchemaTables(db: Database): Schema["tables"] {
  const byContent = readKeylessMode(db) === "content";
  const objects = db.prepare(`${SELECT_OBJECTS_SQL} WHERE type <> 'trigger' ORDER BY rowid`).all();
  const digest = digestDefinitions(objects, byContent);
  let last = lastTables.get(db);
  if (last?.digest !== digest) {
    lastTables.set(db, last = { digest, tables: describeObjects(db, objects, true, byContent).tables });
  }
  return last.tables;
}

function describeObjects(db: Database, objects: readonly Row[], rowidTables: boolean, byContent: boolean): Schema {
  const definitions = new Map<string, string>();
  const triggers: Trigger[] = [];
  const views = new Set<string>();
  for (const [type, name, table, sql, order] of objects) {
    if (type === "trigger") {
      triggers.push({ name: String(name), table: String(table), sql: String(sql), order: Number(order) });
    } else if (type === "view") {
      views.add(fold(String(name)));
    } else if (sql !== null) {
      definitions.set(`${type} ${fold(String(name))}`, String(sql));
    }
  }
  const tables = new Map<string, Table>();
  const skipped: SkippedTable[] = [];
  const internalTables = new Set<string>();
  const rows = readTables(db);
  const unknownModuleTables = findUnknownModuleTables(db, rows, definitions);
  for (const row of rows) {
    if (fold(row.name).startsWith(PREFIX) && !isMirror(row.name)) {
      internalTables.add(fold(row.name));
      continue;
    }
    const key = chooseKey(row, byContent);
    const reason = findSkipReason(row, unknownModuleTables) ?? findKeyProblem(row, key.identity, rowidTables);
    if (reason !== undefined) {
      skipped.push({ name: row.name, reason, ...(row.type === "shadow" ? { isShadow: true } : {}) });
    } else tables.set(fold(row.name), describeTable(db, row, key, definitions));
  }
  const encoding = String(db.prepare("PRAGMA main.encoding").get()![0]) as TextEncoding;
  return { encoding, tables, skipped, triggers, views, internalTables };
}

function findSkipReason(
  row: TableRow,
  unknownModuleTables: readonly TableRow[],
): string | undefined {
  if (row.type === "virtual") {
    return "it is a virtual table; triggers or the application must maintain its content on each node";
  }
  if (row.type === "shadow") return "it is a shadow table of a virtual table";
  const owner = unknownModuleTables.find(({ name }) => fold(row.name).startsWith(`${fold(name)}_`));
  if (owner !== undefined) return `it may be a shadow table of ${owner.name}, a virtual table with an unknown module`;
  const key = row.indexes.find(({ origin }) => origin === "pk")?.terms.map(({ cid }) => cid) ?? [];
  if (new Set(key).size < key.length) return "its primary key contains the same column twice";
  return row.columns.length > MAX_COLUMNS ? `it has more than ${MAX_COLUMNS} columns` : undefined;
}

function findKeyProblem(row: TableRow, identity: RowIdentity, rowidTables: boolean): string | undefined {
  if (identity === "primary key" || identity === "unique index") return undefined;
  if (identity === "rowid" && !rowidTables) {
    return "it has no primary key (run `marmot keyless replicate` to replicate such tables in this cluster)";
  }
  if (rowidName(row) === undefined) return "it has no primary key, and its column names hide all rowid aliases";
  const isTooWide = identity === "whole row" && row.columns.length > MAX_COUNTED_COLUMNS;
  return isTooWide ? `it has no primary key and more than ${MAX_COUNTED_COLUMNS} columns` : undefined;
}

interface Key {
  readonly identity: RowIdentity;
  readonly terms: readonly KeyTerm[];
}

function chooseKey(row: TableRow, byContent: boolean): Key {
  const stored = row.columns.filter((column) => column.hidden === 0);
  const primary = stored.filter((column) => column.keyPosition > 0).sort((a, b) => a.keyPosition - b.keyPosition);
  if (primary.length > 0) {
    const index = row.indexes.find(({ origin }) => origin === "pk");
    const terms = primary.map(({ name }, i) => ({ column: name, collation: index?.terms[i]?.collation ?? "BINARY" }));
    return { identity: "primary key", terms };
  }
  if (!byContent) return { identity: "rowid", terms: [{ column: rowidName(row) ?? null, collation: "BINARY" }] };
  const unique = chooseUniqueKey(
    row.indexes.filter(({ isPartial }) => !isPartial).map(({ terms }) => terms),
    new Set(stored.filter(({ notNull }) => notNull).map(({ name }) => name)),
  );
  if (unique !== undefined) return { identity: "unique index", terms: unique };
  // Nodes that added columns in different orders must still agree on the key order.
  const names = stored.map(({ name }) => name).sort((a, b) => fold(a) < fold(b) ? -1 : 1);
  return { identity: "whole row", terms: names.map((column) => ({ column, collation: EXACT_COLLATION })) };
}

const MODULE_PATTERN =
  /^CREATE\s+VIRTUAL\s+TABLE\s+(?:(["'`])(?:(?!\1).|\1\1)*\1|\[[^\]]*\]|[^\s"'`[]+)\s+USING\s+["'`[]?([^\s"'`\](,;]+)/is;

/** Finds virtual tables whose module only the application has. SQLite cannot identify their shadow tables. */
function findUnknownModuleTables(
  db: Database,
  rows: readonly TableRow[],
  definitions: Map<string, string>,
): TableRow[] {
  const virtual = rows.filter(({ type }) => type === "virtual");
  if (virtual.length === 0) return [];
  const modules = new Set(db.prepare("SELECT name FROM pragma_module_list").all().map(([name]) => fold(String(name))));
  return virtual.filter(({ name }) => {
    const module = MODULE_PATTERN.exec(stripComments(definitions.get(`table ${fold(name)}`) ?? ""))?.[2];
    return module === undefined || !modules.has(fold(module));
  });
}

function readTables(db: Database): TableRow[] {
  const rows = new Map<string, TableRow>();
  const list =
    `SELECT name, type, wr, strict FROM pragma_table_list WHERE schema = 'main' AND type <> 'view' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\'`;
  for (const [name, type, withoutRowid, strict] of db.prepare(list).all()) {
    rows.set(String(name), {
      name: String(name),
      type: String(type),
      withoutRowid: Number(withoutRowid) === 1,
      strict: Number(strict) === 1,
      columns: [],
      indexes: [],
      cascades: [],
      cascadesToItself: false,
    });
  }
  // Only the names of the change logs matter, and they are half of all tables.
  const from = `FROM (${list} AND type = 'table' AND name NOT GLOB '${PREFIX}*${LOG_SUFFIX}') AS l`;
  const columns =
    `SELECT l.name, c.name, c.type, c."notnull", c.dflt_value, c.pk, c.hidden ${from}, pragma_table_xinfo(l.name) AS c ORDER BY l.name, c.cid`;
  for (const [table, name, type, notNull, dflt, pk, hidden] of db.prepare(columns).all()) {
    rows.get(String(table))!.columns.push({
      name: String(name),
      type: String(type),
      notNull: Number(notNull) === 1,
      defaultSql: dflt === null ? null : String(dflt),
      keyPosition: Number(pk),
      hidden: Number(hidden),
    });
  }
  const indexes =
    `SELECT l.name, i.name, i.origin, x.name, x.cid, x.coll, i.partial ${from}, pragma_index_list(l.name) AS i, pragma_index_xinfo(i.name) AS x WHERE i."unique" = 1 AND x.key = 1 ORDER BY l.name, i.name, x.seqno`;
  for (const [table, name, origin, column, cid, coll, partial] of db.prepare(indexes).all()) {
    const list = rows.get(String(table))!.indexes;
    if (list.at(-1)?.name !== String(name)) {
      list.push({ name: String(name), origin: String(origin), isPartial: Number(partial) === 1, terms: [] });
    }
    const term = { column: column === null ? null : String(column), cid: Number(cid), collation: String(coll) };
    list.at(-1)!.terms.push(term);
  }
  const keys =
    `SELECT f."table", f."to", f.on_update, f.on_delete, l.name ${from}, pragma_foreign_key_list(l.name) AS f`;
  const byName = new Map([...rows.values()].map((row) => [fold(row.name), row]));
  const children = new Map<string, string[]>();
  for (const [table, to, onUpdate, onDelete, child] of db.prepare(keys).all()) {
    const parent = fold(String(table));
    if (onUpdate !== "NO ACTION" && onUpdate !== "RESTRICT") {
      byName.get(parent)?.cascades.push(to === null ? null : fold(String(to)));
    }
    if (onDelete === "CASCADE") getOrCreate(children, parent, () => []).push(fold(String(child)));
  }
  for (const row of rows.values()) row.cascadesToItself = isInCascadeCycle(fold(row.name), children);
  return [...rows.values()];
}

/**
 * Returns true if deleting a row of `table` can cascade back to the same table.
 * @param children Maps each table to the tables that reference it with ON DELETE CASCADE.
 */
function isInCascadeCycle(table: string, children: ReadonlyMap<string, readonly string[]>): boolean {
  // Iteration over a Set also visits the elements that are added during the iteration.
  const reached = new Set(children.get(table));
  for (const from of reached) for (const to of children.get(from) ?? []) reached.add(to);
  return reached.has(table);
}

/** Matches a COLLATE inside a PRIMARY KEY clause, which can differ from the column's own collation. */
const KEY_COLLATION = /\bPRIMARY\s+KEY\s*\((?:"(?:[^"]|"")*"|[^()])*\bCOLLATE\b/i;

function describeTable(db: Database, row: TableRow, { identity, terms }: Key, definitions: Map<string, string>): Table {
  const replicated = row.columns.filter((column) => column.hidden === 0);
  const [isDeclared, isCounted] = [identity === "primary key", identity === "whole row"];
  const isDerived = hasDerivedKey({ identity });
  const rowid = row.withoutRowid ? undefined : rowidName(row);
  const [key, collations] = [terms.map(({ column }) => column!), terms.map(({ collation }) => collation)];
  const extra = identity === "rowid" ? key : isCounted ? [COUNT_COLUMN] : [];
  const columns = [...extra, ...replicated.map(({ name }) => name)];
  const defaults = replicated.map((column) => compilableOrNull(db, defaultExpression(column.defaultSql)));
  const assignedKey = isDeclared && !row.indexes.some(({ origin }) => origin === "pk") && !row.withoutRowid;
  const allUniques = row.indexes.filter((index) => index.origin !== "pk").map((index) =>
    describeUnique(index, definitions)
  );
  const uniques = allUniques.filter((unique) => isCounted || !includesPrimaryKey(unique, key, collations));
  const sql = definitions.get(`table ${fold(row.name)}`) ?? "";
  const plain = stripComments(sql);
  const isUnique = createUniqueColumnTest(isDeclared ? uniques : allUniques, new Set(columns.map(id)), plain);
  const affinities = replicated.map(({ type }) => determineAffinity(type, row.strict)).join("");
  const zeroValues = replicated.map((column, i) => isUnique(column.name) ? null : zeroValueSql(column, affinities[i]!));
  return {
    name: row.name,
    identity,
    columns,
    affinities: "N".repeat(extra.length) + affinities,
    generated: row.columns.filter((column) => column.hidden !== 0).map((column) => column.name),
    defaults: [...extra.map(() => isCounted ? "1" : "NULL"), ...defaults],
    zeroValues: [...extra.map(() => null), ...zeroValues],
    key,
    keyCollates: collations.map((collation) =>
      isDerived ? knownCollate(collation) : KEY_COLLATION.test(plain) ? ` COLLATE ${id(collation)}` : ""
    ),
    keyIndexes: key.map((name) => columns.indexOf(name)),
    collations,
    rowid,
    nullableKey: !assignedKey && !row.withoutRowid && replicated.some((c) => c.keyPosition > 0 && !c.notNull),
    uniques,
    uniqueConstraintColumns: row.indexes.filter(({ origin }) => origin === "u").flatMap(({ terms }) =>
      terms.flatMap(({ column }) => column ?? [])
    ),
    assignedKey,
    cascadesOnUpdate: isDerived && row.cascades.length > 0 ? "any" : cascadesOnUpdate(row, key, plain),
    cascadesToItself: row.cascadesToItself && !isCounted,
    conflictClause: /\bON\s+CONFLICT\b/i.test(plain),
    sql,
    // The columns of a counted table are mapped by name, so adding or dropping one need not park changes.
    fingerprint: isCounted ? fingerprint([COUNT_COLUMN], [], allUniques) : fingerprint(key, collations, allUniques),
  };
}

function cascadesOnUpdate({ cascades }: TableRow, key: readonly string[], sql: string): Table["cascadesOnUpdate"] {
  if (cascades.length === 0) return "none";
  const columns = key.map(fold);
  const referencesOnlyKey = cascades.every((to) => to === null || columns.includes(to)) && !KEY_COLLATION.test(sql);
  return referencesOnlyKey ? "of the key" : "any";
}

/**
 * Converts a DEFAULT clause to an expression. In a DEFAULT, a lone identifier is a string whether or not it is quoted.
 * Anywhere else it would refer to a column.
 */
function defaultExpression(sql: string | null): string {
  if (sql === null) return "NULL";
  // SQLite keeps a final comment without its line break, so it would swallow the SQL that follows the expression.
  if (!stripComments(`${sql}\n`).endsWith("\n")) return stripComments(sql).trim();
  const name = /^(?:"((?:[^"]|"")*)"|`((?:[^`]|``)*)`|\[([^\]]*)\]|([A-Za-z_]\w*))$/.exec(sql);
  if (name === null || (name[4] !== undefined && DEFAULT_KEYWORDS.test(name[4]))) return sql;
  return quoteString(name[1]?.replaceAll('""', '"') ?? name[2]?.replaceAll("``", "`") ?? name[3] ?? name[4]!);
}

/** Returns the expression, or "NULL" if it does not compile because it calls an application-defined function. */
function compilableOrNull(db: Database, sql: string): string {
  if (!sql.includes("(")) return sql;
  return unlessRejected(() => db.prepare(`SELECT (${sql})`)) === undefined ? "NULL" : sql;
}

const DEFAULT_KEYWORDS = /^(NULL|TRUE|FALSE|CURRENT_TIME|CURRENT_DATE|CURRENT_TIMESTAMP)$/i;

/**
 * Returns a predicate that tests whether a UNIQUE value depends on a column, directly or through an expression.
 * Expressions are searched by substring, so the predicate can return false positives.
 */
export function createUniqueColumnTest(
  uniques: readonly UniqueConstraint[],
  stored: ReadonlySet<string>,
  sql: string,
): (column: string) => boolean {
  const terms = uniques.flatMap((unique) => unique.terms.map((term) => term.sql));
  const computed = terms.filter((term) => !stored.has(term));
  if (computed.length > 0) computed.push(...parseGeneratedExpressions(sql));
  const text = fold(computed.join("\n"));
  return (column) =>
    terms.includes(id(column)) || [column, id(column).slice(1, -1)].some((name) => text.includes(fold(name)));
}

/**
 * Returns SQL for a column's substitute value: NULL if the column allows it, otherwise the zero of its type. Returns
 * null if the column has a default or is part of the primary key. Key and UNIQUE columns get no substitute because rows
 * with the same value would displace each other.
 */
function zeroValueSql({ notNull, defaultSql, keyPosition }: ColumnRow, affinity: string): string | null {
  if (defaultSql !== null || keyPosition > 0) return null;
  if (!notNull) return "NULL";
  if (affinity === "T") return "''";
  return affinity === NO_AFFINITY ? "x''" : "0";
}

/** Returns a name for the rowid that no column hides. */
function rowidName(row: TableRow): string | undefined {
  const taken = new Set(row.columns.map((column) => fold(column.name)));
  return ["rowid", "_rowid_", "oid"].find((name) => !taken.has(name));
}

function describeUnique(index: IndexRow, definitions: Map<string, string>): UniqueConstraint {
  const sql = definitions.get(`index ${fold(index.name)}`);
  const parts = sql === undefined ? { terms: [], where: null } : parseIndexSql(sql);
  const terms = index.terms.map((term, i) => ({
    sql: term.column === null ? (term.cid === -1 ? "rowid" : `(${parts.terms[i]})`) : id(term.column),
    collation: term.collation,
  }));
  return { name: index.name, terms, where: parts.where };
}

/** Returns true if a UNIQUE constraint includes the whole primary key, so it can never displace a different row. */
function includesPrimaryKey(
  { terms }: UniqueConstraint,
  key: readonly string[],
  collations: readonly string[],
): boolean {
  return key.every((column, i) =>
    terms.some(({ sql, collation }) => sql === id(column) && [fold(collations[i]!), "binary"].includes(fold(collation)))
  );
}

/**
 * Hashes the primary key and UNIQUE constraints to 16 hexadecimal digits of SHA-256. Nodes with the same fingerprint
 * agree on which rows are identical and which rows displace each other.
 */
function fingerprint(
  key: readonly string[],
  collations: readonly string[],
  uniques: readonly UniqueConstraint[],
): string {
  const ordered = uniques.map(constraintName).sort();
  const all = JSON.stringify([key.map(fold), collations.map(fold), [...new Set(ordered)]]);
  return sha256Hex(all).slice(0, 16);
}

/** Returns a canonical form of a UNIQUE constraint that does not depend on its name and is the same on every node. */
export function constraintName({ terms, where }: UniqueConstraint): string {
  const plain = (sql: string) => fold(sql).replace(/\s+/g, " ");
  const set = terms.map((term) => [plain(term.sql), fold(term.collation)]);
  return JSON.stringify([set, where === null ? null : plain(where)]);
}
