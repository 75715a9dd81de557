/** Keeps the directories of `--files` equal to their replicated database, by deciding when to capture and to apply. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { sleepUnlessAborted, untilAborted } from "../core/async.ts";
import { errorMessage } from "../core/errors.ts";
import type { Condition, Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { OutcomeUnknownError, type WriteLease } from "../core/write_lease_interface.ts";
import type { DirectoryEvents } from "../runtime/directory_events.ts";
import { FileTables } from "../sqlite/files/file_tables.ts";
import { PlacedFiles } from "../sqlite/files/placed_files.ts";
import { applyFile } from "./apply.ts";
import { FileCapture } from "./capture.ts";
import { ChangedError } from "./content.ts";
import type { MirrorContext } from "./context.ts";
import { type Directories, fingerprintOf, SkippedError } from "./directories.ts";
import { Failures } from "./failures.ts";
import { isFileError, LocalChanges } from "./local_changes.ts";

const POLL_INTERVAL_MS = 200;
/** Outside a confirmation, a file is captured once it has not changed for this long. */
const QUIET_MS = 500;
/** A file that is never quiet is captured after this time, or else reported. */
const MAX_DELAY_MS = 30_000;
const RETRY_INTERVAL_MS = 5_000;
const SCAN_INTERVAL_MS = 600_000;
const CAPTURE_BATCH_FILES = 200;
const LARGE_FILE_BYTES = 4 * 2 ** 20;
const CAPTURE_ATTEMPTS = 3;
const VOLUME_ERRORS = ["ENOSPC", "EDQUOT", "EROFS", "EIO", "EACCES"];
const TRANSIENT_ERRORS = ["EMFILE", "ENFILE", "ENOMEM", "EIO"];

export interface MirrorOptions extends Pick<Runtime, "clock" | "log"> {
  readonly directories: Directories;
  /** The node that replicates the files' database. */
  readonly node: {
    readonly id: string;
    readonly dbPath: string;
    readonly problems: Problems;
    readonly writeLease: Pick<WriteLease, "catchUp" | "confirmUnleased"> & { readonly counters: { rewinds: number } };
  };
  /** Holds this node's record of its files, and the displaced ones. */
  readonly folder: string;
  readonly isReadOnly: boolean;
  /** The mirror closes it. Without it, every confirmation scans the directories. */
  readonly events: DirectoryEvents | undefined;
}

export class FileMirror {
  private readonly context: MirrorContext;
  private readonly closing = new AbortController();
  private readonly changes: LocalChanges;
  private readonly capture: FileCapture;
  private readonly unapplied: Failures;
  private readonly uncaptured: Failures;
  /** The last operation on each busy path. Other paths do not wait for it, because it may wait for the broker. */
  private readonly operations = new Map<string, Promise<void>>();
  private readonly work = new WeakMap<AbortSignal, { readonly startedAt: number; readonly bodyBytes: number }>();
  /** The last change of the database whose file is in place. */
  private appliedChange: number | undefined;
  private appliedRewinds = 0;
  private mustCompareAll = false;
  private applying: Promise<void> = Promise.resolve();
  private tasks: Promise<void>[] = [];

  constructor(private readonly options: MirrorOptions) {
    const { node, folder, events } = options;
    const { signal } = this.closing;
    const [tables, placed] = [new FileTables(node.dbPath), new PlacedFiles(join(folder, "placed-files.db"), node.id)];
    const hasRewound = () => node.writeLease.counters.rewinds !== this.appliedRewinds;
    this.context = { ...options, tables, placed, displacedFolder: join(folder, "displaced-files"), hasRewound, signal };
    this.unapplied = new Failures(this.warning("cannot write a replicated file"), "cannot be written");
    this.uncaptured = new Failures(this.warning("skipping a file"), "is not replicated");
    this.changes = new LocalChanges(this.context, events, (path, error) => this.uncaptured.add(path, error));
    this.capture = new FileCapture(this.context, node.id, () => node.writeLease.confirmUnleased(signal));
  }

  /** Resolves once the files of the local database are in place. Those that only this node has follow later. */
  async start(): Promise<void> {
    await this.changes.scanAll(true);
    await this.applyChanges();
    await this.applyAll([...this.changes.backlog.keys()]);
    this.tasks = [
      this.repeat("write files", POLL_INTERVAL_MS, () => this.poll()),
      this.repeat("capture files", POLL_INTERVAL_MS, () => this.captureUnleased(QUIET_MS)),
      this.repeat("check files", RETRY_INTERVAL_MS, () => this.retry()),
      this.repeat("scan files", SCAN_INTERVAL_MS, () => this.scan()),
    ];
  }

  get isApplied(): boolean {
    return !this.closing.signal.aborted && this.appliedChange === this.context.tables.readLastChange();
  }

  /** Puts the files of all rows so far in place. One that cannot be written is reported, and does not block the site. */
  applyChanges(): Promise<void> {
    const run = async () => {
      const { tables, signal } = this.context;
      signal.throwIfAborted();
      if (this.mustCompareAll) [this.appliedChange, this.mustCompareAll] = [undefined, false];
      const [applied, last] = [this.appliedChange, tables.readLastChange()];
      const { rewinds } = this.options.node.writeLease.counters;
      if (applied === last) return void (this.appliedRewinds = rewinds);
      const paths = applied === undefined ? undefined : tables.listChanges(applied, last);
      await this.applyAll(paths ?? this.listDifferences());
      [this.appliedChange, this.appliedRewinds] = [last, rewinds];
    };
    return this.applying = this.applying.then(run, run);
  }

  /** Call it before leased work begins. @param lost the signal that the work will pass to `captureChanges` */
  prepareWork(lost: AbortSignal, bodyBytes = 0): Promise<void> {
    this.work.set(lost, { startedAt: this.context.clock.now(), bodyBytes });
    return this.applyChanges();
  }

  /**
   * Commits the changes so far, which the caller then confirms.
   * @param lost the signal of leased work. A rewind waits for that work, so this call must then not wait for the broker.
   */
  async captureChanges(lost?: AbortSignal): Promise<void> {
    const { recent } = this.changes;
    await this.changes.update(true);
    try {
      for (const path of this.putDeletionsLast(this.listChangesOf(lost))) {
        lost?.throwIfAborted();
        await untilAborted(this.captureFile(path, lost), lost ?? this.context.signal);
      }
    } catch (error) {
      if (lost?.aborted) {
        // Without their records, the files that have not been captured return to their stored versions.
        for (const path of recent.keys()) this.context.placed.forget(path);
        this.mustCompareAll = true;
      }
      throw error;
    }
    if (lost === undefined && this.capture.hasProvisional) await this.capture.confirm();
  }

  /** Publishes all local changes, before the node stops. */
  async flush(signal: AbortSignal): Promise<void> {
    await untilAborted(this.changes.update(true).then(() => this.captureUnleased(0)), signal);
  }

  async close(): Promise<void> {
    if (this.closing.signal.aborted) return;
    this.closing.abort(new OutcomeUnknownError("aborted", "the node is stopping"));
    await Promise.allSettled([...this.tasks, ...this.operations.values(), this.applying, this.changes.update(false)]);
    this.options.events?.close();
    this.context.placed[Symbol.dispose]();
    this.context.tables[Symbol.dispose]();
  }

  /**
   * Returns the paths that a confirmation waits for. A large upload must not stall all later requests, so they skip it,
   * unless their body may be a copy of it. An application that deduplicates uploads does not write that copy.
   */
  private listChangesOf(lost: AbortSignal | undefined): string[] {
    const work = lost && this.work.get(lost);
    const isSkipped = (path: string, at: number) =>
      work !== undefined && at < work.startedAt && this.measure(path) > Math.max(LARGE_FILE_BYTES, work.bodyBytes);
    return [...this.changes.recent].filter(([path, { at }]) => !isSkipped(path, at)).map(([path]) => path);
  }

  /** A deleted file has its stored size, so that the old name of a renamed file is skipped along with the new one. */
  private measure(path: string): number {
    const { directories, tables } = this.context;
    try {
      return (directories.locate(path).stats ?? tables.find(path))?.size ?? 0;
    } catch (error) {
      if (!isFileError(error)) throw error;
      return 0;
    }
  }

  /** A crash during the capture of a rename then leaves both names instead of neither. */
  private putDeletionsLast(paths: Iterable<string>): string[] {
    const groups = Map.groupBy(paths, (path) => existsSync(this.context.directories.toAbsolute(path)));
    return [...groups.get(true) ?? [], ...groups.get(false) ?? []];
  }

  private listDifferences(): string[] {
    const { tables, placed, directories } = this.context;
    const stored = tables.listVersions();
    const deleted: string[] = [];
    for (const name of directories.roots.keys()) {
      for (const [path, version] of placed.listVersions(name)) {
        if (!stored.has(path)) deleted.push(path);
        else if (stored.get(path) === version) stored.delete(path);
      }
    }
    return [...deleted, ...stored.keys()];
  }

  private async applyAll(paths: readonly string[]): Promise<void> {
    const apply = (path: string) => this.lock(path, async () => void await this.apply(path));
    for (const path of paths) await apply(path);
    // A file that replaces a directory, or the reverse, arrives before the deletion that makes room for it. A write also
    // fails if a newer version replaces its chunks.
    for (const path of this.unapplied.listOverlapping(paths)) await apply(path);
  }

  private async apply(path: string): Promise<boolean> {
    try {
      await applyFile(this.context, path);
      this.unapplied.delete(path);
      return true;
    } catch (error) {
      if (!isFileError(error)) throw error;
      this.unapplied.add(path, error);
      return false;
    }
  }

  private captureFile(path: string, lost?: AbortSignal): Promise<void> {
    const { recent, backlog } = this.changes;
    return this.lock(path, async () => {
      for (let attempt = 1; recent.has(path) || backlog.has(path); attempt++) {
        // If the whole directory has just been removed, its files must not count as deleted.
        this.changes.readEvents();
        const change = recent.get(path);
        try {
          if (lost?.aborted === false && this.unapplied.has(path)) this.capture.supersede(path);
          if (await this.apply(path) && !this.options.isReadOnly) {
            await this.capture.capture(path, { wasWritten: change?.wasWritten ?? false, lost });
          }
          this.uncaptured.delete(path);
        } catch (error) {
          if (!isFileError(error)) throw error;
          if (error instanceof ChangedError) {
            if (attempt < CAPTURE_ATTEMPTS) continue;
            if (backlog.delete(path)) this.uncaptured.add(path, error);
            return;
          }
          this.uncaptured.add(path, error);
          // The request must not be confirmed without its file, but later requests have nothing to do with it.
          if (lost !== undefined && !(error instanceof SkippedError)) {
            recent.delete(path);
            throw new OutcomeUnknownError("aborted", "a new file cannot be read; `marmot status` names it");
          }
        }
        if (recent.get(path) === change) recent.delete(path);
        return void backlog.delete(path);
      }
    });
  }

  /**
   * Captures changes without the lease. The node catches up first, so that a file which an unconfirmed request left
   * before a crash cannot replace a confirmed one. Without a broker, the files simply wait on disk.
   */
  private async captureUnleased(quietMs: number): Promise<void> {
    const { clock, signal } = this.context;
    const { recent, backlog } = this.changes;
    for (const [path, { wasWritten }] of recent) if (!wasWritten && this.isUnchanged(path)) recent.delete(path);
    const quiet = recent.entries().filter(([, { at }]) => clock.now() - at >= quietMs).map(([path]) => path);
    const paths = this.putDeletionsLast([...quiet, ...backlog.keys()]);
    while (paths.length > 0) {
      const { isReadOnly, node } = this.options;
      if (!isReadOnly && !await node.writeLease.catchUp({ isFresh: true, signal })) {
        throw new Error("this node cannot catch up with its cluster");
      }
      for (const path of paths.splice(0, CAPTURE_BATCH_FILES)) await this.captureFile(path);
      if (!isReadOnly) await this.capture.confirm();
    }
  }

  /** Recognizes the events that applying a file causes, which are not worth a broker round trip. */
  private isUnchanged(path: string): boolean {
    try {
      const { stats } = this.context.directories.locate(path);
      const known = this.context.placed.find(path);
      return (stats && fingerprintOf(stats)) === known?.fingerprint && !this.uncaptured.has(path) &&
        !this.operations.has(path);
    } catch (error) {
      if (!isFileError(error)) throw error;
      return false;
    }
  }

  private async poll(): Promise<void> {
    await this.applyChanges();
    await this.changes.update(false);
    this.context.placed.sync();
    this.unapplied.report();
    this.uncaptured.report();
    const broken = this.options.node.problems.condition({ subject: "node", message: "cannot write to --files" });
    if (this.unapplied.listWithCode(VOLUME_ERRORS).length === 0) broken.clear();
    else broken.raise("a directory of --files is full, read-only or failing; check its volume and permissions");
  }

  private async retry(): Promise<void> {
    const { clock } = this.context;
    await this.changes.update(true);
    await this.applyAll(this.unapplied.paths);
    for (const [path, { since }] of this.changes.recent) {
      if (clock.now() - since > MAX_DELAY_MS) this.changes.backlog.set(path, undefined);
    }
    for (const path of this.uncaptured.listWithCode(TRANSIENT_ERRORS)) this.changes.backlog.set(path, undefined);
    const unwatched = this.warning("cannot watch every directory, so writes are slower");
    if (this.changes.unwatched.size === 0) unwatched.clear();
    else unwatched.raise("each write scans directories of --files; on Linux, raise the limits in /proc/sys/fs/inotify");
  }

  private async scan(): Promise<void> {
    // The scan finds them again, unless they are gone.
    for (const path of this.uncaptured.paths) this.uncaptured.delete(path);
    await this.changes.scanAll(false);
    await this.applyAll(this.listDifferences());
    if (!this.options.isReadOnly) await this.capture.deleteUnusedChunks();
  }

  /** Unlike a blocking problem, a warning keeps the node in its load balancer. One odd file can affect every node. */
  private warning(message: string): Condition {
    return this.options.node.problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
  }

  private async lock(path: string, operation: () => Promise<void>): Promise<void> {
    const run = () => (this.context.signal.throwIfAborted(), operation());
    const running = (this.operations.get(path) ?? Promise.resolve()).then(run, run);
    this.operations.set(path, running);
    try {
      await running;
    } finally {
      if (this.operations.get(path) === running) this.operations.delete(path);
    }
  }

  private async repeat(task: string, intervalMs: number, step: () => Promise<void>): Promise<void> {
    const { clock, signal } = this.context;
    const failing = this.warning(`cannot ${task}; will retry`);
    while (await sleepUnlessAborted(clock, intervalMs, signal)) {
      try {
        await step();
        failing.clear();
      } catch (error) {
        if (!signal.aborted) failing.raise(`cannot ${task}: ${errorMessage(error)}`);
      }
    }
  }
}
