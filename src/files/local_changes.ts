/** Finds the paths that may have changed on this node's disk, by watching the directories and by scanning them. */
import { lstatSync, readdirSync, rmSync } from "node:fs";
import { posix, sep } from "node:path";
import { errorCode } from "../core/errors.ts";
import { createDirectoryDurably } from "../runtime/atomic_file.ts";
import type { DirectoryEvents } from "../runtime/directory_events.ts";
import { readFileStatus } from "../runtime/file_status.ts";
import { OWN_TEMPORARY_PREFIX } from "./content.ts";
import type { MirrorContext } from "./context.ts";
import { DIRECTORY_MODE, fingerprintOf, isOlderThan, SkippedError, TEMPORARY_PREFIX } from "./directories.ts";

/** A scan lets the node work after this many entries. */
const SCAN_BATCH_ENTRIES = 200;

export interface LocalChange {
  /** The times of the first and the last event. */
  readonly since: number;
  readonly at: number;
  readonly wasWritten: boolean;
}

interface Scan {
  /** The fingerprints of the files that differ from their records. */
  readonly changed: Map<string, string | undefined>;
  /** The recorded files that the scan has not found. */
  readonly missing: Map<string, unknown>;
  entries: number;
  unchanged: number;
}

export class LocalChanges {
  /** The changes that a running request may have made. A path stays here until it has been captured. */
  readonly recent = new Map<string, LocalChange>();
  /** Older changes, such as the files from before the first start, with their fingerprints. No request waits for them. */
  readonly backlog = new Map<string, string | undefined>();
  /** The directories without a watch, which must be scanned for every confirmation. */
  readonly unwatched = new Set<string>();
  private readonly changedDirectories = new Set<string>();
  private readonly volumes = new Map<string, string>();
  private updating: Promise<void> = Promise.resolve();

  constructor(
    private readonly context: MirrorContext,
    private readonly events: DirectoryEvents | undefined,
    private readonly onUnreadable: (path: string, error: unknown) => void,
  ) {}

  /** Scans all directories, for changes that were made while Marmot was stopped or that caused no event. */
  async scanAll(isStarting: boolean): Promise<void> {
    const { directories, placed } = this.context;
    for (const name of directories.roots.keys()) {
      if (isStarting) this.volumes.set(name, directories.locate(name).volume);
      const { changed, missing, unchanged } = await this.scan(name);
      const emptiness = new Map<string, boolean>();
      for (const path of [...changed.keys(), ...missing.keys()]) {
        const isLost = () => (unchanged === 0 && missing.has(path)) || this.isVolumeSuspect(path, emptiness);
        // Without its record, a file is written again.
        if (isStarting && isLost()) placed.forget(path);
        this.backlog.set(path, changed.get(path));
      }
    }
    placed.sync();
  }

  /** Adds every change that was made before the call to `recent`. */
  update(includesUnwatched: boolean): Promise<void> {
    const run = async () => {
      this.readEvents();
      const paths = this.changedDirectories.union(includesUnwatched ? this.unwatched : new Set<string>());
      for (const directory of paths) {
        this.changedDirectories.delete(directory);
        if (paths.has(posix.dirname(directory))) continue;
        const { changed, missing } = await this.scan(directory);
        for (const path of [...changed.keys(), ...missing.keys()]) {
          if (!this.backlog.has(path) || this.backlog.get(path) !== changed.get(path)) this.mark(path, false);
        }
      }
    };
    return this.updating = this.updating.then(run, run);
  }

  readEvents(): void {
    const { directories, placed, signal } = this.context;
    signal.throwIfAborted();
    for (const event of this.events?.read() ?? []) {
      if (event.kind === "events lost") {
        this.volumes.clear();
      } else if (event.kind === "watch ended") {
        // A directory that is deleted and created again often gets the same inode.
        if (directories.roots.has(event.path)) placed.forgetVolume(event.path);
        this.changedDirectories.add(event.path);
      } else if (
        !directories.isIgnored(directories.toAbsolute(posix.dirname(event.path)), posix.basename(event.path))
      ) {
        if (event.kind === "directory changed") this.changedDirectories.add(event.path);
        else this.mark(event.path, event.kind === "file written");
      }
    }
    for (const [name, root] of directories.roots) {
      const { stats, volume } = directories.locate(name);
      if (volume === this.volumes.get(name)) continue;
      if (stats === undefined) {
        placed.forgetVolume(name);
        createDirectoryDurably(root, DIRECTORY_MODE);
      }
      this.volumes.set(name, directories.locate(name).volume);
      this.changedDirectories.add(name);
    }
  }

  private mark(path: string, wasWritten: boolean): void {
    const [earlier, at] = [this.recent.get(path), this.context.clock.now()];
    this.recent.set(path, { since: earlier?.since ?? at, at, wasWritten: wasWritten || earlier?.wasWritten === true });
  }

  private async scan(directory: string): Promise<Scan> {
    const scan: Scan = {
      changed: new Map(),
      missing: this.context.placed.listVersions(directory),
      entries: 0,
      unchanged: 0,
    };
    await this.visit(directory, scan);
    return scan;
  }

  private async visit(directory: string, scan: Scan): Promise<void> {
    const { directories, placed, clock, signal } = this.context;
    this.unwatched.delete(directory);
    try {
      const { file: folder, stats, volume } = directories.locate(directory);
      if (!stats?.isDirectory()) return;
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
        const known = placed.find(path);
        if (entry && known?.volume === volume && known.fingerprint === fingerprintOf(entry)) scan.unchanged++;
        else scan.changed.set(path, entry && fingerprintOf(entry));
      }
    } catch (error) {
      if (!isFileError(error)) throw error;
      if (errorCode(error) !== "ENOENT") this.onUnreadable(directory, error);
    }
  }

  /** Returns true if a changed or missing file suggests a volume that was rolled back or is not mounted. */
  private isVolumeSuspect(path: string, cache: Map<string, boolean>): boolean {
    const known = this.context.placed.find(path);
    if (known === undefined) return false;
    try {
      const { stats, parent } = this.context.directories.locate(path);
      if (isOlderThan(stats ?? lstatSync(parent), known.fingerprint)) return true;
      if (!cache.has(parent)) cache.set(parent, readdirSync(parent).length === 0);
      return cache.get(parent)!;
    } catch (error) {
      if (!isFileError(error)) throw error;
      return true;
    }
  }
}

/** Returns true for an error that concerns one path, as opposed to the database or the broker. */
export function isFileError(error: unknown): boolean {
  return error instanceof SkippedError || /^E[A-Z]+$/.test(String(errorCode(error)));
}
