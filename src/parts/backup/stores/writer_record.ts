/**
 * Records which copy of a cluster writes its backup. A cloned server has the same cluster and node IDs as the original,
 * but its own broker. Each record is therefore entered in the registry before it is written to the store: a record
 * that the registry does not know was written by another copy.
 */
import * as v from "valibot";
import { EXIT, MarmotError } from "../../../core/errors.ts";
import type { Store } from "../../../core/store_interface.ts";
import { jsonKey, type KeyValueRegistry } from "../../../core/registry_client.ts";

const STORE_FOLDER = "writers";
const REGISTRY_KEY = jsonKey<RegistryEntry>("store-writers", { sessions: [] });
/** Past sessions are kept so that an older copy of the store is still recognized. */
const MAX_SESSIONS = 100;

const recordSchema = v.object({
  /** Random ID of the writing process, and the number of records it has written. */
  session: v.string(),
  counter: v.number(),
  node: v.string(),
  /** Host name and database path. */
  location: v.string(),
  /** Times of the cluster's first record and of this record, in milliseconds since 1970. */
  since: v.number(),
  time: v.number(),
  /** The cluster writes nothing and renews the record rarely, but promptly if the flag is cleared. */
  idle: v.optional(v.boolean()),
  /** The archive's watermark, which would otherwise cost an idle cluster a second write. */
  watermark: v.optional(v.object({ time: v.number(), positions: v.pipe(v.array(v.number()), v.readonly()) })),
  /** The IDs of the brokers and clusters from which a node has taken over. A standalone broker's node must stop. */
  replacedBrokers: v.optional(v.array(v.string())),
});

export type WriterRecord = v.InferOutput<typeof recordSchema>;

interface RegistryEntry {
  readonly sessions: readonly Pick<WriterRecord, "session" | "counter">[];
  /** Another copy was seen running. This copy must not take over when that one stops. */
  readonly fenced?: true;
}

/** Returns undefined if the record is missing or damaged; the next renewal replaces it. */
export async function readWriter(
  store: Store,
  cluster: string,
  signal: AbortSignal,
): Promise<WriterRecord | undefined> {
  const data = await store.get(`${STORE_FOLDER}/${cluster}`, signal);
  const parsed = v.safeParse(v.pipe(v.string(), v.parseJson(), recordSchema), new TextDecoder().decode(data));
  return parsed.success ? parsed.output : undefined;
}

/** Replaces the record in the store, which makes the registry's copy of the cluster the writer. */
export async function recordWriter(
  { store, cluster, registry }: {
    readonly store: Store;
    readonly cluster: string;
    readonly registry: KeyValueRegistry;
  },
  writer: Omit<WriterRecord, "since" | "time">,
  previous: WriterRecord | undefined,
  signal: AbortSignal,
): Promise<void> {
  const { session, counter } = writer;
  await REGISTRY_KEY.update(registry, ({ sessions }) => {
    // The previous session must stay known in case the write to the store fails.
    const others = sessions.filter((other, index) =>
      other.session !== session && (index < MAX_SESSIONS || other.session === previous?.session)
    );
    return { sessions: [{ session, counter }, ...others] };
  });
  const time = Date.now();
  const replaced = [...new Set([...previous?.replacedBrokers ?? [], ...writer.replacedBrokers ?? []])];
  const replacedBrokers = replaced.length > 0 ? replaced : undefined;
  await putRecord(store, cluster, { ...writer, since: previous?.since ?? time, time, replacedBrokers }, signal);
}

/**
 * Records that a stopped node has taken over from a broker. No registry knows this record, so it also ends the backups
 * of that broker's node.
 */
export async function announceTakeover(
  store: Store,
  cluster: string,
  brokerId: string,
  writer: Pick<WriterRecord, "node" | "location">,
  signal: AbortSignal,
): Promise<void> {
  const [previous, time] = [await readWriter(store, cluster, signal), Date.now()];
  if (previous?.replacedBrokers?.includes(brokerId)) return;
  const replacedBrokers = [...previous?.replacedBrokers ?? [], brokerId];
  const record = { since: time, ...previous, ...writer, session: brokerId, counter: 0, time, replacedBrokers };
  await putRecord(store, cluster, record, signal);
}

/** Returns true if no running node has written the record since the takeover from this broker. */
export function predatesTakeover({ session, replacedBrokers = [] }: WriterRecord, brokerId: string): boolean {
  return session === brokerId || !replacedBrokers.includes(brokerId);
}

/** Asks an idle writer to show that it is still running, by clearing the flag in its record. */
export function wakeWriter(store: Store, cluster: string, record: WriterRecord, signal: AbortSignal): Promise<void> {
  return putRecord(store, cluster, { ...record, idle: false }, signal);
}

function putRecord(store: Store, cluster: string, record: WriterRecord, signal: AbortSignal): Promise<void> {
  return store.put(`${STORE_FOLDER}/${cluster}`, new TextEncoder().encode(JSON.stringify(record)), signal);
}

/** Lets the next node that starts become the writer. */
export function removeWriter(store: Store, cluster: string, signal: AbortSignal): Promise<void> {
  return store.remove(`${STORE_FOLDER}/${cluster}`, signal);
}

export async function isKnownWriter(registry: KeyValueRegistry, record: WriterRecord): Promise<boolean> {
  const { sessions } = await REGISTRY_KEY.get(registry);
  return sessions.some(({ session, counter }) => session === record.session && counter >= record.counter);
}

export async function isFenced(registry: KeyValueRegistry): Promise<boolean> {
  return (await REGISTRY_KEY.get(registry)).fenced === true;
}

export async function markFenced(registry: KeyValueRegistry): Promise<void> {
  await REGISTRY_KEY.update(registry, (entry) => entry.fenced ? undefined : { ...entry, fenced: true });
}

export function otherWriterError(store: Store, { location }: WriterRecord): MarmotError {
  return new MarmotError(
    `Cannot back up to ${store.description}: another copy of this cluster (${location}) has written to it. If this ` +
      "server is a clone, give it its own --store. If it replaces that copy, run `marmot snapshot --force` here.",
    EXIT.conflict,
  );
}
