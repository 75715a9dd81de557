/** What a store says of a snapshot, and where its parts are. */
import { createHash } from "node:crypto";
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import type { TableState } from "../../sqlite/copy/table_states.ts";

/** Raised when an older Marmot could not restore what this one stores */
const FORMAT = 1;
const MANIFESTS = "snapshots";
const PIECES = "pieces";
const SUFFIX = ".json";
/** Manifests that are read at once */
const READ_AT_ONCE = 8;

/** One snapshot. It is written last: a snapshot without it is one that was not finished, or is being removed. */
export interface Manifest {
  readonly format: number;
  /** IDs sort in creation order. An ID begins with the time, unless the clock was set back */
  readonly id: string;
  /** ISO 8601: its database is that of a moment right after it */
  readonly time: string;
  /** name of the database file it was made from */
  readonly database: string;
  /** ids of the cluster (null before it had one) and of the node */
  readonly cluster: string | null;
  readonly node: string;
  /** the version that made it */
  readonly marmot: string;
  readonly journal: string;
  /** of the database; of all pieces as they are stored */
  readonly bytes: number;
  readonly stored: number;
  readonly pieces: number;
  /** sha256 of the list of pieces */
  readonly list: string;
  /** last sequence of each shard, in order, that the node had applied */
  readonly positions: readonly number[];
  /**
   * last sequences of what was pending on the node, or half applied, when it was copied: what follows the snapshot must be laid on
   * it up to there. Older ones don't say so, and are restored alone
   */
  readonly whole?: readonly number[];
  /** equal to that of a node with the same schema and migrations; older ones don't say it */
  readonly migrations?: string;
  /** it is the state of the streams at its positions: a node that heals can take it; older ones don't say it */
  readonly settled?: boolean;
  /** tables stored without rows: those the user excluded and, in older snapshots, all unreplicated tables */
  readonly emptied: readonly string[];
  /** tables that lacked changes of other nodes, which waited for a migration */
  readonly behind: readonly string[];
  /** the baseline for table reports; absent in older snapshots */
  readonly tables?: readonly TableState[];
  /** taken ahead of schedule because of a schema change or capture gap */
  readonly unscheduled?: true;
}

/** A part of the database file, in order. */
export interface Piece {
  /** sha256 of its content, uncompressed */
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

/** The last step of making a snapshot. */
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

/** Names of all that the store lists as snapshots. */
export async function snapshotNames(store: Store, signal: AbortSignal): Promise<string[]> {
  return (await store.list(MANIFESTS, signal)).filter((name) => name.endsWith(SUFFIX));
}

export async function hasSnapshot(store: Store, id: string, signal: AbortSignal): Promise<boolean> {
  return await store.has(manifestName(id), signal);
}

/** Reads all snapshots of a store, the oldest first, and says of others why they can't be read. */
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

/** @returns undefined if it was removed meanwhile, a text if it can't be read */
async function readManifest(store: Store, name: string, signal: AbortSignal): Promise<Manifest | string | undefined> {
  const data = await store.get(`${MANIFESTS}/${name}`, signal);
  if (data === undefined) return undefined;
  const manifest = decoded<Manifest>(data);
  if (manifest?.format === FORMAT && manifest.id + SUFFIX === name) return manifest;
  const isNewer = typeof manifest?.format === "number" && manifest.format > FORMAT;
  const state = isNewer ? `a newer Marmot made it (format ${manifest.format}), so update this one` : "it is damaged";
  return `${MANIFESTS}/${name} can't be read: ${state}`;
}

export async function readPieces(store: Store, manifest: Manifest, signal: AbortSignal): Promise<readonly Piece[]> {
  const data = await store.get(listName(manifest.id), signal);
  const pieces = data === undefined || digestOf(data) !== manifest.list ? undefined : decoded<readonly Piece[]>(data);
  if (pieces !== undefined) return pieces;
  throw damaged(store, manifest.id, `${listName(manifest.id)} is ${data === undefined ? "missing" : "damaged"}`);
}

/** Removes it so that it is never there by half: what is left after an interruption is removed by removeUnfinished. */
export async function removeSnapshot(store: Store, id: string, signal: AbortSignal): Promise<void> {
  await store.remove(manifestName(id), signal);
  for (const name of await store.list(`${PIECES}/${id}`, signal)) await store.remove(`${PIECES}/${id}/${name}`, signal);
  // where only half a piece was left, this takes the folder along
  await store.remove(listName(id), signal);
}

/** Removes what belongs to no snapshot, and to none that was begun after `since` (an id): somebody may be making that one. */
export async function removeUnfinished(store: Store, since: string, signal: AbortSignal): Promise<void> {
  const begun = await store.list(PIECES, signal);
  const finished = new Set(await store.list(MANIFESTS, signal));
  for (const id of begun) if (id < since && !finished.has(id + SUFFIX)) await removeSnapshot(store, id, signal);
}

export function damaged(store: Store, id: string, reason: string): MarmotError {
  return new MarmotError(
    `Cannot restore the snapshot ${id} in ${store.description}: ${reason}. Restore another one: \`marmot snapshots\` ` +
      "lists them.",
    EXIT.refused,
  );
}

function manifestName(id: string): string {
  return `${MANIFESTS}/${id}${SUFFIX}`;
}

function encoded(value: unknown): Uint8Array {
  return new TextEncoder().encode(JSON.stringify(value));
}

/** @returns undefined for what is no JSON */
function decoded<T>(data: Uint8Array): T | undefined {
  try {
    return JSON.parse(new TextDecoder().decode(data));
  } catch {
    return undefined;
  }
}
