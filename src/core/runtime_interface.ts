/** Defines the clock, randomness, logging and file monitoring, so that tests and the simulation can replace them. */
import type { Database } from "./database_interface.ts";

export interface Clock {
  /** Returns a monotonic time in milliseconds. */
  now(): number;
  /** Resolves after `ms` milliseconds, or rejects with the signal's reason if aborted. */
  sleep(ms: number, signal: AbortSignal): Promise<void>;
}

export interface Random {
  bytes(length: number): Uint8Array;
}

export type LogFields = Record<string, string | number | boolean | bigint | undefined>;

/** A structured log. A node's messages are constant, and values go in fields. Marmot never passes it secrets. */
export interface Log {
  debug(message: string, fields?: LogFields): void;
  info(message: string, fields?: LogFields): void;
  warn(message: string, fields?: LogFields): void;
  error(message: string, fields?: LogFields): void;
  /**
   * Receives the progress of a long operation several times per second, and undefined when the operation ends.
   * @returns true to suppress the periodic log lines about the operation
   */
  progress?(report: ProgressReport | undefined): boolean;
}

/** The state of a long operation. */
export interface Progress {
  /** A constant description, such as "downloading snapshot". */
  readonly task: string;
  readonly detail?: string | undefined;
  /** Absent if the operation cannot measure its work. */
  readonly amount?: ProgressAmount | undefined;
}

/** Sent to other nodes during a snapshot transfer; the property names are part of that format. */
export interface ProgressAmount {
  readonly unit: "bytes" | "rows" | "messages" | "files";
  readonly done: number;
  readonly total?: number | undefined;
  /** Computed from `done`, unless the node that does the work has measured it. */
  readonly perSecond?: number | undefined;
}

export interface ProgressReport extends Progress {
  /** The elapsed time. */
  readonly seconds: number;
  readonly percent?: number | undefined;
  readonly secondsLeft?: number | undefined;
}

/** Reports writes to the database files. An event is only a hint: it does not prove that a transaction committed. */
export interface Watcher {
  /** Resolves with true at the next event, or with false on timeout. Rejects with the signal's reason if aborted. */
  wait(timeoutMs: number, signal: AbortSignal): Promise<boolean>;
  /** Saves the cost of events until the next `wait`. The events in between may be lost. */
  pause?(): void;
  close(): void;
}

/** Detects transactions that other processes have open on a database. */
export interface OpenTransactions {
  /**
   * Detects a read transaction that could no longer be upgraded to a write if this process committed now. Reports none
   * while another process is writing. Ignores transactions older than the last commit, whose writes SQLite rejects
   * anyway.
   * @returns a number that identifies the last commit that the transaction saw, or undefined if there is no such
   * transaction
   */
  reading(): number | undefined;
  /** The number of calls of `reading` that found signs of two transactions at once. */
  readonly overlaps?: number;
  /** Returns true if any connection holds the write lock. */
  writing(): boolean;
  /** Returns true if another process has a connection open. */
  hasConnections?(): boolean;
  /** Reports each process that closes its connections. Returns undefined if the system has no such events. */
  watchClosings?(listener: () => void): { close(): void } | undefined;
  /** Returns true only if it is certain that no connection of any process holds the write lock. */
  isWriteLockFree?(): boolean;
  /** Returns the number of pages in the WAL and the number that are checkpointed, if the WAL's index can be read. */
  countWalPages?(): readonly [pages: number, copied: number] | undefined;
  /**
   * Returns a value that every checkpoint and every reset of the WAL changes. Returns undefined if all pages are
   * checkpointed, if a checkpoint is incomplete, or if the WAL's index cannot be read.
   */
  readCheckpointProgress?(): string | undefined;
  /** Returns a number that each commit of any connection increases by one, in every journal mode. */
  countCommits?(): number | undefined;
}

/** Detects processes that open a file. Opening the database is the first sign of a migration. */
export interface FileOpenWatcher {
  /** Returns true if the file has been opened since the previous call. */
  any(): boolean;
  /** Returns true if a process that opened the file after watching began still has it open. */
  isStillOpen(): boolean;
  close(): void;
}

/** Syncs one database without taking a lock or blocking the thread. */
export interface CommitSync {
  /** True from a failed sync of the WAL until the next successful one. */
  readonly needsWalReset?: boolean;
  /** Resolves once every commit that any process has made before the call would survive a power failure. */
  makeDurable(): Promise<void>;
}

/** The system services that a node uses. */
export interface Runtime {
  /** Receives what a step of the start is waiting for, and undefined once it continues. @internal */
  readonly onWait?: (reason: string | undefined) => void;
  /** Lets the simulator inject faults into the connection of a migration's job. @internal */
  readonly wrapConnection?: (db: Database, job: { readonly name: string; readonly input: unknown }) => Database;
  readonly clock: Clock;
  readonly random: Random;
  readonly log: Log;
  /** Watches a database and its journal files for writes. */
  watch(dbPath: string): Watcher;
  /** Serves a request file. Absent on a simulated machine, which has no other processes. @internal */
  answerRequests?(path: string, answer: () => void, onError: (error: unknown) => void, signal: AbortSignal): void;
  /** Absent if every commit is durable at once, as on a simulated machine that cannot lose power. @internal */
  createCommitSync?(dbPath: string): CommitSync;
  /** Absent, or returns undefined, if the platform cannot detect open transactions. @internal */
  openTransactions?(dbPath: string): OpenTransactions | undefined;
  /** Absent, or returns undefined, if the platform cannot detect file opens. @internal */
  openings?(path: string, writableOnly?: boolean): FileOpenWatcher | undefined;
}

export interface LogContext {
  readonly clock: Pick<Clock, "now">;
  readonly log: Log;
}
