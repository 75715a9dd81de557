/** What the core asks of its surroundings, so that a test or the simulation can hold it still. */

export interface Clock {
  /** ms, monotonic */
  now(): number;
  /** resolves after `ms`; rejects with the signal's reason when aborted */
  sleep(ms: number, signal: AbortSignal): Promise<void>;
}

export interface Random {
  /** random bytes */
  bytes(length: number): Uint8Array;
}

export type LogFields = Record<string, string | number | boolean | bigint | undefined>;

/** Structured log: a constant sentence, and its data as fields. Never given a secret. */
export interface Log {
  debug(message: string, fields?: LogFields): void;
  info(message: string, fields?: LogFields): void;
  warn(message: string, fields?: LogFields): void;
  error(message: string, fields?: LogFields): void;
}

/** Tells that the database was written to: a hint to look, never a proof that anything was committed. */
export interface Watcher {
  /** resolves with true at the next event, with false after `timeoutMs`; rejects with the signal's reason when aborted */
  wait(timeoutMs: number, signal: AbortSignal): Promise<boolean>;
  close(): void;
}

/** Tells whether other processes are inside transactions on a database. */
export interface OpenTransactions {
  /**
   * Looks for a transaction that has read, and could not write any more if this process committed now. There is none while
   * somebody writes, and those that read before the last commit don't count: SQLite refuses them in any case.
   * @returns which commit it has seen last, as a number that is another one after each commit; undefined when there is none
   */
  reading(): number | undefined;
  /** Whether anyone has the write lock. */
  writing(): boolean;
}

/** Tells whether anybody has opened a file: each program that migrates a database opens it first. */
export interface Openings {
  /** since it was asked last */
  any(): boolean;
  /** Does somebody who has opened it since it is watched still have it open? */
  areLeft(): boolean;
  close(): void;
}

/** All of it together. */
export interface Runtime {
  readonly clock: Clock;
  readonly random: Random;
  readonly log: Log;
  /** writes to a database file, and to what belongs to it */
  watch(dbPath: string): Watcher;
  /** left out, or undefined, where nobody can tell */
  openTransactions?(dbPath: string): OpenTransactions | undefined;
  /** the same */
  openings?(dbPath: string): Openings | undefined;
}
