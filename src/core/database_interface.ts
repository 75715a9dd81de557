/** The subset of a SQLite connection that Marmot uses; node:sqlite's DatabaseSync fills it (sqlite/connection.ts). */

/** A value as the driver reads and binds it: INTEGER is always bigint when read. */
export type DriverValue = null | bigint | number | string | Uint8Array;
export type Row = DriverValue[];

export interface Statement {
  /** @returns how many rows changed, triggers not counted */
  run(...params: DriverValue[]): number;
  get(...params: DriverValue[]): Row | undefined;
  all(...params: DriverValue[]): Row[];
  /** One row at a time, for large ones; the statement is over when the reader stops. */
  iterate(...params: DriverValue[]): Iterable<Row>;
}

/** SQLite's authorizer: see sqlite.org/c3ref/set_authorizer.html; called while a statement is compiled. */
export type Authorizer = (
  action: number,
  first: string | null,
  second: string | null,
  database: string | null,
  trigger: string | null,
) => number;

export interface FunctionOptions {
  readonly varargs: boolean;
  /** SQLite refuses any other function in an index, and with it the whole schema */
  readonly deterministic: boolean;
}

/** Protects the database file from unsafe WAL resets and checkpoints. See sqlite/driver/wal_guard.ts. */
export interface WalGuard {
  /** Keeps a WAL reset from racing with a checkpoint until the returned function is called. */
  protect(): () => void;
  /** Returns true if the WAL file that this connection uses has been deleted. */
  isWalDeleted(): boolean;
  /** Flushes the WAL to disk, so that a following checkpoint starts copying without delay. */
  syncWal(): void;
}

export interface Database {
  readonly path: string;
  /** what the path led to right before it was opened; 0 when that was nothing. Another file may have its place by now. */
  readonly inode: bigint;
  /**
   * When the file itself was written to last, ns: in WAL mode by a checkpoint, or by who copied another file over it. Left out
   * where nobody does that.
   */
  writtenAt?(): bigint;
  /** Absent on simulated connections. */
  readonly walGuard?: WalGuard;
  prepare(sql: string): Statement;
  exec(sql: string): void;
  setAuthorizer(authorizer: Authorizer | null): void;
  function(name: string, options: FunctionOptions, implementation: (...args: DriverValue[]) => DriverValue): void;
  /** where it is set, called right before a transaction that took the write lock is committed; throws to roll it back */
  beforeCommit?: (() => void) | undefined;
  close(): void;
}
