/** Manages a node's database file: the application's connection, a reader for the checks, and the expected contents. */
import { copyFileSync, renameSync, rmSync } from "node:fs";
import { backup, DatabaseSync, type StatementSync } from "node:sqlite";
import { type Entry, WITHDRAWN_SUFFIX } from "./entries.ts";
import { ShadowDatabase, type StreamModel } from "./oracle.ts";
import type { Position, StoredMessage } from "./cluster_broker.ts";
import { literalSql } from "./literals.ts";
import type { TableSpec } from "./tables.ts";
import { classifyLogged, isLargerSql } from "./merging.ts";

export interface FileOptions {
  readonly path: string;
  readonly wal: boolean;
  readonly tables: readonly TableSpec[];
  readonly shards: number;
  readonly model: StreamModel;
  readonly pragmas: string;
  /** True if the file also has tables that migrate, which are not listed in `tables`. */
  readonly hasMigrations: boolean;
  /** Generates the stamps for the entries of application writes. */
  readonly stamp: () => bigint;
}

export interface PendingEntry extends Entry {
  readonly seq: number;
}

/** The state that is checked after every commit, read at a single point in time. */
export interface FileSummary {
  /** The stamps of the pending entries, oldest first within each table. See `describeEffect`. */
  readonly stamps: readonly string[];
  /** The cursors, by shard. */
  readonly cursors: ReadonlyMap<number, Position>;
  /** The values in the rows of `pair`. */
  readonly pair: readonly string[];
  /** The sorted contents of the `audit` and `ledger` tables. */
  readonly audit: unknown;
  readonly ledger: unknown;
  /** True if a batch is partially applied. */
  readonly isPartiallyApplied: boolean;
}

/** Application triggers can recurse indefinitely, and reaching SQLite's default limit takes 10 ms. */
const TRIGGER_DEPTH = 40;

export interface Stamps {
  next?: (() => bigint) | undefined;
}

/**
 * Deno never frees a function that is registered with SQLite, or its closure. This indirection lets `close` release the
 * generator. See src/sqlite/driver/connection.ts.
 */
export function createStampFunction(stamps: Stamps): () => bigint {
  return () => stamps.next!();
}

/** Creates the database that all nodes start from. */
export function createInitialFile(
  path: string,
  { wal, sql }: { readonly wal: boolean; readonly sql: readonly string[] },
): void {
  const db = new DatabaseSync(path);
  db.exec(`PRAGMA journal_mode = ${wal ? "WAL" : "MEMORY"}; PRAGMA synchronous = OFF`);
  db.exec(`BEGIN; ${sql.join("; ")}; COMMIT`);
  db.close();
}

export class NodeFile {
  app!: DatabaseSync;
  reader!: DatabaseSync;
  private stamps: Stamps = {};
  private shadow: ShadowDatabase | undefined;
  private readonly statements = new Map<string, StatementSync>();
  /** The file's `data_version` at the previous check. */
  private version: unknown;
  private schema: { readonly version: unknown; readonly known: Map<unknown, unknown> } | undefined;

  constructor(readonly options: FileOptions) {
    this.open();
  }

  get path(): string {
    return this.options.path;
  }

  open(): void {
    const { path, wal, pragmas, stamp } = this.options;
    this.app = new DatabaseSync(path, { limits: { triggerDepth: TRIGGER_DEPTH } });
    this.app.exec(`PRAGMA journal_mode = ${wal ? "WAL" : "MEMORY"}; PRAGMA synchronous = OFF; ${pragmas}`);
    this.stamps = { next: stamp };
    this.app.function("random", createStampFunction(this.stamps));
    this.reader = new DatabaseSync(path);
    this.version = undefined;
    this.schema = undefined;
  }

  /** Runs `body` in a read transaction. */
  inReadTransaction(body: () => void): void {
    this.reader.exec("BEGIN");
    try {
      body();
    } finally {
      this.reader.exec("COMMIT");
    }
  }

  /** Returns true if any connection has committed since the previous call. */
  hasChanged(): boolean {
    const before = this.version;
    this.version = this.rows("PRAGMA data_version")[0]![0];
    return this.version !== before;
  }

  close(): void {
    this.statements.clear();
    this.reader.close();
    this.closeApp();
    this.closeShadow();
  }

  private closeApp(): void {
    this.stamps.next = undefined;
    this.app.close();
  }

  private closeShadow(): void {
    this.shadow?.close();
    this.shadow = undefined;
  }

  rows(sql: string): unknown[][] {
    let statement = this.statements.get(sql);
    if (statement === undefined) {
      this.statements.set(sql, statement = this.reader.prepare(sql));
      statement.setReadBigInts(true);
      statement.setReturnArrays(true);
    }
    return statement.all() as unknown as unknown[][];
  }

  /** Returns the result of `read`, cached until the schema changes. */
  cachePerSchema<T>(read: (file: NodeFile) => T): T {
    const version = this.rows("PRAGMA schema_version")[0]![0];
    if (this.schema?.version !== version) this.schema = { version, known: new Map() };
    const { known } = this.schema!;
    if (!known.has(read)) known.set(read, read(this));
    return known.get(read) as T;
  }

  has(table: string): boolean {
    return this.rows(`SELECT 1 FROM sqlite_schema WHERE name = '${table.replaceAll("'", "''")}'`).length > 0;
  }

  /** Returns the pending entries of the tables that do not migrate, oldest first within each table. */
  pending(): PendingEntry[] {
    const { tables } = this.options;
    const byName = new Map(tables.map((table) => [table.name, table]));
    const entries = this.rows(pendingSql(tables)).map(([name, seq, op, stamp, row, beforeImage, isRaised]) => {
      const table = byName.get(String(name))!;
      const { columns, key } = table;
      const values = String(row).split(SEPARATOR);
      const before = beforeImage === null ? undefined : String(beforeImage).split(SEPARATOR);
      const indexes = Number(op) === 3
        ? key.map((column) => columns.indexOf(column))
        : columns.map((_, index) => index);
      return {
        seq: Number(seq),
        ...classifyLogged(table, { op: Number(op), values, before, isRaised: isRaised === 1n }),
        stamp: String(stamp),
        table: String(name),
        columns: indexes.map((index) => columns[index]!),
        values: indexes.map((index) => values[index]!),
        transaction: 0,
        order: 0,
      };
    });
    return entries.sort((a, b) => a.table === b.table ? a.seq - b.seq : a.table < b.table ? -1 : 1);
  }

  /**
   * Reads the summary in one statement. This runs after every event, and each additional statement costs as much again.
   */
  readSummary(): FileSummary {
    const [cursors, pair, audit, ledger, partial, ...stamps] = this.rows(summarySql(this.options.tables))[0]!;
    return {
      stamps: stamps.flatMap((list) => splitList(list)),
      cursors: new Map(splitList(cursors, "\n").map(parsePosition)),
      pair: splitList(pair),
      audit,
      ledger,
      isPartiallyApplied: partial !== null,
    };
  }

  /** Returns the pending entries of all tables. */
  allPending(): PendingEntry[] {
    return [...this.pending(), ...this.migratingPending()];
  }

  /** Returns the pending entries of the tables that migrate, without their values. */
  migratingPending(): PendingEntry[] {
    const { tables, hasMigrations } = this.options;
    if (!hasMigrations) return [];
    const known = new Set(tables.map(({ name }) => `__marmot__${name}_change_log`));
    return [...this.cachePerSchema(readChangeLogs)].filter(([log]) => !known.has(log)).flatMap(([log, columns]) => {
      const updatedId = `SELECT val_id FROM "${log}" AS b WHERE b.seq = l.seq - 1 AND b.op < 0`;
      const entries = this.rows(
        `SELECT seq, op, CAST(stamp AS TEXT), (${updatedId}) FROM "${log}" AS l WHERE op > 0 ORDER BY seq`,
      );
      return entries.map(([seq, op, stamp, id]) => ({
        updatedId: id === null ? undefined : String(id),
        seq: Number(seq),
        op: Number(op),
        stamp: String(stamp),
        table: log,
        columns,
        values: [],
        transaction: 0,
        order: 0,
      }));
    });
  }

  /** Returns all rows as text with their column names, for comparing tables that migrate. */
  dumpWithColumnNames(): string {
    const tables = this.reader.prepare(
      "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND name NOT LIKE '\\_\\_marmot%' ESCAPE '\\' " +
        "AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name <> 'audit' ORDER BY name",
    ).all().map(({ name }) => String(name));
    return tables.map((table) => {
      const rows = this.reader.prepare(`SELECT * FROM "${table}"`).all().map((row) =>
        JSON.stringify(Object.entries(row).sort())
      );
      return `${table}\n${rows.sort().map((row) => `  ${row}\n`).join("")}`;
    }).join("");
  }

  /** Returns the cursors, by shard. */
  cursors(): Map<number, Position> {
    const rows = this.rows("SELECT shard, cursor, digest, time FROM __marmot__cursors");
    return new Map(rows.map(([shard, cursor, digest, time]) => {
      return [Number(shard), { sequence: Number(cursor), digest: String(digest), time: Number(time) }];
    }));
  }

  /** Returns the position of the last message of each partially applied batch, by shard. */
  readPartialBatchEnds(): Map<number, Position> {
    const rows = this.rows(
      "SELECT substr(e.name, 7), e.value FROM __marmot__node AS h, __marmot__node AS e " +
        "WHERE h.name GLOB 'half *' AND e.name = 'ahead ' || substr(h.name, 6)",
    );
    return new Map(rows.map(([shard, position]) => [Number(shard), JSON.parse(String(position))]));
  }

  /**
   * Returns the sorted rows of the tables that do not migrate, as text.
   * @param nullKeys includes rows with NULL in their key. While entries are pending, two such rows on this node can be
   * one row in the cluster.
   */
  dump(nullKeys: boolean): string {
    return this.rows(getDumpQueries(this.options.tables, nullKeys).all)[0]!.join("\n");
  }

  /** Returns the dump that the reference model expects for these cursor messages and pending entries. */
  dumpExpected(at: readonly (StoredMessage | undefined)[], pending: readonly Entry[]): string {
    const { tables, shards, model } = this.options;
    this.shadow ??= new ShadowDatabase(tables.flatMap(({ sql }) => sql), tables, shards, model);
    for (const [shard, stored] of at.entries()) this.shadow.advance(shard, stored);
    return this.shadow.dumpWithPending(pending, getDumpQueries(tables, pending.length === 0).each).join("\n");
  }

  /** Copies the file. No write may be in progress. */
  copyTo(path: string): void {
    if (this.options.wal) this.app.exec("PRAGMA wal_checkpoint(TRUNCATE)");
    copyFileSync(this.path, path);
  }

  /** Replaces the file with a new one that has the contents of `copy`. */
  replaceWith(copy: string): void {
    this.close();
    copyFileSync(copy, `${this.path}.new`);
    for (const suffix of ["-wal", "-shm", "-journal"]) rmSync(this.path + suffix, { force: true });
    renameSync(`${this.path}.new`, this.path);
    this.open();
  }

  /** Overwrites the file in place, in one transaction, with SQLite's backup API. */
  async restoreFrom(copy: string): Promise<void> {
    const source = new DatabaseSync(copy);
    try {
      this.statements.clear();
      this.reader.close();
      this.closeApp();
      await backup(source, this.path);
    } finally {
      source.close();
    }
    this.closeShadow();
    this.open();
  }
}

const LOG_COLUMNS_SQL = "SELECT l.name, c.name FROM sqlite_schema AS l, pragma_table_info(l.name) AS c " +
  "WHERE l.type = 'table' AND l.name LIKE '\\_\\_marmot\\_\\_%\\_change\\_log' ESCAPE '\\' AND c.cid > 2";

/** Maps each change log to the columns of its table. */
function readChangeLogs(file: NodeFile): Map<string, string[]> {
  const logs = new Map<string, string[]>();
  for (const [log, column] of file.rows(LOG_COLUMNS_SQL)) {
    const columns = logs.get(String(log)) ?? [];
    columns.push(String(column).slice("val_".length));
    logs.set(String(log), columns);
  }
  return logs;
}

/** Separates the values of a row. No literal contains it. */
const SEPARATOR = "|";

const pendingSqls = new WeakMap<readonly TableSpec[], string>();

function pendingSql(tables: readonly TableSpec[]): string {
  let sql = pendingSqls.get(tables);
  if (sql === undefined) {
    const selects = tables.map(({ name, columns, max }) => {
      const log = `"__marmot__${name}_change_log"`;
      const values = (row: string) =>
        columns.map((column) => literalSql(`${row}."val_${column}"`)).join(` || '${SEPARATOR}' || `);
      const isRaised = max === undefined ? "0" : isLargerSql(`l.val_${max}`, `b.val_${max}`);
      return `SELECT '${name}', l.seq, l.op, CAST(l.stamp AS TEXT), ${values("l")}, iif(b.op, ${values("b")}, NULL), ` +
        `${isRaised} FROM ${log} AS l LEFT JOIN ${log} AS b ON b.seq = l.seq - 1 AND b.op < 0 WHERE l.op > 0`;
    });
    pendingSqls.set(tables, sql = selects.join(" UNION ALL "));
  }
  return sql;
}

/** Returns a row if a batch is partially applied. */
export const PARTIALLY_APPLIED_SQL = "SELECT 1 FROM __marmot__node WHERE name GLOB 'half *' LIMIT 1";

const summarySqls = new WeakMap<readonly TableSpec[], string>();

function summarySql(tables: readonly TableSpec[]): string {
  let sql = summarySqls.get(tables);
  if (sql === undefined) {
    const cursor = "shard || ' ' || cursor || ' ' || coalesce(digest, '') || ' ' || coalesce(time, 0)";
    const parts = [
      `SELECT group_concat(${cursor}, char(10)) FROM __marmot__cursors`,
      "SELECT group_concat(n) FROM (SELECT quote(n) AS n FROM pair ORDER BY id)",
      "SELECT group_concat(what) FROM (SELECT what FROM audit ORDER BY what)",
      "SELECT group_concat(id) FROM (SELECT id FROM ledger ORDER BY id)",
      PARTIALLY_APPLIED_SQL,
      ...tables.map(({ name }) =>
        `SELECT group_concat(stamp || iif(op >= 5, '${WITHDRAWN_SUFFIX}', '')) FROM (SELECT stamp, op FROM "__marmot__${name}_change_log" WHERE op > 0 ORDER BY seq)`
      ),
    ];
    summarySqls.set(tables, sql = `SELECT ${parts.map((part) => `(${part})`).join(", ")}`);
  }
  return sql;
}

/** Splits the result of group_concat, which is NULL for no rows. */
function splitList(text: unknown, separator = ","): string[] {
  return text === null ? [] : String(text).split(separator);
}

function parsePosition(row: string): [number, Position] {
  const [shard, sequence, digest, time] = row.split(" ");
  return [Number(shard), { sequence: Number(sequence), digest: digest!, time: Number(time) }];
}

interface DumpQueries {
  /** One query per table. */
  readonly each: ReadonlyMap<string, string>;
  /** A single query for all tables, because it runs after every event. */
  readonly all: string;
}

const dumps = new WeakMap<readonly TableSpec[], readonly [DumpQueries, DumpQueries]>();

function getDumpQueries(tables: readonly TableSpec[], nullKeys: boolean): DumpQueries {
  let known = dumps.get(tables);
  if (known === undefined) {
    const make = (nulls: boolean): DumpQueries => {
      const each = new Map(tables.map((table) => [table.name, `coalesce(${rowsSql(table, nulls)}, '')`]));
      return {
        each: new Map([...each].map(([name, text]) => [name, `SELECT ${text}`])),
        all: `SELECT ${[...each.values()].join(", ")}`,
      };
    };
    dumps.set(tables, known = [make(true), make(false)]);
  }
  return known[nullKeys ? 0 : 1];
}

function rowsSql({ name, columns, key }: TableSpec, nullKeys: boolean): string {
  const where = nullKeys ? "" : ` WHERE ${key.map((column) => `${column} IS NOT NULL`).join(" AND ")}`;
  const row = `'${name} ' || ${columns.map((column) => literalSql(column)).join(` || ',' || `)}`;
  return `(SELECT group_concat(r, char(10)) FROM (SELECT ${row} AS r FROM ${name}${where} ORDER BY r))`;
}
