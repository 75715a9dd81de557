/**
 * Decides how the SQLite databases among the files are stored and replaced while applications use them. A database is
 * stored as a consistent copy, unless another node has it open, because an open database cannot be replaced.
 */
import { randomUUID } from "node:crypto";
import { lstatSync, mkdirSync, type Stats } from "node:fs";
import { dirname, join } from "node:path";
import type { Broker } from "../../core/broker_interface.ts";
import { errorMessage, unlessFailing } from "../../core/errors.ts";
import { getOrCreate } from "../../core/maps.ts";
import { retry } from "../../core/retry.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { PRIVATE_DIRECTORY_MODE } from "../../runtime/files.ts";
import { ChangedError } from "./content.ts";
import { copyCommitted } from "./database_copy.ts";
import { Connections, isDatabase, listJournalFiles, statWal } from "./database_files.ts";
import { DatabasePeers, type PeerContext, type PeerState } from "./database_peers.ts";
import {
  type Directories,
  DivergedDatabaseError,
  isFileError,
  LiveDatabaseError,
  TEMPORARY_PREFIX,
} from "./directories.ts";
import { recordStoringOpenDatabases } from "./last_run.ts";
import { requireRoom, requireStorableSize } from "./space.ts";
import type { StoredFile } from "./sqlite/file_tables.ts";
import type { PlacedFile } from "./sqlite/placed_files.ts";

const COPIES_FOLDER = "database-copies";
/** A request waits as long for a database as most applications wait for its lock. */
const STORE_WAIT_MS = 5_000;
/** Applies once the wait has failed, until the database is stored again. */
const REPEATED_WAIT_MS = 200;
/** This wait delays all later files. After it, the node stops accepting writes. */
const REPLACE_WAIT_MS = 1_000;
const POLL_INTERVAL_MS = 20;

/** The file whose content is stored: the original, or a copy with its permissions and time. */
export interface Source {
  readonly file: string;
  readonly stats: Stats;
  /** For a database, this must resolve before its row changes. */
  readonly requireReplaceable?: () => Promise<void>;
}

type Store = (source: Source) => Promise<void>;

export class LiveDatabases implements Disposable {
  /** The databases that this node cannot bring up to date, because its application has them open. */
  readonly outdated = new Set<string>();
  /** The databases that differ from the cluster's and were never stored, each with the state that was compared. */
  readonly diverged = new Map<string, string>();
  /** The version in which this process has first stored each database that only this node had. */
  private readonly firstVersions = new Map<string, StoredFile>();
  private readonly refused = new Set<string>();
  /** The versions that each database has had on this node since the last confirmed one. */
  private readonly ancestors = new Map<string, Set<string>>();
  private readonly connections = new Connections();
  private readonly copiesFolder: string;
  private readonly storesOpenSinceMs: number;
  private peers: DatabasePeers | undefined;

  /** @param filesPath the files' database */
  constructor(
    private readonly context: PeerContext & { readonly folder: string },
    private readonly directories: Directories,
    private readonly filesPath: string,
  ) {
    this.copiesFolder = join(dirname(filesPath), COPIES_FOLDER);
    rmSync(this.copiesFolder, { recursive: true, force: true });
    this.storesOpenSinceMs = recordStoringOpenDatabases(context.folder);
  }

  connect(broker: Broker, id: string): void {
    if (this.context.signal.aborted) return;
    const isOpen = (path: string) => this.connections.has(this.directories.locateFile(path).file);
    const readState = (path: string): PeerState => {
      if (this.diverged.has(path)) return "diverged";
      return unlessFailing(() => isOpen(path), isFileError) ? "open" : "closed";
    };
    this.peers = new DatabasePeers(this.context, broker, id, readState);
  }

  /**
   * Calls `store` with consistent content of a changed file.
   * @param known the file's record
   * @throws LiveDatabaseError if it is a database that cannot be stored, and must stay in place
   */
  async read(path: string, original: Source, known: PlacedFile | undefined, store: Store): Promise<void> {
    const { file, stats } = original;
    if (!isDatabase(file, stats.size)) return await store(original);
    const isInUse = this.isInUse(file);
    // No other node has opened an upload that happens to be a database.
    const isShared = isInUse || known !== undefined;
    const deadline = this.context.clock.now() + (this.refused.has(path) ? REPEATED_WAIT_MS : STORE_WAIT_MS);
    const requireReplaceable = async () => {
      if (isShared) await this.requireClosedElsewhere(path, deadline);
      if (known?.state === "confirmed") this.ancestors.delete(path);
      if (known !== undefined) getOrCreate(this.ancestors, path, () => new Set()).add(known.version);
    };
    // This check avoids a useless copy while the fault lasts.
    if (this.refused.has(path)) await this.requireClosedElsewhere(path, deadline);
    try {
      if (!isInUse) return await store({ file, stats, requireReplaceable }).then(() => void this.refused.delete(path));
    } catch (error) {
      if (!(error instanceof ChangedError) || !isDatabase(file)) throw error;
    }
    await this.storeCopy(path, deadline, (copy) => store({ ...copy, requireReplaceable }));
    this.refused.delete(path);
  }

  /** Returns true if the file is a database that has a WAL or journal, or that is open. */
  isInUse(file: string): boolean {
    return listJournalFiles(file).length > 0 || this.connections.has(file);
  }

  isOpen(file: string): boolean {
    return isDatabase(file) && this.connections.has(file);
  }

  /** Returns true for a database that last changed under a version which skipped the open ones. */
  wasSkipped(file: string, modifiedMs: number): boolean {
    return modifiedMs <= this.storesOpenSinceMs && isDatabase(file);
  }

  recordFirstVersion(stored: StoredFile): void {
    this.firstVersions.set(stored.path, stored);
  }

  /** Returns the recorded version if it is the one in which this process has first stored the database. */
  findFirstVersion(path: string, { version }: PlacedFile): StoredFile | undefined {
    const first = this.firstVersions.get(path);
    return first?.version === version ? first : undefined;
  }

  /** Returns true if the database has everything that the stored version has, and differs only by unconfirmed commits. */
  descendsFrom(stored: StoredFile, known: PlacedFile): boolean {
    return stored.digest === known.digest ||
      (known.state !== "confirmed" && this.ancestors.get(stored.path)?.has(stored.version) === true);
  }

  /** Repeats `apply` while the application briefly uses the file. */
  async retryWhileOpen(path: string, apply: () => Promise<void>): Promise<void> {
    const { clock, signal } = this.context;
    const deadline = clock.now() + (this.outdated.has(path) ? 0 : REPLACE_WAIT_MS);
    const isBlocked = (error: unknown) =>
      (error instanceof LiveDatabaseError && !(error instanceof DivergedDatabaseError)) ||
      (error instanceof ChangedError && isDatabase(this.directories.toAbsolute(path)));
    const policy = (error: unknown) => isBlocked(error) && clock.now() < deadline ? POLL_INTERVAL_MS : undefined;
    try {
      await retry(apply, policy, clock, signal);
      this.outdated.delete(path);
      this.diverged.delete(path);
    } catch (error) {
      if (isBlocked(error)) this.outdated.add(path);
      else this.outdated.delete(path);
      throw this.outdated.has(path) ? createOutdatedError() : error;
    }
  }

  /** @throws LiveDatabaseError if the application has the file open as a database */
  requireClosed(file: string): void {
    if (this.isOpen(file)) throw createOutdatedError();
  }

  /** Call it right before a file is replaced or deleted. SQLite would apply an old WAL or journal to the new file. */
  vacate(file: string): void {
    if (!isDatabase(file)) return;
    this.requireClosed(file);
    for (const suffix of listJournalFiles(file)) rmSync(file + suffix, { force: true });
  }

  /** @throws LiveDatabaseError if a change of the file would lack the cluster's latest commits */
  requireCurrent(path: string): void {
    if (this.diverged.has(path)) throw new DivergedDatabaseError();
    if (this.outdated.has(path)) throw createOutdatedError();
  }

  [Symbol.dispose](): void {
    this.peers?.[Symbol.dispose]();
  }

  private async storeCopy(path: string, deadline: number, store: Store): Promise<void> {
    const { clock, signal } = this.context;
    const copy = join(this.copiesFolder, TEMPORARY_PREFIX + randomUUID());
    const remove = () => ["", "-wal"].forEach((suffix) => rmSync(copy + suffix, { force: true }));
    const attempt = async () => {
      const { file, stats } = this.directories.locateFile(path);
      if (stats === undefined) return false;
      requireStorableSize(stats.size);
      remove();
      mkdirSync(this.copiesFolder, { recursive: true, mode: PRIVATE_DIRECTORY_MODE });
      requireRoom(this.copiesFolder, stats.size + 2 * (statWal(file, stats.size)?.size ?? 0), this.filesPath);
      await copyCommitted(file, stats, copy, signal);
      return true;
    };
    const policy = (error: unknown) =>
      error instanceof ChangedError && clock.now() < deadline ? POLL_INTERVAL_MS : undefined;
    try {
      const exists = await retry(attempt, policy, clock, signal).catch((error) => {
        throw error instanceof ChangedError ? this.refuse(path, "a transaction is always in progress") : error;
      });
      if (!exists) throw new ChangedError();
      await store({ file: copy, stats: lstatSync(copy) });
    } catch (error) {
      const isFinal = isFileError(error) && !(error instanceof ChangedError || error instanceof LiveDatabaseError);
      throw isFinal ? this.refuse(path, errorMessage(error)) : error;
    } finally {
      remove();
    }
  }

  private async requireClosedElsewhere(path: string, deadline: number): Promise<void> {
    const { clock, signal } = this.context;
    for (;;) {
      const { open, diverged } = await this.peers?.query(path) ?? {};
      if (diverged !== undefined) {
        const remedy = "run `marmot doctor DATABASE` there";
        throw this.refuse(path, `another copy that was never stored is on ${diverged.join(" and ")}`, remedy);
      }
      if (open === undefined) return;
      if (clock.now() >= deadline) throw this.refuse(path, `an application has it open on ${open.join(" and ")}`);
      await clock.sleep(POLL_INTERVAL_MS, signal);
    }
  }

  private refuse(path: string, reason: string, remedy = "list it as a database of the site"): LiveDatabaseError {
    this.refused.add(path);
    return new LiveDatabaseError(`it is a SQLite database, and ${reason}; ${remedy}`);
  }
}

function createOutdatedError(): LiveDatabaseError {
  return new LiveDatabaseError(
    "it is an outdated SQLite database that this node's application has open; restart the application",
  );
}
