/**
 * Wraps Marmot's database connection, so that before any statement the simulation can kill the process, run an
 * application write, or inject a lock error or a full disk.
 */
import type { Database, DriverValue, Row, Statement } from "../../../src/core/database_interface.ts";

export class Killed extends Error {}

export interface ConnectionHooks {
  /** Called before each statement is prepared or executed. Throws to inject a fault. */
  before(sql: string, executes: boolean): void;
  /** Called before a read that must first get the shared lock. Throws to inject a fault. */
  beforeFirstRead?(): void;
  /** Called after each COMMIT. */
  committed(sql: string): void;
  /** Identifies the holder of the write lock, or returns undefined if the lock is free. */
  holder(): unknown;
  /** Returns the stamp for an entry that `sql` creates. */
  random(sql: string): bigint;
}

const BEGIN = "BEGIN IMMEDIATE";
const READ = /^\s*(SELECT|WITH|PRAGMA (main\.)?\w+_version$)/;

/**
 * Returns a function that begins a write transaction. While the same holder has the lock, it rethrows the previous
 * error without calling SQLite, because Marmot may retry a hundred times in a row.
 */
function createBegin(db: Database, hooks: ConnectionHooks): () => void {
  let lastFailure: { readonly holder: unknown; readonly error: unknown } | undefined;
  return () => {
    const holder = hooks.holder();
    if (holder !== undefined && holder === lastFailure?.holder) throw lastFailure.error;
    try {
      db.exec(BEGIN);
    } catch (error) {
      lastFailure = { holder, error };
      throw error;
    }
  };
}

export function wrapConnection(db: Database, hooks: ConnectionHooks): Database {
  let current = "";
  let transaction: "none" | "deferred" | "locked" = "none";
  const run = <T>(sql: string, action: () => T, executes = true): T => {
    hooks.before(sql, executes);
    if (executes && transaction !== "locked" && READ.test(sql)) {
      hooks.beforeFirstRead?.();
      if (transaction === "deferred") transaction = "locked";
    }
    current = sql;
    const result = action();
    if (sql.startsWith("BEGIN")) transaction = sql === BEGIN ? "locked" : "deferred";
    if (sql === "COMMIT" || sql === "ROLLBACK") transaction = "none";
    if (sql === "COMMIT") hooks.committed(sql);
    return result;
  };
  const begin = createBegin(db, hooks);
  db.function("random", { varargs: false, deterministic: false }, () => hooks.random(current));
  return {
    path: db.path,
    inode: db.inode,
    prepare(sql): Statement {
      const statement = run(sql, () => db.prepare(sql), false);
      return {
        run: (...params: DriverValue[]): number => run(sql, () => statement.run(...params)),
        get: (...params: DriverValue[]): Row | undefined => run(sql, () => statement.get(...params)),
        all: (...params: DriverValue[]): Row[] => run(sql, () => statement.all(...params)),
        iterate: (...params: DriverValue[]): Iterable<Row> => run(sql, () => statement.iterate(...params)),
      };
    },
    exec: (sql) => run(sql, () => sql === BEGIN ? begin() : db.exec(sql)),
    transactions: { hooks: [] },
    setAuthorizer: (authorizer) => db.setAuthorizer(authorizer),
    setDefensive: (isDefensive) => db.setDefensive?.(isDefensive),
    function: (name, options, implementation) => db.function(name, options, implementation),
    close: () => db.close(),
  };
}
