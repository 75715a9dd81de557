/**
 * Keeps work running until the write transaction that was open at its end is over, because some frameworks commit after
 * they have responded. Confirmations, releases, the hold limit and the rewind then all cover that transaction.
 */
import type { OpenTransactions } from "../../core/runtime_interface.ts";
import { canTakeWriteLock } from "../../sqlite/driver/connection.ts";
import type { Components } from "./components.ts";
import type { Work } from "./write_lease.ts";

/** A rollback causes no file event, so the lock is polled, at intervals that grow with the time already waited. */
const MIN_POLL_MS = 1;
const MAX_POLL_MS = 50;
const POLL_BACKOFF_RATIO = 0.1;
/**
 * Writers that follow each other may never leave the lock free, but any commit shows that the first has ended. A writer
 * that restarts the WAL changes the data version once before it commits, so only a third version proves a commit.
 */
const VERSIONS_TO_PROVE_COMMIT = 3;

export type LateCommitOptions = Pick<Components, "db" | "runtime" | "lease" | "engine">;

export class LateCommits {
  private readonly transactions: OpenTransactions | undefined;
  /** The data versions that have been seen since each work ended. */
  private readonly versions = new WeakMap<Work, Set<number>>();

  constructor(private readonly options: LateCommitOptions) {
    this.transactions = options.runtime.openTransactions?.(options.db.path);
  }

  /** Finishes the ended work that can no longer commit. Call it before scanning. Throws if the database is locked. */
  step(): void {
    const { ending } = this.options.lease;
    if (ending.size === 0) return;
    const isFree = this.isWriteLockFree();
    for (const [work, { finish }] of ending) if (isFree || this.hasSeenCommit(work)) finish();
  }

  /** Returns the time until the next call of `step` is due, in milliseconds. */
  getDelayMs(now: number): number {
    const [oldest] = this.options.lease.ending.values();
    if (oldest === undefined) return Infinity;
    return Math.min(MAX_POLL_MS, Math.max(MIN_POLL_MS, POLL_BACKOFF_RATIO * (now - oldest.since)));
  }

  /** True if the application has a write transaction open. Where locks cannot be inspected, only ended work shows that. */
  get isLocked(): boolean {
    const { transactions, options: { lease } } = this;
    return lease.ending.size > 0 || (!transactions?.isWriteLockFree?.() && transactions?.writing() === true);
  }

  /** Takes the lock only if it cannot be inspected, because that can fail a deferred transaction's first write. */
  private isWriteLockFree(): boolean {
    const { transactions, options: { db } } = this;
    if (transactions?.writing()) return false;
    return transactions?.isWriteLockFree?.() === true || (!transactions?.writing() && canTakeWriteLock(db));
  }

  private hasSeenCommit(work: Work): boolean {
    const versions = this.versions.get(work) ?? new Set();
    this.versions.set(work, versions.add(this.options.engine.dataVersion));
    return versions.size >= VERSIONS_TO_PROVE_COMMIT;
  }
}
