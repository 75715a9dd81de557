/** Defines the snapshot manifest and the layout of snapshots in a store. */
import { EXIT, MarmotError } from "../core/errors.ts";
import { sha256Hex } from "../core/sha256.ts";
import type { Store } from "../core/store_interface.ts";
import type { Lineage } from "../schema/lineage.ts";
import type { TableState } from "../sqlite/copy/table_states.ts";
import { CHANGED_PATHS_TABLE } from "../core/table_filter.ts";
import { decodeJson, encodeJson } from "../wire/bytes.ts";

/** Increment this when older versions can no longer restore new snapshots. */
const FORMAT_VERSION = 1;
const MANIFESTS_DIRECTORY = "snapshots";
export const CHUNKS_DIRECTORY = "pieces";
const SUFFIX = ".json";
/** An ID becomes part of local file names, and a store can list any name. */
const PATH_PATTERN = /[/\\\0]|^\.*$/;
const READ_CONCURRENCY = 8;

/**
 * Describes a snapshot. The manifest is written last and removed first, so only complete snapshots have one. The
 * property names are part of the stored format.
 */
export interface Manifest {
  readonly format: number;
  /** IDs sort in creation order. An ID begins with the creation time, unless the clock was set back. */
  readonly id: string;
  /** When the copy was complete, in ISO 8601. The snapshot contains no later write. */
  readonly time: string;
  /** When copying began. The snapshot contains every earlier write. Older snapshots store this value in `time`. */
  readonly startedAt?: string;
  /** The file name of the source database. */
  readonly database: string;
  /** The cluster ID, or null if the node had not joined a cluster yet. */
  readonly cluster: string | null;
  /** For an auxiliary of a site, the cluster ID of the main database. */
  readonly site?: string | undefined;
  /** For the main database of a site, the names of the others. */
  readonly members?: readonly string[];
  /** Absent for a single database, without a broker, and in older snapshots. */
  readonly mark?: SiteMark | undefined;
  /** For the main database before a rollback of its site, the snapshots of the others. They are restored with it. */
  readonly companions?: readonly { readonly name: string; readonly id: string }[] | undefined;
  readonly node: string;
  /** The version of Marmot that created the snapshot. */
  readonly marmot: string;
  /** The source database's journal mode. */
  readonly journal: string;
  /** The permission bits of the source database's file. Absent in older snapshots. */
  readonly mode?: number;
  /** The group ID of that file. Since version 0.14. */
  readonly gid?: number;
  /** The size of the database file. */
  readonly bytes: number;
  /** The total compressed size of the chunks, in bytes. */
  readonly stored: number;
  /** The number of chunks. */
  readonly pieces: number;
  /** The SHA-256 digest of the chunk list. */
  readonly list: string;
  /** The last sequence that the node had applied on each shard. */
  readonly positions: readonly number[];
  /** Identifies the messages at `positions`, whose sequences a takeover can use again. Absent in older snapshots. */
  readonly digests?: readonly (string | null)[];
  /**
   * The sequence on each shard that covers the changes that were pending or partially applied during the copy. Replay
   * must continue at least this far. Absent in older snapshots, which are restored without replay.
   */
  readonly whole?: readonly number[];
  /** A digest of the schema and migration history. Absent in older snapshots. */
  readonly migrations?: string;
  /**
   * Whether the data matches the streams at `positions`, so that a node can resync from it. Absent in older snapshots.
   */
  readonly settled?: boolean;
  /** Tables stored without rows: user-excluded tables and, in older snapshots, all unreplicated tables. */
  readonly emptied: readonly string[];
  /** Tables that were missing remote changes, which were parked until a migration. */
  readonly behind: readonly string[];
  /** The number of blocks of uploads that neither the store nor any running node had. Absent if there are none. */
  readonly missingBlocks?: number;
  /** The baseline for table reports. Absent in older snapshots. */
  readonly tables?: readonly TableState[];
  /** Shows which later migrations a replay can repeat. Absent unless the snapshot has the cluster schema. */
  readonly lineage?: Lineage | undefined;
  /** Set if the snapshot was taken by a command, or ahead of schedule because the archive lacks a change. */
  readonly unscheduled?: true;
  /** Set if the archive had no earlier snapshot to continue from. */
  readonly followsGap?: true | undefined;
  /** How many scheduled snapshots were skipped before this one, and the ID of the snapshot before them. */
  readonly skipped?: { readonly count: number; readonly base: string } | undefined;
}

/** An entry in a snapshot's chunk list, which is stored as JSON in file order. */
export interface Chunk {
  /** The SHA-256 digest of the uncompressed chunk. */
  readonly digest: string;
  readonly bytes: number;
}

export function chunkName(id: string, index: number): string {
  return `${CHUNKS_DIRECTORY}/${id}/${String(index).padStart(6, "0")}`;
}

function chunkListName(id: string): string {
  return `${CHUNKS_DIRECTORY}/${id}/list${SUFFIX}`;
}

/** Completes a snapshot by writing its chunk list and then its manifest. */
export async function writeManifest(
  store: Store,
  metadata: Omit<Manifest, "format" | "pieces" | "list">,
  chunks: readonly Chunk[],
  signal: AbortSignal,
): Promise<Manifest> {
  const list = encodeJson(chunks);
  await store.put(chunkListName(metadata.id), list, signal);
  const manifest: Manifest = { format: FORMAT_VERSION, ...metadata, pieces: chunks.length, list: sha256Hex(list) };
  await store.put(manifestName(metadata.id), encodeJson(manifest), signal);
  return manifest;
}

/** Returns the file names of all manifests in the store, oldest first. */
export async function listManifestNames(store: Store, signal: AbortSignal): Promise<string[]> {
  return (await store.list(MANIFESTS_DIRECTORY, signal)).filter((name) => name.endsWith(SUFFIX));
}

export async function hasSnapshot(store: Store, id: string, signal: AbortSignal): Promise<boolean> {
  return await store.has(manifestName(id), signal);
}

/** The list is written after the chunks, so a copy of the store that has it has them too. */
export async function hasChunkList(store: Store, id: string, signal: AbortSignal): Promise<boolean> {
  return await store.has(chunkListName(id), signal);
}

/** Reads all manifests, oldest first. `unreadable` has an error message for each one that cannot be read. */
export async function readManifests(
  store: Store,
  signal: AbortSignal,
): Promise<{ readonly manifests: readonly Manifest[]; readonly unreadable: readonly string[] }> {
  const names = await listManifestNames(store, signal);
  const found: (Manifest | string | undefined)[] = [];
  for (let index = 0; index < names.length; index += READ_CONCURRENCY) {
    const group = names.slice(index, index + READ_CONCURRENCY).map((name) => readManifest(store, name, signal));
    found.push(...await Promise.all(group));
  }
  return {
    manifests: found.filter((result) => typeof result === "object"),
    unreadable: found.filter((result) => typeof result === "string"),
  };
}

/** Returns the manifest, an error message if it is unreadable, or undefined if it has been removed. */
async function readManifest(store: Store, name: string, signal: AbortSignal): Promise<Manifest | string | undefined> {
  const data = await store.get(`${MANIFESTS_DIRECTORY}/${name}`, signal);
  if (data === undefined) return undefined;
  const manifest = decodeJson<Manifest>(data);
  if (manifest?.format === FORMAT_VERSION && manifest.id + SUFFIX === name && !PATH_PATTERN.test(manifest.id)) {
    return manifest;
  }
  const isNewer = typeof manifest?.format === "number" && manifest.format > FORMAT_VERSION;
  const reason = isNewer
    ? `it was written by a newer version (format ${manifest.format}), so upgrade Marmot`
    : "it is damaged";
  return `${MANIFESTS_DIRECTORY}/${name} cannot be read: ${reason}`;
}

/** Reads one manifest without listing the store. @throws MarmotError (refused) */
export async function requireManifest(store: Store, id: string, signal: AbortSignal): Promise<Manifest> {
  const found = await readManifest(store, id + SUFFIX, signal);
  if (typeof found === "object") return found;
  throw damagedSnapshotError(store, id, found ?? "it has been removed");
}

export async function readChunkList(store: Store, manifest: Manifest, signal: AbortSignal): Promise<readonly Chunk[]> {
  const data = await store.get(chunkListName(manifest.id), signal);
  const chunks = data === undefined || sha256Hex(data) !== manifest.list
    ? undefined
    : decodeJson<readonly Chunk[]>(data);
  if (chunks !== undefined) return chunks;
  throw damagedSnapshotError(
    store,
    manifest.id,
    `${chunkListName(manifest.id)} is ${data === undefined ? "missing" : "damaged"}`,
  );
}

/** Removes a snapshot, manifest first. If interrupted, `removeUnfinishedSnapshots` deletes the remaining chunks. */
export async function removeSnapshot(store: Store, id: string, signal: AbortSignal): Promise<void> {
  await store.remove(manifestName(id), signal);
  for (const name of await store.list(`${CHUNKS_DIRECTORY}/${id}`, signal)) {
    await store.remove(`${CHUNKS_DIRECTORY}/${id}/${name}`, signal);
  }
  // This also removes the directory if it contained only a temporary file.
  await store.remove(chunkListName(id), signal);
}

/** Removes chunks that have no manifest. Skips IDs from `since` onward, which may still be uploading. */
export async function removeUnfinishedSnapshots(store: Store, since: string, signal: AbortSignal): Promise<void> {
  const started = await store.list(CHUNKS_DIRECTORY, signal);
  const finished = new Set(await store.list(MANIFESTS_DIRECTORY, signal));
  for (const id of started) if (id < since && !finished.has(id + SUFFIX)) await removeSnapshot(store, id, signal);
}

export class SnapshotDamagedError extends MarmotError {}

export function damagedSnapshotError(store: Store, id: string, reason: string): MarmotError {
  return new SnapshotDamagedError(
    `Cannot restore snapshot ${id} from ${store.description}: ${reason}. Run \`marmot snapshots\` ` +
      "and choose another snapshot.",
    EXIT.refused,
    { cause: reason },
  );
}

function manifestName(id: string): string {
  return `${MANIFESTS_DIRECTORY}/${id}${SUFFIX}`;
}

/** Stored as JSON in segments and manifests. It is read after their content, so it covers all that they depend on. */
export interface SiteMark {
  /** In milliseconds since the epoch, on the archive's timeline. */
  readonly time: number;
  readonly others: readonly {
    readonly name: string;
    /** For each shard, a sequence that no change followed at that time. Null if the streams did not answer. */
    readonly positions: readonly number[] | null;
    /** The time of that database's watermark, if it had one. Since 0.14. */
    readonly archivedUntil?: number | undefined;
  }[];
}

export function describeOmissions({ emptied, behind }: Manifest): string[] {
  const notes: string[] = [];
  if (emptied.some((table) => table !== CHANGED_PATHS_TABLE)) {
    notes.push(`These tables are not replicated and are empty in the snapshot: ${emptied.join(", ")}`);
  }
  if (behind.length > 0) {
    notes.push(`These tables lack changes from other nodes that were waiting for a migration: ${behind.join(", ")}`);
  }
  return notes;
}
