/** Finds the paths that may have changed on this node's disk, by watching the directories and by scanning them. */
import { lstatSync, readdirSync, type Stats } from "node:fs";
import { posix, sep } from "node:path";
import { errorCode, unlessFailing } from "../../core/errors.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import type { DirectoryEvent, DirectoryEvents } from "./directory_events.ts";
import { type FileStatus, readFileStatus } from "./file_status.ts";
import { OWN_TEMPORARY_PREFIX } from "./content.ts";
import type { SyncContext } from "./context.ts";
import { fingerprintFile, isDirectoryPath, isFileError, parseFingerprint, TEMPORARY_PREFIX } from "./directories.ts";
import { FormerDirectories } from "./former_directories.ts";
import type { LastRun } from "./last_run.ts";
import { hasOtherOwner } from "./ownership.ts";
import { rootOf } from "./sqlite/file_tables.ts";

/** More pending changes than this are a bulk operation, such as an import. */
export const BATCH_FILES = 200;
/** A scan lets the node work after this many entries. */
const SCAN_BATCH_ENTRIES = 200;
/** Deno rounds a ctime down to a second. */
const CTIME_STEP_MS = 1_000;

/** The event, or "found" for a change that had none. */
export type ChangeKind = DirectoryEvent["kind"] | "found";

export interface LocalChange {
  /** The times of the first and the last event. */
  readonly since: number;
  readonly at: number;
  /** When a writer last closed the file, or moved it here. */
  readonly finishedAt: number;
  readonly wasWritten: boolean;
}

interface Scan {
  /** The fingerprints of the files that differ from their records. */
  readonly changed: Map<string, string | undefined>;
  /** The recorded files that the scan has not found. */
  readonly missing: Map<string, unknown>;
  entries: number;
}

export class LocalChanges {
  /** The changes that a running request may have made. A path stays here until it has been captured. */
  readonly recent = new Map<string, LocalChange>();
  /** Older changes, such as the files from before the first start, with their fingerprints. No request waits for them. */
  readonly backlog = new Map<string, string | undefined>();
  /** The directories without a watch, which must be scanned for every confirmation. */
  readonly unwatched = new Set<string>();
  readonly former: FormerDirectories;
  private onChange: ((path: string, kind: ChangeKind) => void) | undefined;
  private readonly changedDirectories = new Set<string>();
  private readonly unreadable = new Map<string, unknown>();
  private readonly volumes = new Map<string, string>();
  private isScanningChange = false;
  private updating: Promise<void> = Promise.resolve();

  constructor(
    private readonly context: SyncContext,
    private readonly events: DirectoryEvents | undefined,
  ) {
    this.former = new FormerDirectories(context, events, (path) => this.mark(path, "file finished"));
  }

  /** Scans all directories for changes that caused no event. */
  async scanAll(): Promise<void> {
    const scans: Scan[] = [];
    for (const name of this.context.directories.roots.keys()) scans.push(await this.scan(name));
    for (const { changed, missing } of scans) {
      for (const path of [...changed.keys(), ...missing.keys()]) {
        if (!this.recent.has(path)) this.backlog.set(path, changed.get(path));
      }
    }
  }

  /** Finds the changes that were made while Marmot was stopped, and returns those that must not be published. */
  async scanAtStartup({ wasClean, firstStartMs }: LastRun): Promise<string[]> {
    const { directories, databases, placed } = this.context;
    for (const name of directories.roots.keys()) this.volumes.set(name, directories.locate(name).volume);
    await this.scanAll();
    const damaged: string[] = [];
    for (const [path, fingerprint] of this.backlog) {
      const [known, found] = [placed.find(path), parseFingerprint(fingerprint ?? "")];
      if (known !== undefined) {
        const isNewer = found.mtimeMs > parseFingerprint(known.fingerprint).mtimeMs;
        const isSkipped = known.state === "skipped" && fingerprint !== undefined;
        if (isSkipped || (isNewer && databases.wasSkipped(directories.toAbsolute(path), found.mtimeMs))) {
          placed.put(path, { ...known, state: "skipped" });
        } else if (!wasClean || !isNewer) damaged.push(path);
      } else if (!wasClean && Math.max(found.ctimeMs, found.mtimeMs) > firstStartMs) {
        // The repetition of an interrupted request may rely on this file.
        this.mark(path);
      }
    }
    placed.sync();
    return damaged;
  }

  /** Returns true if a scan has found the file replaced or deleted, and not by an apply that a crash has interrupted. */
  wasRewritten(path: string): boolean {
    const { placed, tables } = this.context;
    const known = placed.find(path);
    if (known === undefined || known.version !== tables.find(path)?.version) return false;
    const [before, after] = [known.fingerprint, this.backlog.get(path) ?? ""].map(parseFingerprint);
    return before!.size !== after!.size || before!.mtimeMs !== after!.mtimeMs;
  }

  /** True while a new or renamed directory may have files that are not pending yet. */
  get isScanning(): boolean {
    return this.changedDirectories.size > 0 || this.isScanningChange;
  }

  listPending(): string[] {
    return [...this.recent.keys(), ...this.backlog.keys()];
  }

  isPending(path: string): boolean {
    return this.recent.has(path) || this.backlog.has(path);
  }

  /** Returns false if the path was not pending. */
  remove(path: string): boolean {
    return [this.recent.delete(path), this.backlog.delete(path)].includes(true);
  }

  /** Throws the error of a directory that could not be listed. */
  requireReadable(path: string): void {
    if (this.unreadable.has(path) && this.stat(path)?.isDirectory()) throw this.unreadable.get(path);
  }

  /** Returns true for an unreadable directory or a name that is not UTF-8, whose inodes cannot be compared. */
  isOpaque(path: string): boolean {
    if (this.unreadable.has(path)) return true;
    return path.includes("\uFFFD") && this.stat(path) === undefined && this.context.placed.find(path) === undefined;
  }

  stat(path: string): Stats | undefined {
    return unlessFileError(() => lstatSync(this.context.directories.toAbsolute(path), { throwIfNoEntry: false }));
  }

  isMissing(path: string): boolean {
    const location = unlessFileError(() => this.context.directories.locate(path));
    return location !== undefined && location.stats?.isDirectory() !== isDirectoryPath(path);
  }

  /** The record comes first, which saves an import from inspecting every file again. */
  isDeleted(path: string): boolean {
    return this.context.placed.find(path) !== undefined && this.isMissing(path);
  }

  /** Recognizes the events that applying a file causes, which are not worth a broker round trip. */
  isUnchanged(path: string): boolean {
    const { directories, placed, locks } = this.context;
    if (this.recent.get(path)?.wasWritten || locks.operations.has(path) || path.includes("\uFFFD")) return false;
    const location = unlessFileError(() => directories.locate(path));
    return location !== undefined &&
      (location.stats && fingerprintFile(location.file, location.stats)) === placed.find(path)?.fingerprint;
  }

  /** Maps each of the new names to the old name whose recorded file it now has, if any. */
  findRenames(oldNames: readonly string[], newNames: Iterable<string>): Map<string, string> {
    const recorded = new Map(oldNames.map((path) => {
      const { ino, ctimeMs } = parseFingerprint(this.context.placed.find(path)?.fingerprint ?? "");
      return [ino, { path, ctimeMs }];
    }));
    const renames = new Map<string, string>();
    for (const path of newNames) {
      const stats = this.stat(path);
      // The path of a deleted directory has the status of the file that replaced it.
      if (!stats?.isFile() || isDirectoryPath(path)) continue;
      const old = recorded.get(stats.ino);
      // A new file often gets the inode of a deleted one.
      if (old && old.path !== path && stats.birthtimeMs < old.ctimeMs + CTIME_STEP_MS) renames.set(path, old.path);
    }
    return renames;
  }

  /** Adds every change that was made before the call to `recent`. */
  update(includesUnwatched: boolean): Promise<void> {
    const run = async () => {
      this.readEvents();
      const paths = this.changedDirectories.union(includesUnwatched ? this.unwatched : new Set<string>());
      for (const directory of paths) {
        const hasChanged = this.changedDirectories.delete(directory);
        if (paths.has(posix.dirname(directory))) continue;
        this.isScanningChange = hasChanged;
        const { changed, missing } = await this.scan(directory).finally(() => this.isScanningChange = false);
        for (const path of [...changed.keys(), ...missing.keys()]) {
          if (this.backlog.has(path) && this.backlog.get(path) === changed.get(path)) continue;
          this.markUnlessMetadata(path, "found", changed.get(path));
        }
      }
    };
    return this.updating = this.updating.then(run, run);
  }

  readEvents(): void {
    const { directories, placed, signal } = this.context;
    signal.throwIfAborted();
    this.followLinks();
    for (const event of this.events?.read() ?? []) {
      if (event.kind === "events lost") {
        this.volumes.clear();
      } else if (this.former.handle(event)) {
        continue;
      } else if (event.kind === "watch ended") {
        // A directory that is deleted and created again often gets the same inode.
        if (directories.roots.has(event.path)) placed.forgetVolume(event.path);
        this.changedDirectories.add(event.path);
      } else if (
        !directories.isIgnored(directories.toAbsolute(posix.dirname(event.path)), posix.basename(event.path))
      ) {
        if (event.kind === "directory changed") this.changedDirectories.add(event.path);
        else if (event.kind === "directory touched") this.markDirectory(`${event.path}/`);
        else if (hasOtherOwner(this.context, event.path)) this.markDatabase(event);
        else if (event.kind === "file touched") this.markTouched(event.path);
        else if (event.kind !== "file finished" || !this.isPlaced(event.path)) this.mark(event.path, event.kind);
      }
    }
    for (const name of directories.roots.keys()) {
      const { stats, volume } = directories.locate(name);
      if (volume === this.volumes.get(name)) continue;
      if (stats === undefined) {
        placed.forgetVolume(name);
        directories.recreate(name);
      }
      this.volumes.set(name, directories.locate(name).volume);
      this.changedDirectories.add(name);
    }
  }

  /** The new directory then counts as a replaced one, whose missing files are fetched again. */
  private followLinks(): void {
    const { directories, tables, log } = this.context;
    const isUnstored = (path: string) => {
      const { wasWritten = false, finishedAt = -Infinity } = this.recent.get(path) ?? {};
      return wasWritten || finishedAt > -Infinity || tables.find(path) === undefined;
    };
    for (const [name, previous] of directories.followLinks()) {
      log.info("following a directory of --files to its new place", { directory: directories.toAbsolute(name) });
      this.former.add(name, previous, this.listPending().filter((path) => rootOf(path) === name && isUnstored(path)));
      this.volumes.delete(name);
    }
  }

  subscribe(listener: (path: string, kind: ChangeKind) => void): void {
    this.onChange = listener;
  }

  /** The files that the file sync itself moves into place are no backlog. */
  private isPlaced(path: string): boolean {
    return !this.recent.has(path) && this.context.placed.find(path) !== undefined && this.isUnchanged(path);
  }

  /** A commit may change only the WAL of its database. */
  private markDatabase({ kind, path }: { readonly kind: ChangeKind; readonly path: string }): void {
    if (kind === "file written" && path.endsWith("-wal")) this.mark(path.slice(0, -"-wal".length), kind);
  }

  private markDirectory(path: string): void {
    if (this.context.tables.isUpgraded && !this.isUnchanged(path)) this.markTouched(path);
  }

  private markTouched(path: string): void {
    const [file, stats] = [this.context.directories.toAbsolute(path), this.stat(path)];
    this.markUnlessMetadata(path, "file touched", stats && fingerprintFile(file, stats));
  }

  /** No request waits for a change of attributes that do not replicate, or for a bulk change of those that do. */
  private markUnlessMetadata(path: string, kind: "found" | "file touched", fingerprint: string | undefined): void {
    const recorded = this.context.placed.find(path)?.fingerprint;
    const [before, after] = [this.backlog.get(path) ?? recorded, fingerprint].map((text) =>
      parseFingerprint(text ?? "")
    );
    const isSame = (...keys: ("ino" | "size" | "mode" | "mtimeMs")[]) =>
      keys.every((key) => before![key] === after![key]);
    // Without an event, a new modification time can mean new content.
    const isMetadata = !this.recent.has(path) && isSame("ino", "size") && (kind !== "found" || isSame("mtimeMs"));
    if (!isMetadata || (!isSame("mode", "mtimeMs") && this.recent.size < BATCH_FILES)) this.mark(path, kind);
    else if (fingerprint !== recorded || kind === "found") this.backlog.set(path, fingerprint);
  }

  mark(path: string, kind: ChangeKind = "found"): void {
    const [earlier, at] = [this.recent.get(path), this.context.clock.now()];
    this.recent.set(path, {
      since: earlier?.since ?? at,
      at,
      finishedAt: kind === "file finished" ? at : earlier?.finishedAt ?? -Infinity,
      wasWritten: kind === "file written" || earlier?.wasWritten === true,
    });
    this.onChange?.(path, kind);
  }

  private async scan(directory: string): Promise<Scan> {
    const scan: Scan = {
      changed: new Map(),
      missing: this.context.placed.listVersions(directory),
      entries: 0,
    };
    await this.visit(directory, scan);
    for (const paths of [scan.changed, scan.missing]) {
      for (const path of paths.keys()) if (hasOtherOwner(this.context, path)) paths.delete(path);
    }
    return scan;
  }

  private async visit(directory: string, scan: Scan): Promise<void> {
    const { directories, tables, clock, signal } = this.context;
    this.unwatched.delete(directory);
    this.unreadable.delete(directory);
    try {
      const { file: folder, stats, volume } = directories.locate(directory);
      if (!stats?.isDirectory()) return;
      scan.missing.delete(`${directory}/`);
      if (tables.isUpgraded && directory.includes("/")) this.compare(`${directory}/`, folder, stats, volume, scan);
      // The watch comes first, so that every file is either listed or reported.
      if (!this.events?.watch(folder, directory)) this.unwatched.add(directory);
      for (const name of readdirSync(folder)) {
        if (++scan.entries % SCAN_BATCH_ENTRIES === 0) await clock.sleep(0, signal);
        signal.throwIfAborted();
        const [path, file] = [`${directory}/${name}`, folder + sep + name];
        if (name.startsWith(TEMPORARY_PREFIX) && !name.startsWith(OWN_TEMPORARY_PREFIX)) rmSync(file, { force: true });
        if (directories.isIgnored(folder, name)) continue;
        const entry = readFileStatus(file);
        if (entry?.isDirectory()) {
          await this.visit(path, scan);
          continue;
        }
        scan.missing.delete(path);
        this.compare(path, file, entry, volume, scan);
      }
    } catch (error) {
      if (!isFileError(error)) throw error;
      if (errorCode(error) === "ENOENT") return;
      this.unreadable.set(directory, error);
      scan.changed.set(directory, undefined);
    }
  }

  private compare(path: string, file: string, entry: FileStatus | undefined, volume: string, scan: Scan): void {
    const [known, fingerprint] = [this.context.placed.find(path), entry && fingerprintFile(file, entry)];
    if (known?.volume !== volume || known.fingerprint !== fingerprint) scan.changed.set(path, fingerprint);
  }
}

/** For a look at a path whose capture reports the error. */
function unlessFileError<T>(inspect: () => T): T | undefined {
  return unlessFailing(inspect, isFileError);
}
