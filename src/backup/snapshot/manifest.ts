/** Defines the snapshot manifest and the layout of snapshots in a store. */
import { createHash } from "node:crypto";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import type { TableState } from "../../sqlite/copy/table_states.ts";

/** Increment this when older versions can no longer restore new snapshots. */
const FORMAT = 1;
const MANIFESTS = "snapshots";
const PIECES = "pieces";
const SUFFIX = ".json";
const READ_AT_ONCE = 8;

/**
 * Describes a snapshot. The manifest is written last and removed first, so only complete snapshots have one. The
 * property names are part of the stored format.
 */
export interface Manifest {
  readonly format: number;
  /** IDs sort in creation order. An ID begins with the creation time, unless the clock was set back. */
  readonly id: string;
  /** When the snapshot was started, in ISO 8601 format. The database was copied shortly afterward. */
  readonly time: string;
  /** The file name of the source database. */
  readonly database: string;
  /** The cluster ID, or null if the node had not joined a cluster yet. */
  readonly cluster: string | null;
  readonly node: string;
  /** The version of Marmot that created the snapshot. */
  readonly marmot: string;
  /** The source database's journal mode. */
  readonly journal: string;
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
  /** The baseline for table reports. Absent in older snapshots. */
  readonly tables?: readonly TableState[];
  /** Set if the snapshot was taken ahead of schedule because of a schema change or capture gap. */
  readonly unscheduled?: true;
}

/** An entry in a snapshot's chunk list, which is stored as JSON in file order. */
export interface Piece {
  /** The SHA-256 digest of the uncompressed chunk. */
  readonly digest: string;
  readonly bytes: number;
}

export function pieceName(id: string, place: number): string {
  return `${PIECES}/${id}/${String(place).padStart(6, "0")}`;
}

function listName(id: string): string {
  return `${PIECES}/${id}/list${SUFFIX}`;
}

export function digestOf(data: Uint8Array): string {
  return createHash("sha256").update(data).digest("hex");
}

/** Completes a snapshot by writing its chunk list and then its manifest. */
export async function writeManifest(
  store: Store,
  about: Omit<Manifest, "format" | "pieces" | "list">,
  pieces: readonly Piece[],
  signal: AbortSignal,
): Promise<Manifest> {
  const list = encoded(pieces);
  await store.put(listName(about.id), list, signal);
  const manifest: Manifest = { format: FORMAT, ...about, pieces: pieces.length, list: digestOf(list) };
  await store.put(manifestName(about.id), encoded(manifest), signal);
  return manifest;
}

/** Returns the file names of all manifests in the store, oldest first. */
export async function snapshotNames(store: Store, signal: AbortSignal): Promise<string[]> {
  return (await store.list(MANIFESTS, signal)).filter((name) => name.endsWith(SUFFIX));
}

export async function hasSnapshot(store: Store, id: string, signal: AbortSignal): Promise<boolean> {
  return await store.has(manifestName(id), signal);
}

/** Reads all manifests, oldest first. `unreadable` has an error message for each one that cannot be read. */
export async function readManifests(
  store: Store,
  signal: AbortSignal,
): Promise<{ readonly manifests: readonly Manifest[]; readonly unreadable: readonly string[] }> {
  const names = await snapshotNames(store, signal);
  const found: (Manifest | string | undefined)[] = [];
  for (let at = 0; at < names.length; at += READ_AT_ONCE) {
    const group = names.slice(at, at + READ_AT_ONCE).map((name) => readManifest(store, name, signal));
    found.push(...await Promise.all(group));
  }
  return {
    manifests: found.filter((one) => typeof one === "object"),
    unreadable: found.filter((one) => typeof one === "string"),
  };
}

/** Returns the manifest, an error message if it is unreadable, or undefined if it has been removed. */
async function readManifest(store: Store, name: string, signal: AbortSignal): Promise<Manifest | string | undefined> {
  const data = await store.get(`${MANIFESTS}/${name}`, signal);
  if (data === undefined) return undefined;
  const manifest = decoded<Manifest>(data);
  if (manifest?.format === FORMAT && manifest.id + SUFFIX === name) return manifest;
  const isNewer = typeof manifest?.format === "number" && manifest.format > FORMAT;
  const state = isNewer
    ? `it was written by a newer version (format ${manifest.format}), so upgrade Marmot`
    : "it is damaged";
  return `${MANIFESTS}/${name} cannot be read: ${state}`;
}

export async function readPieces(store: Store, manifest: Manifest, signal: AbortSignal): Promise<readonly Piece[]> {
  const data = await store.get(listName(manifest.id), signal);
  const pieces = data === undefined || digestOf(data) !== manifest.list ? undefined : decoded<readonly Piece[]>(data);
  if (pieces !== undefined) return pieces;
  throw damaged(store, manifest.id, `${listName(manifest.id)} is ${data === undefined ? "missing" : "damaged"}`);
}

/** Removes a snapshot, manifest first. If interrupted, `removeUnfinishedSnapshots` deletes the remaining chunks. */
export async function removeSnapshot(store: Store, id: string, signal: AbortSignal): Promise<void> {
  await store.remove(manifestName(id), signal);
  for (const name of await store.list(`${PIECES}/${id}`, signal)) await store.remove(`${PIECES}/${id}/${name}`, signal);
  // This also removes the directory if it contained only a temporary file.
  await store.remove(listName(id), signal);
}

/** Removes chunks that have no manifest. Skips IDs from `since` onward, which may still be uploading. */
export async function removeUnfinished(store: Store, since: string, signal: AbortSignal): Promise<void> {
  const begun = await store.list(PIECES, signal);
  const finished = new Set(await store.list(MANIFESTS, signal));
  for (const id of begun) if (id < since && !finished.has(id + SUFFIX)) await removeSnapshot(store, id, signal);
}

export function damaged(store: Store, id: string, reason: string): MarmotError {
  return new MarmotError(
    `Cannot restore snapshot ${id} from ${store.description}: ${reason}. Run \`marmot snapshots\` ` +
      "and choose another snapshot.",
    EXIT.refused,
  );
}

function manifestName(id: string): string {
  return `${MANIFESTS}/${id}${SUFFIX}`;
}

function encoded(value: unknown): Uint8Array {
  return new TextEncoder().encode(JSON.stringify(value));
}

/** Parses JSON. Returns undefined if the data is invalid. */
function decoded<T>(data: Uint8Array): T | undefined {
  try {
    return JSON.parse(new TextDecoder().decode(data));
  } catch {
    return undefined;
  }
}
