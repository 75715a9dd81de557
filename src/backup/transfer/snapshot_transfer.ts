/**
 * Implements both sides of a snapshot transfer. The requesting node posts a request in the registry. A running node,
 * the donor, responds with the ID of a cached snapshot or of a new one that it has uploaded to the broker.
 */
import type { Broker, Registry } from "../../core/broker_interface.ts";
import { BrokerUnreachableError, errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { digestOfMigrations } from "../../sqlite/copy/content_digest.ts";
import { isCopyNoticed } from "../../sqlite/copy/online_copy.ts";
import { readFact } from "../../sqlite/catalog/internal_tables.ts";
import type { NodeStatus } from "../../state/status.ts";
import type { Store } from "../../core/store_interface.ts";
import { retryBroker } from "../../core/retry.ts";
import { withHeartbeat } from "../../core/heartbeat.ts";
import { jsonKey, runWatchLoop, supportsWatch } from "../../core/registry_client.ts";
import { hex } from "../../wire/bytes.ts";
import { makeSnapshot } from "../snapshot/create.ts";
import { readManifests, removeSnapshot } from "../snapshot/manifest.ts";
import { newestFor } from "../snapshot/broker_cache.ts";

const KEY = jsonKey<Request | undefined>("handover", undefined);
/** How often the donor updates the request while it creates a snapshot. */
const BEAT_MS = 3_000;
/** How often the requesting node reads the request. */
const LOOK_MS = 250;
/** How long the requesting node tolerates an unresponsive broker, which may be storing the snapshot or restarting. */
export const SILENT_MS = 120_000;
/** A request that has not changed for this long is posted again. */
const PATIENCE_MS = 4 * BEAT_MS;
/** A node waits this long for a better donor if it has parked changes or if copying would block its applications. */
const AFTER_YOU_MS = 2_000;
/** A donor releases the request after lagging for this many consecutive heartbeats. */
const LATE_BEATS = 4;
/** How often a lagging node checks whether it has caught up. */
const CATCH_UP_MS = 1_000;
/** The broker retains the new snapshot and the previous one, which another node may still be downloading. */
const KEEP = 2;

/** The registry entry for a transfer. The property names are part of the stored format. */
interface Request {
  readonly id: string;
  /** Allows a cached snapshot that includes at least these sequences. Older versions omit it. */
  readonly from?: readonly number[];
  /** The donor's node ID. */
  readonly giver?: string;
  /** The donor's heartbeat counter. */
  readonly beats?: number;
  /** The snapshot's ID, set once the snapshot can be downloaded. */
  readonly snapshot?: string;
  /** Whether the snapshot comes from the broker's cache instead of being created for this request. */
  readonly isKept?: boolean;
  /** The donor's error message if it could not create a snapshot. */
  readonly refusal?: string;
}

export interface Giver {
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  status(): Pick<NodeStatus, "id" | "connected" | "shards" | "parked">;
}

/** Serves snapshot requests. Resolves once the signal is aborted and any request in progress has ended. */
export async function giveDatabase(broker: Broker, giver: Giver, make = makeSnapshot): Promise<void> {
  const { registry, handover } = broker;
  const { signal, runtime: { log } } = giver;
  if (!supportsWatch(registry) || handover === undefined) return;
  await runWatchLoop(registry, {
    keys: [KEY],
    signal,
    handle: () => answer(broker, handover, giver, make),
    onError: (error) => log.warn("cannot serve snapshot request", { reason: errorMessage(error) }),
  });
}

async function answer(broker: Broker, store: Store, giver: Giver, make: typeof makeSnapshot): Promise<void> {
  const { registry } = broker;
  const { runtime: { clock, log }, signal } = giver;
  let request = await KEY.get(registry);
  // A lagging node cannot read back its pending changes yet, so let another node claim the request first.
  while (request !== undefined && request.giver === undefined && isCatchingUp(giver)) {
    await clock.sleep(CATCH_UP_MS, signal);
    request = await KEY.get(registry);
  }
  if (request === undefined || request.giver !== undefined || standsStill(giver)) return;
  const { id: nodeId, parked } = giver.status();
  if (parked.length > 0 || isCopyNoticed(giver.dbPath)) await clock.sleep(AFTER_YOU_MS, signal);
  // A new snapshot also satisfies requests made while it was being created. Other responses apply to one request ID.
  const tell = (news: Partial<Request>, only?: string) =>
    KEY.update(registry, (now) => {
      const isOurs = now !== undefined && (now.giver ?? nodeId) === nodeId && (only ?? now.id) === now.id;
      return isOurs ? { ...now, giver: nodeId, ...news } : undefined;
    });
  if ((await tell({ beats: 0 }, request.id))?.giver !== nodeId) return;
  const kept = request.from === undefined ? undefined : await keptFor(request.from, broker, giver);
  if (kept !== undefined) return void await tell({ snapshot: kept, isKept: true }, request.id);
  log.info("creating snapshot for another node");
  const unable = new AbortController();
  let late = 0;
  const send = (beats: number) => {
    late = isCatchingUp(giver) ? late + 1 : 0;
    // A stalled or lagging donor may never read back the pending changes in the copy.
    if (standsStill(giver) || late >= LATE_BEATS) unable.abort();
    return tell({ beats });
  };
  const outcome = await withHeartbeat<Partial<Request>>({ clock, intervalMs: BEAT_MS, signal, send }, async () => {
    try {
      const options = { ...giver, store, signal: AbortSignal.any([signal, unable.signal]) };
      // The brokers may be electing a leader.
      const { id: snapshot } = await retryBroker(() => make(options), clock, options.signal);
      const old = (await readManifests(store, signal)).manifests.slice(0, -KEEP);
      for (const { id } of old) await removeSnapshot(store, id, signal);
      return { snapshot };
    } catch (error) {
      // If this node has stalled or is lagging, release the request so that another node can serve it.
      return unable.signal.aborted ? { giver: undefined } : { refusal: errorMessage(error) };
    }
  });
  await tell(outcome, outcome.refusal === undefined ? undefined : request.id);
}

/** Returns the ID of the newest cached snapshot if it is usable and has this node's schema and migrations. */
async function keptFor(
  from: readonly number[],
  broker: Broker,
  { dbPath, runtime: { log }, signal }: Giver,
): Promise<string | undefined> {
  try {
    const db = openDatabase(dbPath, { readOnly: true });
    const here = { cluster: readFact(db, "cluster"), migrations: digestOfMigrations(db) };
    db.close();
    return await newestFor(broker, { from, ...here }, signal);
  } catch (error) {
    log.debug("cannot use cached snapshots; creating a new snapshot", { reason: errorMessage(error) });
    return undefined;
  }
}

/** Returns whether the node is disconnected or has a stopped shard. Such a node may need a snapshot itself. */
function standsStill({ status }: Giver): boolean {
  const { connected, shards } = status();
  return !connected || shards.some(({ stopped }) => stopped !== null);
}

function isCatchingUp(giver: Giver): boolean {
  return !standsStill(giver) && giver.status().shards.some(({ publisher }) => publisher !== "ready");
}

export interface Asking {
  /** See `TransferRequest.from`. */
  readonly from: readonly number[] | undefined;
  /** Finds a cached snapshot to use if no node responds. */
  readonly alone: () => Promise<string | undefined>;
}

/** A snapshot that is ready to download. */
export interface Given {
  readonly id: string;
  /** Whether the snapshot is in the broker's cache rather than its transfer bucket. */
  readonly isKept: boolean;
}

/**
 * Requests a snapshot and waits until it can be downloaded.
 * @throws MarmotError if the donor could not create the snapshot.
 */
export async function askForDatabase(
  registry: Registry,
  { from, alone }: Asking,
  { clock, random, log }: Pick<Runtime, "clock" | "random" | "log">,
  signal: AbortSignal,
): Promise<Given> {
  const own: Request = { id: hex(random.bytes(8)), ...from && { from } };
  const ask = (): Promise<Request | undefined> => KEY.set(registry, own).then(() => own);
  let isGiven = false;
  let [seen, since, heard] = [await retryBroker(ask, clock, signal, SILENT_MS), clock.now(), clock.now()];
  const answered = (request: Request | undefined) => {
    heard = clock.now();
    return request;
  };
  const silent = (error: unknown) => {
    if (!(error instanceof BrokerUnreachableError) || clock.now() - heard >= SILENT_MS) throw error;
    return seen;
  };
  for (;;) {
    await clock.sleep(LOOK_MS, signal);
    const request = await KEY.get(registry).then(answered, silent);
    if (request?.snapshot !== undefined) return { id: request.snapshot, isKept: request.isKept ?? false };
    if (request?.refusal !== undefined) throw refused(request);
    if (request?.giver !== undefined && !isGiven) log.info("another node is preparing a snapshot", {});
    isGiven ||= request?.giver !== undefined;
    if (JSON.stringify(request) !== JSON.stringify(seen)) [seen, since] = [request, clock.now()];
    if (clock.now() - since < PATIENCE_MS) continue;
    const kept = await alone();
    if (kept !== undefined) {
      log.warn("no node responded; using the broker's cached snapshot, which lacks any later migrations", {});
      return { id: kept, isKept: true };
    }
    log.warn("no node responded to the snapshot request; start a node that has the database", {});
    [seen, since] = [await ask().then(answered, silent), clock.now()];
  }
}

function refused({ giver, refusal }: Request): MarmotError {
  return new MarmotError(`Cannot get the database from node ${giver}: ${refusal}`, EXIT.failure);
}
