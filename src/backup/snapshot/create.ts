/** Creates a snapshot of a live database and uploads it to a store. */
import { readdirSync, rmSync, statSync } from "node:fs";
import { basename, join } from "node:path";
import { CLONED, cloneDatabase } from "./clone.ts";
import type { Database } from "../../core/database_interface.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { commandProblem, findDatabase, type NodePlace, removeBesideWriters } from "../../state/data_directory.ts";
import { retryDatabase } from "../../sqlite/driver/retry.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { compact, localTables } from "../../sqlite/copy/compact.ts";
import { digestOfMigrations } from "../../sqlite/copy/content_digest.ts";
import { readAhead, readPositions } from "../../sqlite/metadata/cursors.ts";
import { hasOwnTables, readFact } from "../../sqlite/catalog/internal_tables.ts";
import { readParked } from "../../sqlite/metadata/parked_changes.ts";
import { journalMode } from "../../sqlite/driver/pragmas.ts";
import { lastStatus, type NodeStatus } from "../../state/status.ts";
import type { Store } from "../../core/store_interface.ts";
import { whyUnsettled } from "../../sqlite/metadata/resync_state.ts";
import { VERSION } from "../../core/version.ts";
import { hex } from "../../wire/bytes.ts";
import {
  type Manifest,
  readManifests,
  removeSnapshot,
  removeUnfinished,
  snapshotNames,
  writeManifest,
} from "./manifest.ts";
import { scanTableStates } from "../../sqlite/copy/table_states.ts";
import { cooperativeReads } from "./table_watcher.ts";
import { storePieces } from "./chunks.ts";

const DRAFT = /^snapshot-.*\.db/;
/** Temporary files and unfinished uploads older than this are assumed to belong to a killed process. */
const ABANDONED_MS = 24 * 60 * 60 * 1_000;
const UNCOMPACTED =
  "cannot compact the snapshot without the application's functions or collations; it may contain deleted rows";

export interface SnapshotOptions {
  readonly dbPath: string;
  readonly store: Store;
  readonly runtime: Pick<Runtime, "clock" | "log" | "random">;
  readonly signal: AbortSignal;
  /** Throttles the upload. It takes several times as long, but interferes less with other work. */
  readonly isGentle?: boolean;
  /** See `Manifest.unscheduled`. */
  readonly unscheduled?: boolean;
}

/**
 * Clones, compacts and uploads the database, and returns the new snapshot's manifest.
 * @throws MarmotError. A partially uploaded snapshot is never visible in the store.
 */
export async function makeSnapshot(
  { dbPath, store, runtime, signal, isGentle = false, unscheduled = false }: SnapshotOptions,
): Promise<Manifest> {
  const { clock, log, random } = runtime;
  const place = findDatabase(dbPath, false);
  // With a rollback journal, an application's lock also blocks readers.
  const { node, journal } = await retryDatabase(() => sourceOf(place), dbPath, runtime, signal);
  removeAbandoned(place);
  await removeUnfinished(store, snapshotId(new Date(Date.now() - ABANDONED_MS), ""), signal);
  const earliest = await earliestIdTime(store, signal);
  const time = new Date();
  const id = snapshotId(new Date(Math.max(time.getTime(), earliest)), hex(random.bytes(3)));
  const [copy, compacted] = ["copy", "whole"].map((kind) => join(place.folder, `snapshot-${id}.${kind}.db`)) as [
    string,
    string,
  ];
  try {
    const isRebuilt = await cloneDatabase({
      from: place.dbPath,
      to: copy,
      log: quiet(log),
      clock,
      signal,
      isStep: true,
    });
    const excluded = lastStatus(place)?.excluded ?? [];
    const { about, path } = await prepare(copy, compacted, isRebuilt, excluded, { ...runtime, signal });
    if (path !== copy) await removeBesideWriters(copy, clock, signal);
    const bytes = statSync(path).size;
    const { pieces, stored } = await storePieces(path, bytes, id, { store, clock, log, signal }, isGentle);
    const made = { id, time: time.toISOString(), database: basename(place.dbPath), node, marmot: VERSION, journal };
    return await writeManifest(
      store,
      { ...made, ...about, bytes, stored, ...unscheduled ? { unscheduled } : {} },
      pieces,
      signal,
    );
  } catch (error) {
    // Free the space, or a full store would reject the next snapshot too. If this fails, a later snapshot cleans up.
    await removeSnapshot(store, id, signal).catch((cause) =>
      log.debug("cannot remove partial snapshot", { reason: String(cause) })
    );
    throw commandProblem(dbPath, error);
  } finally {
    for (const name of readdirSync(place.folder)) {
      if (name.startsWith(`snapshot-${id}`)) await removeBesideWriters(join(place.folder, name), clock, signal);
    }
  }
}

/** Returns the earliest time for an ID that sorts after every snapshot, including those stamped by a fast clock. */
async function earliestIdTime(store: Store, signal: AbortSignal): Promise<number> {
  const last = (await snapshotNames(store, signal)).at(-1);
  if (last === undefined || last < snapshotId(new Date(), "")) return 0;
  const id = (await readManifests(store, signal)).manifests.at(-1)?.id ?? "";
  const time = Date.parse(id.replace(/^(\d{4})(\d\d)(\d\d)t(\d\d)(\d\d)(\d\d)(\d{3})z.*/, "$1-$2-$3T$4:$5:$6.$7Z"));
  return Number.isNaN(time) ? 0 : time + 1;
}

/** Formats a snapshot ID. IDs sort by time. */
function snapshotId(time: Date, mark: string): string {
  return `${time.toISOString().replace(/[-:.]/g, "").toLowerCase()}-${mark}`;
}

/**
 * Compacts the clone. Returns the path to upload (`copy` or `to`) and the manifest fields that describe the database.
 */
async function prepare(
  copy: string,
  to: string,
  isRebuilt: boolean,
  excluded: NodeStatus["excluded"],
  { clock, log, signal }: SnapshotOptions["runtime"] & Pick<SnapshotOptions, "signal">,
) {
  const clone = openDatabase(copy);
  try {
    const tables = await scanTableStates(clone, cooperativeReads(copy, { clock, log }, signal));
    const about = { ...describe(clone, excluded), tables };
    const { path, reason } = await compact(clone, to, about.emptied, isRebuilt, signal);
    if (reason !== undefined) log.warn(UNCOMPACTED, { reason });
    return { about, path };
  } finally {
    // Closing checkpoints the WAL, which makes the database file self-contained.
    clone.close();
  }
}

function describe(clone: Database, excluded: NodeStatus["excluded"]) {
  const [cursors, ahead] = [readPositions(clone), readAhead(clone)];
  const shards = Array.from({ length: Number(readFact(clone, "shards") ?? cursors.size) }, (_, shard) => shard);
  const positions = shards.map((shard) => cursors.get(shard)?.sequence ?? 0);
  return {
    cluster: readFact(clone, "cluster") ?? null,
    positions,
    whole: positions.map((sequence, shard) => Math.max(sequence, ahead.get(shard)?.sequence ?? 0)),
    migrations: digestOfMigrations(clone),
    settled: whyUnsettled(clone) === undefined,
    emptied: localTables(clone, excluded),
    behind: readParked(clone).map(({ table }) => table),
  };
}

function sourceOf({ dbPath }: NodePlace): Pick<Manifest, "node" | "journal"> {
  const db = openDatabase(dbPath, { readOnly: true });
  try {
    if (hasOwnTables(db)) return { node: readFact(db, "id") ?? "", journal: journalMode(db) };
    throw new MarmotError(
      `Cannot create a snapshot of ${dbPath}: Marmot has never run on this database. Start Marmot on it once, or copy the file instead.`,
      EXIT.refused,
    );
  } catch (error) {
    throw commandProblem(dbPath, error);
  } finally {
    db.close();
  }
}

function removeAbandoned({ folder }: NodePlace): void {
  for (const name of readdirSync(folder).filter((name) => DRAFT.test(name))) {
    const path = join(folder, name);
    const made = statSync(path, { throwIfNoEntry: false })?.mtimeMs ?? Infinity;
    if (made < Date.now() - ABANDONED_MS) rmSync(path, { force: true });
  }
}

/** Demotes the clone's completion message to debug level. Messages about waiting are still logged. */
function quiet(log: Log): Log {
  return {
    debug: (message, fields) => log.debug(message, fields),
    info: (message, fields) => message === CLONED ? log.debug(message, fields) : log.info(message, fields),
    warn: (message, fields) => log.warn(message, fields),
    error: (message, fields) => log.error(message, fields),
  };
}
