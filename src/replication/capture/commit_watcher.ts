/** Detects other connections' commits, schema changes and replacement of the database file, and schedules scans. */
import type { Database, Statement } from "../../core/database_interface.ts";
import { unlessFailing } from "../../core/errors.ts";
import type { OpenTransactions, Runtime } from "../../core/runtime_interface.ts";
import { timeUntilTick } from "../../core/ticks.ts";
import type { LastCommits } from "../../sqlite/driver/checkpoint.ts";
import { isReplaced } from "../../sqlite/driver/connection.ts";
import { DatabaseFile } from "../../sqlite/driver/file_identity.ts";
export { ReplacedError } from "../../sqlite/driver/connection.ts";
import { prepareDataVersion } from "../../sqlite/driver/pragmas.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";

/**
 * A commit becomes visible shortly after its WAL write causes a file event, or later if the writer is descheduled.
 * Timers take at least 1 to 2 ms, so the watcher first polls without one. It then backs off exponentially until the
 * event is too old. Where the write lock can be inspected, this ends as soon as the lock is free.
 */
const EVENT_SPIN_MS = 0.2;
const EVENT_BACKOFF_FACTOR = 4;
const MAX_EVENT_AGE_MS = 100;
/** The timeout of a single wait for a file event. */
const WATCH_TIMEOUT_MS = 60_000;
/**
 * The minimum time between scans, because a batch costs each node as much as a few hundred changes. The interval is
 * longer after a scan with many changes. Without scan credits, it also grows with the work done since the previous
 * scan.
 */
const MIN_SCAN_INTERVAL_MS = 3;
const BUSY_SCAN_INTERVAL_MS = 10;
const BUSY_CHANGES = 50;
/**
 * A scan this large forms its own batch, which holds each node's write lock until it is applied. Scan sooner to limit
 * its size.
 */
const BULK_SCAN_INTERVAL_MS = 5;
const BULK_CHANGES = 500;
/** Under sustained load, the interval after a busy scan grows until this many changes accumulate, up to the maximum. */
const TARGET_SCAN_CHANGES = 400;
const MAX_SCAN_INTERVAL_MS = 20;
/** Idle time earns up to this many immediate scans, so that a short burst of commits is not delayed. */
const MAX_SCAN_CREDITS = 8;
/**
 * A burst has at least this many changes and follows the previous write within this interval. Each burst scores 1, or
 * BUSY_BURST_SCORE with more than BUSY_CHANGES, and any other write scores -2. At the threshold, the load counts as
 * sustained and polling replaces file events.
 */
const BURST_CHANGES = 8;
const BURST_INTERVAL_MS = 50;
const BUSY_BURST_SCORE = 4;
const SUSTAINED_LOAD_SCORE = 20;
/** A commit causes several file events. Events this soon after a known commit most likely belong to it. */
const SAME_COMMIT_MS = 2;
/**
 * The polling intervals without file events, for an active and an idle database. While commits arrive without an event,
 * as on some file systems, the shorter interval applies. A single one proves nothing: a poll can overtake its event.
 */
const POLL_INTERVAL_MS = 250;
const IDLE_POLL_INTERVAL_MS = 1_000;
const IDLE_AFTER_MS = 5_000;
const MAX_MISSED_EVENTS = 1;
/** The minimum time between checks for a replaced file, besides those before each commit and checkpoint. */
const FILE_CHECK_INTERVAL_MS = 10;
const BUSY_FILE_CHECK_INTERVAL_MS = 50;
/** The polling interval after the main database file was modified, until the file has been validated. */
const VALIDATION_POLL_INTERVAL_MS = 50;
/** The application counts as writing for this long after a commit. */
const WRITING_MS = 200;
/** The application counts as quiet this long after a commit. */
const QUIET_AFTER_MS = 3;
/** The cluster counts as serving write requests for this long after each one. */
const SERVING_MS = 1_000;
/** During that time, maintenance and polls for other commits run at least this far apart. */
export const SERVING_INTERVAL_MS = 50;
/** Dropped internal tables are recreated once the schema has been stable for this long, or after the maximum wait. */
const SCHEMA_QUIET_MS = 100;
const MAX_SCHEMA_WAIT_MS = 1_000;

/** Detects a sustained high write rate. */
class LoadDetector {
  private score = 0;
  private lastWriteAt = -Infinity;

  /** Records a write of `changes` changes. */
  add(now: number, changes: number): void {
    const isBurst = changes >= BURST_CHANGES && now < this.lastWriteAt + BURST_INTERVAL_MS;
    const burstScore = changes > BUSY_CHANGES ? BUSY_BURST_SCORE : 1;
    this.score = Math.max(0, Math.min(2 * SUSTAINED_LOAD_SCORE, this.score + (isBurst ? burstScore : -2)));
    this.lastWriteAt = now;
  }

  isSustained(now: number): boolean {
    return this.score >= SUSTAINED_LOAD_SCORE && now < this.lastWriteAt + BURST_INTERVAL_MS;
  }
}

export class CommitWatcher {
  private readonly file: DatabaseFile;
  private readonly dataVersion: Statement;
  private lastDataVersion: number | undefined;
  private transactions: OpenTransactions | undefined;
  private eventAt = -Infinity;
  /** The time of the last file event, including this connection's own, or of the last poll that replaced events. */
  private notifiedAt = -Infinity;
  private externalCommitAt = -Infinity;
  /** The time of the first scan if it found entries, and otherwise -Infinity. Undefined before that scan. */
  private foundEntriesAt: number | undefined;
  /** The time of the first poll. What other connections did before it is unknown. */
  private watchingSince: number | undefined;
  private ownCommitAt = -Infinity;
  private wasBookkeeping = false;
  /** How many times in succession the first commit after a pause has arrived without a file event. */
  private missedEvents = 0;
  private sameCommitUntil = -Infinity;
  private schema: { version: number; quietSince: number; first: number } | undefined;
  private fileCheckedAt = -Infinity;
  /** The last data version read before the file was confirmed to be still at its path. */
  private versionAtFileCheck: number | undefined;
  /** True after a write to the main database file, which may be a checkpoint or a copy over the file. */
  private needsValidation = false;
  private nextValidationAt = -Infinity;
  private isRewritten = false;
  private readonly applicationLoad = new LoadDetector();
  private readonly ownLoad = new LoadDetector();
  private servingUntil = -Infinity;
  private scannedAt = 0;
  private scanCredits = MAX_SCAN_CREDITS;
  /** The earliest time for the next scan. */
  nextScanAt = 0;

  constructor(private readonly db: Database) {
    this.dataVersion = prepareDataVersion(db);
    this.file = new DatabaseFile(db);
  }

  /**
   * Returns true if another file has taken the database's path, or if the file was overwritten in a way that blocks
   * other writers. Anything written to the old file is lost, together with its cursor.
   */
  isReplaced(now: number): boolean {
    if (now < this.fileCheckedAt + (this.isBusy(now) ? BUSY_FILE_CHECK_INTERVAL_MS : FILE_CHECK_INTERVAL_MS)) {
      return false;
    }
    this.fileCheckedAt = now;
    if (isReplaced(this.db)) return true;
    this.versionAtFileCheck = this.lastDataVersion;
    if (this.file.isRewritten()) this.needsValidation = true;
    else if (this.needsValidation && !this.isWriting(now) && now >= this.nextValidationAt) {
      // A validation opens a connection, and a site can checkpoint after every request.
      if (this.isServingRequests(now)) this.nextValidationAt = now + SERVING_MS;
      this.needsValidation = false;
      this.isRewritten = true;
      return this.file.isNoLongerWal();
    }
    return false;
  }

  /** Returns false if a step would find neither a commit nor another file. This costs far less than a step. */
  mayHaveChanged(): boolean {
    try {
      if (this.db.isSuspended || isReplaced(this.db) || this.file.isModified) return true;
      if (Number(this.dataVersion.get()![0]) !== this.lastDataVersion) return true;
      this.versionAtFileCheck = this.lastDataVersion;
      return false;
    } catch {
      // The step meets the same error, and handles it.
      return true;
    }
  }

  /** Returns true if it is certain that no other connection has committed since the last poll. */
  isUnchangedSincePoll(): boolean {
    return unlessFailing(() => Number(this.dataVersion.get()![0]) === this.lastDataVersion) ?? false;
  }

  /**
   * Returns true if the file was replaced and nothing has committed since, so the whole WAL belongs to the old file.
   */
  hasOrphanedWal(): boolean {
    if (!isReplaced(this.db)) return false;
    return unlessFailing(() => Number(this.dataVersion.get()![0]) === this.versionAtFileCheck) ?? false;
  }

  /**
   * Returns the milliseconds until the application counts as quiet and its changes can be acknowledged, if it commits
   * no more.
   */
  getTimeUntilQuietMs(now: number): number {
    return this.lastCommits.external + QUIET_AFTER_MS - now;
  }

  get lastCommits(): LastCommits {
    const external = Math.max(this.externalCommitAt, this.watchingSince ?? -Infinity);
    return { external, own: this.ownCommitAt, wasBookkeeping: this.wasBookkeeping };
  }

  /**
   * The time at which a commit of another connection was last observed, or -Infinity if there was none. Entries that
   * the first scan finds count as one.
   */
  get lastAppCommitAt(): number {
    return Math.max(this.externalCommitAt, this.foundEntriesAt ?? -Infinity);
  }

  /**
   * Calls `wake` on file events until the signal is aborted. Under sustained writes by any process, it polls instead:
   * every write causes an event, and handling them is a sixth of this process's work (measured on Deno). It does
   * neither while `isServingRequests`.
   */
  async watchFile({ clock, watch, openTransactions }: Runtime, wake: () => void, signal: AbortSignal): Promise<void> {
    this.transactions = openTransactions?.(this.db.path);
    const watcher = watch(this.db.path);
    try {
      while (!signal.aborted) {
        // Commits made before the watch started caused no event.
        this.notifiedAt = clock.now();
        wake();
        while (!this.isBusy(clock.now())) {
          const hasEvent = await watcher.wait(WATCH_TIMEOUT_MS, signal);
          if (hasEvent) this.recordFileEvent(clock.now());
          // This connection's commits and checkpoints cause events too.
          if ((hasEvent && !this.transactions?.isWriteLockFree?.()) || this.mayHaveChanged()) wake();
          if (clock.now() < this.nextScanAt) await clock.sleep(this.nextScanAt - clock.now(), signal);
        }
        watcher.pause?.();
        while (this.isBusy(clock.now())) {
          const dueAt = Math.max(this.nextScanAt, this.servingUntil);
          await clock.sleep(Math.max(MIN_SCAN_INTERVAL_MS, dueAt - clock.now()), signal);
          this.notifiedAt = clock.now();
          wake();
        }
      }
    } catch (error) {
      if (!signal.aborted) throw error;
    } finally {
      watcher.close();
    }
  }

  /**
   * Records a scan and schedules the next one.
   * @param workMs The time spent on all work since the previous scan.
   */
  recordScan(start: number, changes: number, workMs: number): void {
    this.foundEntriesAt ??= changes > 0 ? start : -Infinity;
    const busy = changes > BUSY_CHANGES;
    this.applicationLoad.add(start, changes);
    const intervalMs = busy ? this.getBusyIntervalMs(start, changes) : Math.min(BUSY_SCAN_INTERVAL_MS, workMs);
    const earnedCredits = (start - this.scannedAt) / MIN_SCAN_INTERVAL_MS;
    this.scanCredits = Math.max(0, Math.min(MAX_SCAN_CREDITS, this.scanCredits + earnedCredits) - 1);
    this.scannedAt = start;
    this.nextScanAt = !busy && this.scanCredits > 0 ? start : start + Math.max(MIN_SCAN_INTERVAL_MS, intervalMs);
    // Requests ask for an immediate scan when waiting would not let them share a message.
    if (this.isServingRequests(start)) this.nextScanAt = start + MAX_SCAN_INTERVAL_MS;
  }

  endScanPause(): void {
    this.nextScanAt = 0;
  }

  private getBusyIntervalMs(start: number, changes: number): number {
    if (changes > BULK_CHANGES) return BULK_SCAN_INTERVAL_MS;
    if (!this.applicationLoad.isSustained(start)) return BUSY_SCAN_INTERVAL_MS;
    const fillMs = (start - this.scannedAt) * TARGET_SCAN_CHANGES / changes;
    return Math.max(BUSY_SCAN_INTERVAL_MS, Math.min(MAX_SCAN_INTERVAL_MS, fillMs));
  }

  private isBusy(now: number): boolean {
    return this.isServingRequests(now) || this.applicationLoad.isSustained(now) || this.ownLoad.isSustained(now);
  }

  /** Records that a request on any node is using the write lease. */
  recordRequest(now: number): void {
    this.servingUntil = now + SERVING_MS;
  }

  /**
   * Returns true during and shortly after write requests. Each one announces its own commits, and the gaps between them
   * are not idle time. The caller must poll for other commits meanwhile.
   */
  isServingRequests(now: number): boolean {
    return now < this.servingUntil;
  }

  /** The polls that follow an occasional request would cost more than the request, so they slow down without commits. */
  getServingIntervalMs(now: number): number {
    const quietMs = now - Math.max(this.servingUntil - SERVING_MS, this.externalCommitAt);
    return Math.max(SERVING_INTERVAL_MS, Math.min(POLL_INTERVAL_MS, quietMs));
  }

  /** Records a file event, which may indicate a commit. */
  private recordFileEvent(now: number): void {
    this.notifiedAt = now;
    this.eventAt = now < this.sameCommitUntil ? now - EVENT_SPIN_MS : now;
  }

  /** Records a commit of this connection. */
  recordOwnCommit(now: number, changes: number, isBookkeeping = false): void {
    this.wasBookkeeping = isBookkeeping;
    this.ownLoad.add(now, changes);
    this.ownCommitAt = now;
    this.sameCommitUntil = now + SAME_COMMIT_MS;
  }

  /**
   * Returns the milliseconds until the next check for the commit behind a recent file event, or Infinity if there is
   * none.
   */
  getRecheckDelayMs(now: number): number {
    const since = now - this.eventAt;
    if (since < EVENT_SPIN_MS) return 0;
    return since < MAX_EVENT_AGE_MS ? (EVENT_BACKOFF_FACTOR - 1) * since : Infinity;
  }

  /**
   * Returns true if another connection has committed since the last call, or if the main file was modified and may have
   * any contents. The first call only establishes the baseline.
   */
  pollForCommit(now: number): boolean {
    // A commit is visible before its writer releases the lock, so the lock must be checked before the version is read.
    if (now - this.eventAt < MAX_EVENT_AGE_MS && this.transactions?.isWriteLockFree?.()) this.eventAt = -Infinity;
    const version = Number(this.dataVersion.get()![0]);
    const previous = this.lastDataVersion;
    this.lastDataVersion = version;
    const { isRewritten } = this;
    this.isRewritten = false;
    if (previous === undefined || previous === version) return isRewritten;
    if (now - Math.max(this.notifiedAt, this.servingUntil) > IDLE_POLL_INTERVAL_MS) this.missedEvents++;
    else if (now - Math.max(this.externalCommitAt, this.ownCommitAt, this.servingUntil) > IDLE_AFTER_MS) {
      this.missedEvents = 0;
    }
    this.externalCommitAt = now;
    this.sameCommitUntil = now + SAME_COMMIT_MS;
    this.eventAt = -Infinity;
    return true;
  }

  /** Returns the longest sleep between steps. Some checks are rate-limited, so a second step follows each commit. */
  getStepDelayMs(now: number): number {
    this.watchingSince ??= now;
    const followUpMs = this.lastCommits.external + POLL_INTERVAL_MS - now;
    const delayMs = followUpMs > 0 ? followUpMs : timeUntilTick(now, IDLE_POLL_INTERVAL_MS);
    if (!this.needsValidation) return delayMs;
    return Math.min(delayMs, Math.max(VALIDATION_POLL_INTERVAL_MS, this.nextValidationAt - now));
  }

  /** Returns how long to wait for a file event before calling `mayHaveChanged`, in milliseconds. */
  getPollIntervalMs(now: number): number {
    const isActive = now - this.lastCommits.external < IDLE_AFTER_MS;
    const lacksEvents = this.missedEvents > MAX_MISSED_EVENTS;
    return lacksEvents || isActive ? POLL_INTERVAL_MS : Infinity;
  }

  isWriting(now: number): boolean {
    return now < this.externalCommitAt + WRITING_MS;
  }

  /**
   * Returns the time to wait before reacting to a schema change, in milliseconds. A migration changes the schema in
   * steps, and reacting too early would block its next step.
   */
  debounceSchemaChange(now: number): number {
    const version = schemaVersion(this.db);
    if (this.schema?.version !== version) {
      this.schema = { version, quietSince: now, first: this.schema?.first ?? now };
    }
    const due = Math.min(this.schema.quietSince + SCHEMA_QUIET_MS, this.schema.first + MAX_SCHEMA_WAIT_MS);
    if (now >= due) this.schema = undefined;
    return Math.max(0, due - now);
  }
}
