/** Creates a snapshot of a live database and uploads it to a store. */
import { readdirSync, statSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import { cloneDatabase } from "./clone.ts";
import type { Database } from "../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { findDatabase, type NodePlace, removeDatabaseGradually, toCommandError } from "../state/data_directory.ts";
import { retryDatabase } from "../sqlite/driver/retry.ts";
import { ProgressReporter, redirectProgress } from "../core/progress.ts";
import type { Log, Runtime } from "../core/runtime_interface.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { compact, listExcludedTables } from "../sqlite/copy/compact.ts";
import { computeMigrationDigest } from "../sqlite/copy/content_digest.ts";
import { readAheadPositions, readPositions } from "../sqlite/metadata/cursors.ts";
import { hasInternalTables, readMetadata } from "../sqlite/catalog/internal_tables.ts";
import { readParkedTables } from "../sqlite/metadata/parked_changes.ts";
import { selectStarted, type SiteLayout } from "../state/site_file.ts";
import { journalMode, readDatabaseSize } from "../sqlite/driver/pragmas.ts";
import { readDatabaseClusterId } from "../cluster/membership.ts";
import { type NodeStatus, readStatusFile } from "../state/status.ts";
import type { Store } from "../core/store_interface.ts";
import { findInconsistency } from "../sqlite/metadata/resync_state.ts";
import { VERSION } from "../core/version.ts";
import { bytesToHex } from "../wire/bytes.ts";
import {
  listManifestNames,
  type Manifest,
  readManifests,
  removeSnapshot,
  removeUnfinishedSnapshots,
  writeManifest,
} from "./manifest.ts";
import { readSnapshotLineage } from "../schema/lineage.ts";
import { scanTableStates } from "../sqlite/copy/table_states.ts";
import { formatBytes } from "../core/format.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { HAS_MODES, PRIVATE_FILE_MODE, READ_WRITE_BITS } from "../runtime/files.ts";
import { readFreeBytes } from "../runtime/free_space.ts";
import { uploadChunks } from "./chunks.ts";
import { moveEntry } from "../runtime/atomic_file.ts";
import { cooperativeReads } from "./cooperative_reads.ts";

const TEMP_FILE_PATTERN = /^snapshot-.*\.db/;
const NODE_TAG = ".node";
/** Temporary files and unfinished uploads older than this are assumed to belong to a killed process. */
const ABANDONED_AFTER_MS = 24 * 60 * 60 * 1_000;
/** Snapshots leave this much of a disk to the application and the broker, or their own size if that is less. */
export const RESERVED_BYTES: number = 64 * 1024 * 1024;
const NOT_COMPACTED_WARNING =
  "cannot compact the snapshot without the application's functions or collations; it may contain deleted rows";

export interface SnapshotOptions {
  /** Recorded in the manifest, so that a restore finds the backups that belong together. */
  readonly site?: SiteLayout | undefined;
  readonly dbPath: string;
  readonly store: Store;
  readonly runtime: Pick<Runtime, "clock" | "log" | "random">;
  readonly signal: AbortSignal;
  /** Throttles the upload. It takes several times as long, but interferes less with other work, and logs no progress. */
  readonly isThrottled?: boolean;
  /** Set by a node, whose next start then removes the temporary files that a crash has left. */
  readonly isInNode?: boolean;
  /** See `CloneOptions.failsIfBlocked`. */
  readonly failsIfBlocked?: boolean;
  /** See `Manifest.unscheduled`. */
  readonly unscheduled?: boolean;
  readonly followsGap?: Manifest["followsGap"];
  readonly skipped?: Manifest["skipped"];
  /** The result of `measureClockLead`. */
  readonly clockLeadMs?: number | undefined;
  readonly marker?: { read(): Promise<Manifest["mark"]> } | undefined;
  /** Set for a backup of the files' database. A node that gets a snapshot from the broker asks its peers instead. */
  readonly blocks?: SnapshotBlocks | undefined;
  readonly companions?: Manifest["companions"];
  /** The snapshot consumes this clone instead of making one. */
  readonly clone?: TimedClone | undefined;
  /** Frees disk space. It is called only if the snapshot may not fit. */
  readonly makeRoom?: (() => Promise<void>) | undefined;
}

export interface SnapshotBlocks {
  /** Stores the blocks that the copy names, and returns the number that could not be found. */
  addSnapshot(id: string, timeMs: number, copyPath: string, runtime: Pick<Runtime, "clock" | "log">): Promise<number>;
}

export interface TimedClone {
  readonly path: string;
  /** When the clone was begun, and a time that none of its changes follows, by this machine's clock. */
  readonly startedMs: number;
  readonly timeMs: number;
}

/**
 * Returns how far this machine's clock is ahead of the broker's, or 0 if it is not. Archived changes have the earlier of
 * the two times, and a snapshot that postdated them could not be restored to their time.
 */
export async function measureClockLead([stream]: readonly ChangeStream[], log: Log): Promise<number> {
  const now = Date.now();
  try {
    return Math.max(0, now - ((await stream?.state())?.time ?? now));
  } catch (error) {
    log.debug("cannot read the broker's time; the snapshot gets the local time", { reason: errorMessage(error) });
    return 0;
  }
}

/**
 * Clones, compacts and uploads the database, and returns the new snapshot's manifest.
 * @throws MarmotError. A partially uploaded snapshot is never visible in the store.
 */
export async function createSnapshot(options: SnapshotOptions): Promise<Manifest> {
  const { dbPath, store, runtime, signal, isThrottled = false, unscheduled = false, clockLeadMs = 0 } = options;
  const { clock, random } = runtime;
  const log = isThrottled ? redirectProgress(runtime.log, () => true) : runtime.log;
  const paths = findDatabase(dbPath, false);
  // With a rollback journal, an application's lock also blocks readers.
  const { node, neededBytes, ...source } = await retryDatabase(() => readSourceInfo(paths), dbPath, runtime, signal);
  removeAbandonedTempFiles(paths);
  const { clone, failsIfBlocked } = options;
  if (isShortOfSpace(paths.folder, neededBytes)) await options.makeRoom?.();
  if (clone === undefined) requireSpace(paths, neededBytes);
  await removeUnfinishedSnapshots(store, formatSnapshotId(new Date(Date.now() - ABANDONED_AFTER_MS), ""), signal);
  const earliest = await earliestIdTime(store, signal);
  const startedAt = new Date(clone?.startedMs ?? Date.now());
  const id = formatSnapshotId(new Date(Math.max(startedAt.getTime(), earliest)), bytesToHex(random.bytes(3)));
  const stem = join(paths.folder, `snapshot-${id}${options.isInNode ? NODE_TAG : ""}`);
  const [copy, compacted] = [`${stem}.copy.db`, `${stem}.whole.db`];
  try {
    if (clone !== undefined) moveEntry(clone.path, copy);
    const isRebuilt = !clone &&
      await cloneDatabase({ from: paths.dbPath, to: copy, log, clock, signal, isStep: true, failsIfBlocked });
    const time = new Date((clone?.timeMs ?? Date.now()) - clockLeadMs);
    const times = { startedAt: startedAt.toISOString(), time: time.toISOString() };
    const mark = await options.marker?.read();
    const excluded = readStatusFile(paths)?.excluded ?? [];
    const { about: metadata, path } = await prepareUpload(copy, compacted, isRebuilt, excluded, {
      ...runtime,
      log,
      signal,
    });
    if (path !== copy) await removeDatabaseGradually(copy, clock, signal);
    const missingBlocks = await options.blocks?.addSnapshot(id, time.getTime(), path, { clock, log });
    const bytes = statSync(path).size;
    const { chunks, stored } = await uploadChunks(path, bytes, id, { store, clock, log, signal }, isThrottled);
    const identity = { id, ...times, database: basename(paths.dbPath), node, marmot: VERSION, ...source };
    return await writeManifest(
      store,
      {
        ...identity,
        ...options.site && await describeSite(options.site, runtime, signal),
        ...mark && { mark },
        ...options.companions && { companions: options.companions },
        ...options.skipped && { skipped: options.skipped },
        ...metadata,
        bytes,
        stored,
        ...missingBlocks ? { missingBlocks } : {},
        ...unscheduled ? { unscheduled } : {},
        ...options.followsGap ? { followsGap: true } : {},
      },
      chunks,
      signal,
    );
  } catch (error) {
    // Free the space, or a full store would reject the next snapshot too. If this fails, a later snapshot cleans up.
    await removeSnapshot(store, id, signal).catch((cause) =>
      log.debug("cannot remove partial snapshot", { reason: String(cause) })
    );
    throw toCommandError(dbPath, error);
  } finally {
    for (const name of readdirSync(paths.folder)) {
      if (name.startsWith(`snapshot-${id}`)) await removeDatabaseGradually(join(paths.folder, name), clock, signal);
    }
  }
}

/** Returns the earliest time for an ID that sorts after every snapshot, including those stamped by a fast clock. */
async function earliestIdTime(store: Store, signal: AbortSignal): Promise<number> {
  const last = (await listManifestNames(store, signal)).at(-1);
  if (last === undefined || last < formatSnapshotId(new Date(), "")) return 0;
  const id = (await readManifests(store, signal)).manifests.at(-1)?.id ?? "";
  const time = Date.parse(id.replace(/^(\d{4})(\d\d)(\d\d)t(\d\d)(\d\d)(\d\d)(\d{3})z.*/, "$1-$2-$3T$4:$5:$6.$7Z"));
  return Number.isNaN(time) ? 0 : time + 1;
}

/** Formats a snapshot ID. IDs sort by time. */
function formatSnapshotId(time: Date, suffix: string): string {
  return `${time.toISOString().replace(/[-:.]/g, "").toLowerCase()}-${suffix}`;
}

/**
 * Compacts the clone. Returns the path to upload (`copy` or `to`) and the manifest fields that describe the database.
 */
async function prepareUpload(
  copy: string,
  to: string,
  isRebuilt: boolean,
  excluded: NodeStatus["excluded"],
  { clock, log, signal }: SnapshotOptions["runtime"] & Pick<SnapshotOptions, "signal">,
) {
  using _progress = new ProgressReporter({ clock, log }, () => ({ task: "compacting snapshot" }));
  const clone = openDatabase(copy);
  try {
    const tables = await scanTableStates(clone, cooperativeReads(copy, { clock, log }, signal));
    const metadata = { ...describeClone(clone, excluded), tables, lineage: readSnapshotLineage(clone, tables) };
    const hasRoom = readFreeBytes(dirname(to)) >= statSync(copy).size + RESERVED_BYTES;
    const { path, reason } = await compact(clone, to, metadata.emptied, isRebuilt, signal, hasRoom);
    if (reason !== undefined) log.warn(NOT_COMPACTED_WARNING, { reason });
    return { about: metadata, path };
  } finally {
    // Closing checkpoints the WAL, which makes the database file self-contained.
    clone.close();
  }
}

function describeClone(clone: Database, excluded: NodeStatus["excluded"]) {
  const [cursors, ahead] = [readPositions(clone), readAheadPositions(clone)];
  const shards = Array.from({ length: Number(readMetadata(clone, "shards") ?? cursors.size) }, (_, shard) => shard);
  const positions = shards.map((shard) => cursors.get(shard)?.sequence ?? 0);
  return {
    cluster: readMetadata(clone, "cluster") ?? null,
    positions,
    digests: shards.map((shard) => cursors.get(shard)?.digest ?? null),
    whole: positions.map((sequence, shard) => Math.max(sequence, ahead.get(shard)?.sequence ?? 0)),
    migrations: computeMigrationDigest(clone),
    settled: findInconsistency(clone) === undefined,
    emptied: listExcludedTables(clone, excluded),
    behind: readParkedTables(clone).map(({ table }) => table),
  };
}

function readSourceInfo(
  { dbPath }: NodePlace,
): Pick<Manifest, "node" | "journal" | "mode" | "gid"> & { readonly neededBytes: number } {
  using db = openDatabase(dbPath, { readOnly: true });
  try {
    const [journal, { bytes, usedBytes }] = [journalMode(db), readDatabaseSize(db)];
    // With a rollback journal, the pages are copied first and compacted afterward.
    const neededBytes = journal === "wal" ? usedBytes : bytes + usedBytes;
    const { mode, gid } = statSync(dbPath);
    const source = { journal, mode: HAS_MODES ? mode & READ_WRITE_BITS : PRIVATE_FILE_MODE, gid, neededBytes };
    if (hasInternalTables(db)) return { node: readMetadata(db, "id") ?? "", ...source };
    throw new MarmotError(
      `Cannot create a snapshot of ${dbPath}: Marmot has never run on this database. Start Marmot on it once, or copy the file instead.`,
      EXIT.refused,
    );
  } catch (error) {
    throw toCommandError(dbPath, error);
  }
}

/** Unlike `requireSpace`, this allows for chunks that are stored on the same disk as the copy. */
export function isShortOfSpace(folder: string, copyBytes: number): boolean {
  return readFreeBytes(folder) < 2 * copyBytes + Math.min(copyBytes, RESERVED_BYTES);
}

export function requireSpace({ dbPath, folder }: NodePlace, copyBytes: number): void {
  const [neededBytes, freeBytes] = [copyBytes + Math.min(copyBytes, RESERVED_BYTES), readFreeBytes(folder)];
  if (neededBytes <= freeBytes) return;
  throw new MarmotError(
    `Cannot create a snapshot of ${dbPath}: the disk is too full. A temporary copy and a reserve need ` +
      `${formatBytes(neededBytes)}, and ${formatBytes(freeBytes)} are free. Free some space. ` +
      "A broker keeps the history that an offline node or the backup still needs; see `marmot nodes`.",
    EXIT.database,
  );
}

/** @param isStarting true if the caller is the node, and has not begun a snapshot yet */
export function removeAbandonedTempFiles({ folder }: NodePlace, isStarting = false): void {
  for (const name of readdirSync(folder).filter((name) => TEMP_FILE_PATTERN.test(name))) {
    const path = join(folder, name);
    const modifiedAt = statSync(path, { throwIfNoEntry: false })?.mtimeMs ?? Infinity;
    const isFromLastRun = isStarting && name.includes(NODE_TAG);
    if (isFromLastRun || modifiedAt < Date.now() - ABANDONED_AFTER_MS) rmSync(path, { force: true });
  }
}

/** Records which backups belong together. */
async function describeSite(
  site: SiteLayout,
  runtime: SnapshotOptions["runtime"],
  signal: AbortSignal,
): Promise<Pick<Manifest, "site" | "members">> {
  const { main, named } = site;
  if (named) return { site: await retryDatabase(() => readDatabaseClusterId(main), main, runtime, signal) };
  const members = selectStarted(site).map(({ name }) => name);
  return members.length === 0 ? {} : { members };
}
