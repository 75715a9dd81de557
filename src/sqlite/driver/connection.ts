/** Implements `Database` with node:sqlite, and provides transaction helpers and SQLite error classification. */
import { randomUUID } from "node:crypto";
import { existsSync } from "node:fs";
import { dirname, resolve } from "node:path";
import { env } from "node:process";
import { DatabaseSync, type SQLInputValue, type StatementSync } from "node:sqlite";
import type {
  Authorizer,
  Database,
  DriverValue,
  FunctionOptions,
  Row,
  Statement,
  TransactionState,
  WriteHooks,
} from "../../core/database_interface.ts";
import { confineAuthorizer } from "./confinement.ts";
import { journalMode } from "./pragmas.ts";
import { quoteString } from "./quote.ts";
import { LARGE_BUFFER_BYTES } from "../../runtime/buffer_collector.ts";
import { statQuickly } from "../../runtime/statx.ts";
import { closeKeepingEmptyWal, hasEmptyWal } from "./wal_files.ts";
import { ReaderWalGuard } from "./wal_guard.ts";
import { EXIT, MarmotError, unlessFailing } from "../../core/errors.ts";
import { originalPath } from "../../runtime/original_database.ts";

/** The result codes from sqlite.org/rescode.html that callers distinguish. */
const SQLITE_BUSY = 5;
const SQLITE_LOCKED = 6;
const SQLITE_NOMEM = 7;
const SQLITE_IOERR = 10;
const SQLITE_CORRUPT = 11;
const SQLITE_FULL = 13;
/** A virtual table's content is inconsistent, for example an FTS5 index that lacks rows. The file itself is intact. */
const SQLITE_CORRUPT_VTAB = 267;
const SQLITE_NOTADB = 26;
const SQLITE_READONLY = 8;
const SQLITE_CANTOPEN = 14;
const SQLITE_SCHEMA = 17;

/** How long reports and copies wait for a lock. */
export const BUSY_TIMEOUT_MS = 5_000;
/** How long commands that may change the database wait for a lock. */
export const COMMAND_BUSY_TIMEOUT_MS = 10_000;

/** The settings of a connection that outlast a suspension. */
const LASTING_PRAGMAS = ["ignore_check_constraints", "query_only", "synchronous", "wal_autocheckpoint", "busy_timeout"];

/** The values of the row that follows the last row of an iteration. No table contains this text. */
const END_MARKER = randomUUID();

export interface ConnectionOptions {
  /**
   * Prevents writes through this connection. The file is still opened for writing if permissions allow, because rolling
   * back the journal of a crashed process requires it.
   */
  readOnly?: boolean;
  /** Leaves an empty WAL that the connection has found, because other readers may need it. Defaults to `readOnly`. */
  keepsEmptyWal?: boolean;
  /** How long SQLite waits for a lock. The thread is blocked during the wait. */
  busyTimeoutMs?: number;
}

/**
 * Opens a database file. Foreign keys are not enforced, because the origin of a change has already enforced them.
 * Errors from node:sqlite are passed through; classify them with `sqliteProblem`.
 * During a maintenance command, it reads the saved copy, and the database counts as locked for writing.
 */
export function openDatabase(path: string, options: ConnectionOptions = {}): Database & Disposable {
  const located = locateReplicated(path);
  if (located === path || options.readOnly) return openFile(located, options);
  const message =
    `Cannot use ${path}: another maintenance has it. Try again when that has ended, or start Marmot if it has stopped.`;
  const cause = new BusyError("database is locked");
  throw Object.assign(new MarmotError(message, EXIT.database, { cause }), { errcode: cause.errcode });
}

/** Returns the path of the file that has Marmot's objects now. */
export function locateReplicated(path: string): string {
  return existsSync(originalPath(path)) ? originalPath(path) : path;
}

/** Like `openDatabase`, but opens the file at this path even during a maintenance command. */
export function openFile(path: string, options: ConnectionOptions = {}): Database & Disposable {
  const keepsEmptyWal = (options.keepsEmptyWal ?? options.readOnly) === true && hasEmptyWal(path);
  // Read the inode before opening. If the file is replaced in between, the stale inode reveals the replacement.
  return new NodeSqliteDatabase(path, readInode(path), connect(path, options), keepsEmptyWal);
}

function connect(path: string, options: ConnectionOptions): DatabaseSync {
  const db = new DatabaseSync(path, {
    enableForeignKeyConstraints: false,
    // The application's triggers and CHECK constraints may rely on this default of standard SQLite builds.
    enableDoubleQuotedStringLiterals: true,
    timeout: options.busyTimeoutMs ?? 0,
  });
  // On macOS, a plain sync leaves the writes in the drive's cache, which can reorder them. Other systems ignore this.
  db.exec("PRAGMA fullfsync = ON");
  if (options.readOnly) db.exec("PRAGMA query_only = ON");
  placeTemporaryFiles(db, path);
  return db;
}

/**
 * Sends SQLite's temporary files to the data directory, because the system's directory may be read-only or in memory.
 * The setting applies to the whole process, so the first data directory keeps it for as long as it exists.
 */
function placeTemporaryFiles(db: DatabaseSync, path: string): void {
  const folder = [`${path}-marmot`, dirname(path)].find((one) => one.endsWith("-marmot") && existsSync(one));
  if (folder === undefined || env.SQLITE_TMPDIR) return;
  const current = db.prepare("PRAGMA temp_store_directory").get()?.temp_store_directory;
  if (typeof current === "string" && existsSync(current)) return;
  // SQLite rejects a directory that this user cannot write to, and keeps its default.
  unlessRejected(() => db.exec(`PRAGMA temp_store_directory = ${quoteString(resolve(folder))}`));
}

/** A transient condition that callers should retry in the same way as a locked database. */
export class BusyError extends Error {
  readonly errcode = SQLITE_BUSY;
}

/** The database file was replaced or overwritten after this process opened it. */
export class ReplacedError extends Error {}

/** Returns true if the path no longer refers to the open file, or if its WAL was deleted. */
export function isReplaced(db: Database): boolean {
  return readInode(db.path) !== db.inode || db.walGuard?.isWalDeleted() === true;
}

/** Returns the inode of a path, or 0 if it does not exist. */
function readInode(path: string): bigint {
  return statQuickly(path)?.ino ?? 0n;
}

/** Queries the SQLite library for its version. Deno reports a different version in `process.versions`. */
export function sqliteVersion(): string {
  using db = openDatabase(":memory:");
  return String(db.prepare("SELECT sqlite_version()").get()?.[0]);
}

type Implementation = (...args: DriverValue[]) => DriverValue;

/**
 * Returns a callback that looks up its implementation in a map. Deno never frees a function registered with SQLite or
 * anything it references, so the callback references only the map, which is cleared on close.
 */
function createDispatcher(
  implementations: ReadonlyMap<string, Implementation>,
  name: string,
): (...args: unknown[]) => DriverValue {
  return (...args) => implementations.get(name)!(...args as DriverValue[]);
}

class NodeSqliteDatabase implements Database {
  private readonly functions = new Map<string, Implementation>();
  private readonly functionOptions = new Map<string, FunctionOptions>();
  private authorizer: Authorizer | null = null;
  /** Undefined while it is suspended. */
  private connection: DatabaseSync | undefined;
  private selectOneRow: StatementSync | undefined;
  readonly walGuard: ReaderWalGuard;
  readonly transactions: TransactionState = { hooks: [] };

  constructor(readonly path: string, public inode: bigint, db: DatabaseSync, private readonly keepsEmptyWal: boolean) {
    this.connection = db;
    this.walGuard = new ReaderWalGuard(db);
  }

  /** @throws BusyError while it is suspended */
  get db(): DatabaseSync {
    if (this.connection === undefined) throw new BusyError("database is locked");
    return this.connection;
  }

  get isSuspended(): boolean {
    return this.connection === undefined;
  }

  suspend(): () => void {
    const settings = LASTING_PRAGMAS.map((name) => `PRAGMA ${name} = ${this.prepare(`PRAGMA ${name}`).get()![0]}`);
    this.walGuard.closeConnections();
    this.connection = this.selectOneRow = undefined;
    return () => {
      this.inode = readInode(this.path);
      using failure = new DisposableStack();
      const db = failure.adopt(connect(this.path, { busyTimeoutMs: BUSY_TIMEOUT_MS }), (db) => db.close());
      db.exec(settings.join(";"));
      failure.move();
      this.connection = db;
      this.walGuard.resume(db);
      for (const [name, options] of this.functionOptions) this.register(name, options);
      db.setAuthorizer(this.authorizer);
    };
  }

  writtenAt(): bigint {
    return statQuickly(this.path)?.mtimeNs ?? 0n;
  }

  prepare(sql: string): Statement {
    return new NodeStatement(this, sql);
  }

  /** Takes the read lock, and returns the function that releases it unless another statement has taken it too. */
  readonly takeReadLock = (): () => void => {
    this.selectOneRow ??= this.db.prepare("SELECT EXISTS (SELECT 1 FROM sqlite_schema)");
    const rows = this.selectOneRow.iterate();
    if (!rows.next().done) return () => void rows.return?.();
    // Repeat the query to get its error.
    this.selectOneRow.get();
    throw new BusyError("database is locked");
  };

  exec(sql: string): void {
    this.db.exec(sql);
  }

  setAuthorizer(authorizer: Authorizer | null): void {
    this.db.setAuthorizer(authorizer);
    this.authorizer = authorizer;
  }

  confine(body: () => void): void {
    const outer = this.authorizer;
    this.setAuthorizer(confineAuthorizer(outer));
    try {
      body();
    } finally {
      this.setAuthorizer(outer);
    }
  }

  beginExclusive(waitMs: number): boolean {
    if (journalMode(this) === "wal") return false;
    const previousMs = this.prepare("PRAGMA busy_timeout").get()![0];
    this.exec(`PRAGMA busy_timeout = ${Math.ceil(waitMs)}`);
    try {
      this.exec("BEGIN EXCLUSIVE");
      return true;
    } finally {
      this.exec(`PRAGMA busy_timeout = ${previousMs}`);
    }
  }

  setDefensive(isDefensive: boolean): void {
    // Node.js 24.11 lacks this method, and its connections are never defensive.
    (this.db as { enableDefensive?(isActive: boolean): void }).enableDefensive?.(isDefensive);
  }

  function(name: string, options: FunctionOptions, implementation: Implementation): void {
    if (!this.functions.has(name)) this.register(name, options);
    this.functions.set(name, implementation);
  }

  private register(name: string, options: FunctionOptions): void {
    this.db.function(name, { ...options, useBigIntArguments: true }, createDispatcher(this.functions, name));
    this.functionOptions.set(name, options);
  }

  close(): void {
    const close = () => this.walGuard.closeConnections();
    if (this.keepsEmptyWal && this.connection?.isOpen && !isReplaced(this)) closeKeepingEmptyWal(this.path, close);
    else if (!this.isSuspended) close();
    this.functions.clear();
  }

  [Symbol.dispose](): void {
    this.close();
  }
}

interface CompiledStatement {
  readonly db: DatabaseSync;
  readonly statement: StatementSync;
}

function isLargeValue(value: DriverValue): boolean {
  return (typeof value === "string" || value instanceof Uint8Array) && value.length >= LARGE_BUFFER_BYTES;
}

class NodeStatement implements Statement {
  private compiled: CompiledStatement | undefined;
  /** The query, followed by a row of END_MARKER. */
  private marked: NodeStatement | undefined;

  constructor(private readonly owner: NodeSqliteDatabase, private readonly sql: string) {
    this.compiled = this.compile();
  }

  private get statement(): StatementSync {
    if (this.compiled?.db !== this.owner.db) this.compiled = this.compile();
    return this.compiled.statement;
  }

  private compile(): CompiledStatement {
    const { db } = this.owner;
    const statement = db.prepare(this.sql);
    statement.setReadBigInts(true);
    statement.setReturnArrays(true);
    return { db, statement };
  }

  run(...params: DriverValue[]): number {
    const { changes } = this.statement.run(...params as SQLInputValue[]);
    // SQLite keeps its copy of a parameter until the statement runs again, which may be never.
    if (params.some(isLargeValue)) this.compiled = undefined;
    return Number(changes);
  }

  get(...params: DriverValue[]): Row | undefined {
    return this.statement.get(...params as SQLInputValue[]) as unknown as Row | undefined;
  }

  all(...params: DriverValue[]): Row[] {
    return this.statement.all(...params as SQLInputValue[]) as unknown as Row[];
  }

  /** Deno ends an iteration silently on any error, so only a final marker row proves that no row is missing. */
  *iterate(...params: DriverValue[]): Iterable<Row> {
    // With the lock, an early end cannot be a mere lock conflict.
    let release: (() => void) | undefined = this.owner.takeReadLock();
    try {
      const marked = this.marked ??= this.appendMarker();
      const wasInTransaction = this.owner.db.isTransaction;
      let count = 0;
      for (const row of marked.statement.iterate(...params as SQLInputValue[])) {
        if (row[0] === END_MARKER) return;
        count++;
        release?.();
        release = undefined;
        yield row as unknown as Row;
      }
      // Read the missing row again to get its error. After an automatic rollback, it could be a misleading one.
      if (this.owner.db.isTransaction === wasInTransaction) {
        this.owner.prepare(`${marked.sql} LIMIT 1 OFFSET ${count}`).get(...params);
      }
      const message = "disk I/O error: a read ended before its last row. Check the disk and its free space";
      throw Object.assign(new Error(message), { code: "ERR_SQLITE_ERROR", errcode: SQLITE_IOERR });
    } finally {
      release?.();
    }
  }

  private appendMarker(): NodeStatement {
    const markers = this.statement.columns().map(() => quoteString(END_MARKER));
    return new NodeStatement(this.owner, `SELECT * FROM (${this.sql}) UNION ALL SELECT ${markers}`);
  }
}

export type SqliteProblem =
  | "busy"
  | "full"
  | "corrupt"
  | "not a database"
  | "read-only"
  | "cannot open"
  | "input/output"
  | "schema changed"
  | "out of memory"
  | "other";

/** Fallback for older Deno versions, whose errors have no result code. */
const PROBLEMS_BY_MESSAGE: readonly [RegExp, SqliteProblem][] = [
  [/database (table )?is locked|database schema is locked/, "busy"],
  [/database or disk is full/, "full"],
  [/malformed(?! JSON)/, "corrupt"],
  [/not a database|file is encrypted/, "not a database"],
  [/readonly database|attempt to write a readonly/, "read-only"],
  [/unable to open database/, "cannot open"],
  [/disk I\/O error/, "input/output"],
  [/database schema has changed/, "schema changed"],
  [/out of memory/, "out of memory"],
];

const PROBLEMS_BY_CODE = new Map<number, SqliteProblem>([
  [SQLITE_BUSY, "busy"],
  [SQLITE_LOCKED, "busy"],
  [SQLITE_NOMEM, "out of memory"],
  [SQLITE_FULL, "full"],
  [SQLITE_CORRUPT, "corrupt"],
  [SQLITE_NOTADB, "not a database"],
  [SQLITE_READONLY, "read-only"],
  [SQLITE_CANTOPEN, "cannot open"],
  [SQLITE_IOERR, "input/output"],
  [SQLITE_SCHEMA, "schema changed"],
]);

/** Classifies an error. Returns "other" for any error that matches no category, including non-SQLite errors. */
export function sqliteProblem(error: unknown): SqliteProblem {
  if (!(error instanceof Error)) return "other";
  const code = (error as { errcode?: unknown }).errcode;
  if (code === SQLITE_CORRUPT_VTAB) return "other";
  if (typeof code === "number") return PROBLEMS_BY_CODE.get(code & 0xff) ?? "other";
  return PROBLEMS_BY_MESSAGE.find(([pattern]) => pattern.test(error.message))?.[1] ?? "other";
}

/**
 * Returns true if SQLite rejected a statement because of its text, its values or the schema. This excludes conditions of
 * the file, such as a lock or a full disk, and errors that do not come from SQLite.
 */
export function isStatementRejected(error: unknown): error is Error {
  const isSqliteError = error instanceof Error && (error as { code?: unknown }).code === "ERR_SQLITE_ERROR";
  return isSqliteError && sqliteProblem(error) === "other";
}

/** Returns undefined if SQLite rejects a statement of `action`. */
export function unlessRejected<T>(action: () => T): T | undefined {
  return unlessFailing(action, isStatementRejected);
}

/** Returns undefined if `action` finds the database locked. */
export function unlessLocked<T>(action: () => T): T | undefined {
  return unlessFailing(action, (error) => sqliteProblem(error) === "busy");
}

/** Returns a user-facing explanation of why a row could not be written. */
export function describeWriteError(error: Error): string {
  if ((error as { errcode?: unknown }).errcode !== SQLITE_CORRUPT_VTAB) return error.message;
  return "a trigger writes to a full-text index that is missing rows; rebuild the index " +
    "(for FTS5: INSERT INTO <index>(<index>) VALUES ('rebuild'))";
}

/** Adds hooks to the connection's write transactions until the end of the caller's scope. */
export function interceptWrites({ transactions }: Database, hooks: WriteHooks): Disposable {
  const outer = transactions.hooks;
  transactions.hooks = [...outer, hooks];
  return { [Symbol.dispose]: () => transactions.hooks = outer };
}

/**
 * Runs `body` in a transaction. On error, it rolls back and rethrows. A write transaction fails if the file was
 * replaced, because the new file shares the -wal file and would become a mixture of both databases.
 * @param attempts How many times to try BEGIN while another connection holds the lock. There is no pause between
 * attempts, because a continuous writer releases the lock for only microseconds.
 */
export function transaction<T>(db: Database, kind: "DEFERRED" | "IMMEDIATE", body: () => T, attempts = 1): T {
  const { absorbs, gate, hooks } = db.transactions;
  if (absorbs === "all" || (absorbs === "reads" && kind === "DEFERRED")) return body();
  const beginHook = hooks.findLast((hook) => hook.begin)?.begin;
  if (kind === "DEFERRED" || !(gate?.(beginHook !== undefined) || beginHook?.())) begin(db, kind, attempts);
  let release: (() => void) | undefined;
  try {
    if (kind === "IMMEDIATE") release = db.walGuard?.protect();
    const result = body();
    // Pages reach the WAL at commit, so check now. An inode of 0 means that this connection created the file.
    if (kind === "IMMEDIATE" && db.inode !== 0n && isReplaced(db)) {
      throw new ReplacedError("the database file was replaced");
    }
    if (kind === "IMMEDIATE") db.transactions.hooks.forEach((hook) => hook.beforeCommit?.());
    db.exec("COMMIT");
    return result;
  } catch (error) {
    rollback(db);
    throw error;
  } finally {
    release?.();
  }
}

function absorbTransactions<T>(db: Database, absorbs: TransactionState["absorbs"], body: () => T): T {
  return transaction(db, "IMMEDIATE", () => {
    const outer = db.transactions.absorbs;
    db.transactions.absorbs = outer ?? absorbs;
    try {
      return body();
    } finally {
      db.transactions.absorbs = outer;
    }
  });
}

/** Runs a write transaction that absorbs those that `body` starts. If one of them fails, `body` must fail too. */
export function enclosingTransaction<T>(db: Database, body: () => T): T {
  return absorbTransactions(db, "all", body);
}

/**
 * Holds the write lock while `read` runs. Read transactions inside it share its snapshot. Nothing is written, so other
 * connections' snapshots stay current.
 */
export function blockWriters(db: Database, read: () => void): void {
  absorbTransactions(db, "reads", read);
}

/** Returns true if no other connection has a write transaction open. */
export function canTakeWriteLock(db: Database): boolean {
  try {
    begin(db, "IMMEDIATE", 1);
  } catch (error) {
    if (sqliteProblem(error) === "busy") return false;
    throw error;
  }
  rollback(db);
  return true;
}

/** Like an IMMEDIATE `transaction`, but with an asynchronous body. The body must be brief because it blocks writers. */
export async function asyncTransaction<T>(db: Database, body: () => Promise<T>): Promise<T> {
  begin(db, "IMMEDIATE", 1);
  let release: (() => void) | undefined;
  try {
    release = db.walGuard?.protect();
    const result = await body();
    if (isReplaced(db)) throw new ReplacedError("the database file was replaced");
    db.exec("COMMIT");
    return result;
  } catch (error) {
    rollback(db);
    throw error;
  } finally {
    release?.();
  }
}

/**
 * Runs `body` in a savepoint of the current transaction.
 * @returns The error if SQLite rejected a statement, after rolling back the savepoint. All other errors, such as lock
 * conflicts and I/O errors, are thrown.
 */
export function tryInSavepoint(db: Database, body: () => void): Error | undefined {
  db.exec("SAVEPOINT refusal");
  try {
    body();
  } catch (error) {
    if (!isStatementRejected(error)) throw error;
    db.exec("ROLLBACK TO refusal");
    db.exec("RELEASE refusal");
    return error;
  }
  db.exec("RELEASE refusal");
  return undefined;
}

function begin(db: Database, kind: string, attempts: number): void {
  for (let remaining = attempts;; remaining--) {
    try {
      return db.exec(`BEGIN ${kind}`);
    } catch (error) {
      if (remaining <= 1 || sqliteProblem(error) !== "busy") throw error;
    }
  }
}

function rollback(db: Database): void {
  try {
    db.exec("ROLLBACK");
  } catch (error) {
    // SQLite rolls back automatically after some errors, such as a full disk or an I/O error.
    if (!/no transaction is active/.test(String(error))) throw error;
  }
}
