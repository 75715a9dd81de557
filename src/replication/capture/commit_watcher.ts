/** Detects other connections' commits, schema changes and replacement of the database file, and schedules scans. */
import type { Database, Statement } from "../../core/database_interface.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { LastCommits } from "../../sqlite/driver/checkpoint.ts";
import { isReplaced } from "../../sqlite/driver/connection.ts";
import { DatabaseFile } from "../../sqlite/driver/file_identity.ts";
export { ReplacedError } from "../../sqlite/driver/connection.ts";
import { dataVersion } from "../../sqlite/driver/pragmas.ts";
import { schemaVersion } from "../../sqlite/catalog/introspect.ts";

/**
 * A commit becomes visible shortly after its WAL write causes a file event, or later if the writer is descheduled.
 * Timers take at least 1 to 2 ms, so the watcher first polls without one. It then backs off exponentially until the
 * event is too old.
 */
const EVENT_SPIN_MS = 0.2;
const EVENT_TIMES = 4;
const EVENT_MS = 100;
/** The timeout of a single wait for a file event. */
const WATCH_MS = 60_000;
/**
 * The minimum time between scans, because a batch costs each node as much as a few hundred changes. The interval is
 * longer after a scan with many changes. Without scan credits, it also grows with the work done since the previous
 * scan.
 */
const SCANS_APART_MS = 3;
const BUSY_SCANS_APART_MS = 10;
const BUSY_CHANGES = 50;
/**
 * A scan this large forms its own batch, which holds each node's write lock until it is applied. Scan sooner to limit
 * its size.
 */
const CROWDED_SCANS_APART_MS = 5;
const CROWDED_CHANGES = 500;
/** Idle time earns up to this many immediate scans, so that a short burst of commits is not delayed. */
const SPARE_SCANS = 8;
/**
 * A burst has at least this many changes and follows the previous write within this interval. Each burst scores 1 and
 * any other write scores -2. At the threshold, the load counts as sustained and polling replaces file events.
 */
const RESTLESS_CHANGES = 8;
const RESTLESS_MS = 50;
const RESTLESS_TIMES = 20;
/** A commit causes several file events. Events this soon after a known commit most likely belong to it. */
const SAME_COMMIT_MS = 2;
/**
 * The polling intervals without file events, for an active and an idle database. If a commit ever arrives without an
 * event, as on some file systems, the shorter interval applies permanently.
 */
const POLL_MS = 250;
const IDLE_POLL_MS = 1_000;
const IDLE_AFTER_MS = 5_000;
/** The minimum time between checks for a replaced file. */
const FILE_MS = 10;
/** The polling interval after the main database file was modified, until the file has been validated. */
const DOUBT_MS = 50;
/** The application counts as writing for this long after a commit. */
const WRITING_MS = 200;
/** The application counts as quiet this long after a commit. */
const REST_MS = 3;
/** Dropped internal tables are recreated once the schema has been stable for this long, or after the maximum wait. */
const SCHEMA_QUIET_MS = 100;
const SCHEMA_LIMIT_MS = 1_000;

/** Detects a sustained high write rate. */
class Restlessness {
  private times = 0;
  private at = -Infinity;

  /** Records a write of `changes` changes. */
  add(now: number, changes: number): void {
    const isMuch = changes >= RESTLESS_CHANGES && now < this.at + RESTLESS_MS;
    this.times = Math.max(0, Math.min(2 * RESTLESS_TIMES, this.times + (isMuch ? 1 : -2)));
    this.at = now;
  }

  lasts(now: number): boolean {
    return this.times >= RESTLESS_TIMES && now < this.at + RESTLESS_MS;
  }
}

export class CommitWatch {
  private readonly file: DatabaseFile;
  private readonly dataVersion: Statement;
  private lastDataVersion: number | undefined;
  private eventAt = -Infinity;
  /** The time of the last file event, including this connection's own, or of the last poll that replaced events. */
  private toldAt = -Infinity;
  private lastCommitAt: number | undefined;
  private ownCommitAt = -Infinity;
  /** True once a commit has arrived without a file event. */
  private untold = false;
  private sameCommitUntil = -Infinity;
  private writingUntil = 0;
  private schema: { version: number; quietSince: number; first: number } | undefined;
  private fileAfter = -Infinity;
  /** The last data version read before the file was confirmed to be still at its path. */
  private versionInPlace: number | undefined;
  /** True after a write to the main database file, which may be a checkpoint or a copy over the file. */
  private isDoubtful = false;
  private isRewritten = false;
  private readonly application = new Restlessness();
  private readonly own = new Restlessness();
  private scannedAt = 0;
  private spareScans = SPARE_SCANS;
  /** The earliest time for the next scan. */
  scanAfter = 0;

  constructor(private readonly db: Database) {
    this.dataVersion = dataVersion(db);
    this.file = new DatabaseFile(db);
  }

  /**
   * Returns true if another file has taken the database's path, or if the file was overwritten in a way that blocks
   * other writers. Anything written to the old file is lost, together with its cursor.
   */
  isReplaced(now: number): boolean {
    if (now < this.fileAfter) return false;
    this.fileAfter = now + FILE_MS;
    if (isReplaced(this.db)) return true;
    this.versionInPlace = this.lastDataVersion;
    if (this.file.isRewritten()) this.isDoubtful = true;
    else if (this.isDoubtful && !this.isWriting(now)) {
      this.isDoubtful = false;
      this.isRewritten = true;
      return this.file.isOtherwise();
    }
    return false;
  }

  /**
   * Returns true if the file was replaced and nothing has committed since, so the whole WAL belongs to the old file.
   */
  isLeftAlone(): boolean {
    if (!isReplaced(this.db)) return false;
    try {
      return Number(this.dataVersion.get()![0]) === this.versionInPlace;
    } catch {
      return false;
    }
  }

  /**
   * Returns the milliseconds until the application counts as quiet and its changes can be acknowledged, if it commits
   * no more.
   */
  restsIn(now: number): number {
    return this.lastCommits.ofOthers + REST_MS - now;
  }

  get lastCommits(): LastCommits {
    return { ofOthers: this.lastCommitAt ?? -Infinity, own: this.ownCommitAt };
  }

  /**
   * Calls `wake` on file events until the signal is aborted. Under sustained writes by any process, it polls instead:
   * every write causes an event, and handling them is a sixth of this process's work (measured on Deno).
   */
  async follow({ clock, watch }: Runtime, ring: () => void, signal: AbortSignal): Promise<void> {
    try {
      while (!signal.aborted) {
        const watcher = watch(this.db.path);
        try {
          // Commits made before the watch started caused no event.
          this.toldAt = clock.now();
          ring();
          while (!this.isRestless(clock.now())) {
            if (await watcher.wait(WATCH_MS, signal)) this.event(clock.now());
            ring();
            if (clock.now() < this.scanAfter) await clock.sleep(this.scanAfter - clock.now(), signal);
          }
        } finally {
          watcher.close();
        }
        while (this.isRestless(clock.now())) {
          await clock.sleep(Math.max(SCANS_APART_MS, this.scanAfter - clock.now()), signal);
          this.toldAt = clock.now();
          ring();
        }
      }
    } catch (error) {
      if (!signal.aborted) throw error;
    }
  }

  /**
   * Records a scan and schedules the next one.
   * @param workMs The time spent on all work since the previous scan.
   */
  scanned(start: number, changes: number, spent: number): void {
    const busy = changes > BUSY_CHANGES;
    const busyApart = changes > CROWDED_CHANGES ? CROWDED_SCANS_APART_MS : BUSY_SCANS_APART_MS;
    this.application.add(start, changes);
    const saved = (start - this.scannedAt) / SCANS_APART_MS;
    this.spareScans = Math.max(0, Math.min(SPARE_SCANS, this.spareScans + saved) - 1);
    this.scannedAt = start;
    const apart = busy ? busyApart : Math.min(BUSY_SCANS_APART_MS, spent);
    this.scanAfter = !busy && this.spareScans > 0 ? start : start + Math.max(SCANS_APART_MS, apart);
  }

  private isRestless(now: number): boolean {
    return this.application.lasts(now) || this.own.lasts(now);
  }

  /** Records a file event, which may indicate a commit. */
  private event(now: number): void {
    this.toldAt = now;
    this.eventAt = now < this.sameCommitUntil ? now - EVENT_SPIN_MS : now;
  }

  /** Records a commit of this connection. */
  wrote(now: number, changes: number): void {
    this.own.add(now, changes);
    this.ownCommitAt = now;
    this.sameCommitUntil = now + SAME_COMMIT_MS;
  }

  /**
   * Returns the milliseconds until the next check for the commit behind a recent file event, or Infinity if there is
   * none.
   */
  patience(now: number): number {
    const since = now - this.eventAt;
    if (since < EVENT_SPIN_MS) return 0;
    return since < EVENT_MS ? (EVENT_TIMES - 1) * since : Infinity;
  }

  /**
   * Returns true if another connection has committed since the last call, or if the main file was modified and may have
   * any contents. The first call only establishes the baseline.
   */
  committed(now: number): boolean {
    const version = Number(this.dataVersion.get()![0]);
    const before = this.lastDataVersion;
    this.lastDataVersion = version;
    const { isRewritten } = this;
    this.isRewritten = false;
    if (before === undefined || before === version) return isRewritten;
    this.untold ||= now - this.toldAt > IDLE_POLL_MS;
    this.lastCommitAt = now;
    this.writingUntil = now + WRITING_MS;
    this.sameCommitUntil = now + SAME_COMMIT_MS;
    this.eventAt = -Infinity;
    return true;
  }

  /** Returns how long to wait for a file event before polling, in milliseconds. */
  pollMs(now: number): number {
    this.lastCommitAt ??= now;
    if (this.isDoubtful) return DOUBT_MS;
    return this.untold || now - this.lastCommitAt < IDLE_AFTER_MS ? POLL_MS : IDLE_POLL_MS;
  }

  isWriting(now: number): boolean {
    return now < this.writingUntil;
  }

  /**
   * Returns the time to wait before reacting to a schema change, in milliseconds. A migration changes the schema in
   * steps, and reacting too early would block its next step.
   */
  schemaChanged(now: number): number {
    const version = schemaVersion(this.db);
    if (this.schema?.version !== version) {
      this.schema = { version, quietSince: now, first: this.schema?.first ?? now };
    }
    const due = Math.min(this.schema.quietSince + SCHEMA_QUIET_MS, this.schema.first + SCHEMA_LIMIT_MS);
    if (now >= due) this.schema = undefined;
    return Math.max(0, due - now);
  }
}
