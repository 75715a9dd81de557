/**
 * A new node gets its database from one that runs: it asks in the registry, and one of the others names the newest snapshot that
 * the broker keeps, or makes one, and hands it over through the broker.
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
/** How often the node that makes a snapshot says that it is still at it, ms */
const BEAT_MS = 3_000;
/** How often the new node looks, ms */
const LOOK_MS = 250;
/** The broker may not answer for a while, since it stores the snapshot, or begins anew; after this the new node gives up, ms */
export const SILENT_MS = 120_000;
/** A request that nobody has touched for so long is made again, ms */
const PATIENCE_MS = 4 * BEAT_MS;
/** A node that lacks changes of others, or whose applications would have to wait, leaves the request to others so long, ms */
const AFTER_YOU_MS = 2_000;
/** A node that has fallen behind while it makes a snapshot leaves it to others after so many beats */
const LATE_BEATS = 4;
/** How often a node that catches up looks whether it has, ms */
const CATCH_UP_MS = 1_000;
/** Snapshots that stay in the broker: the one that is made, and one that somebody may still be reading */
const KEEP = 2;

interface Request {
  readonly id: string;
  /** it takes what the broker keeps, too, if that has all up to these sequences; older nodes don't */
  readonly from?: readonly number[];
  /** node that makes the snapshot */
  readonly giver?: string;
  readonly beats?: number;
  /** id of the snapshot, once it is there */
  readonly snapshot?: string;
  /** the broker has kept it, instead of one that is made for this node */
  readonly isKept?: boolean;
  /** why there will be none */
  readonly refusal?: string;
}

export interface Giver {
  readonly dbPath: string;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  status(): Pick<NodeStatus, "id" | "connected" | "shards" | "parked">;
}

/** Gives the database to whoever asks. Resolves once the signal is aborted, and nothing of it runs any more. */
export async function giveDatabase(broker: Broker, giver: Giver, make = makeSnapshot): Promise<void> {
  const { registry, handover } = broker;
  const { signal, runtime: { log } } = giver;
  if (!supportsWatch(registry) || handover === undefined) return;
  await runWatchLoop(registry, {
    keys: [KEY],
    signal,
    handle: () => answer(broker, handover, giver, make),
    onError: (error) => log.warn("a new node could not be given this database", { reason: errorMessage(error) }),
  });
}

async function answer(broker: Broker, store: Store, giver: Giver, make: typeof makeSnapshot): Promise<void> {
  const { registry } = broker;
  const { runtime: { clock, log }, signal } = giver;
  let request = await KEY.get(registry);
  // what is pending in the copy is read back once it has caught up: others may have
  while (request !== undefined && request.giver === undefined && isCatchingUp(giver)) {
    await clock.sleep(CATCH_UP_MS, signal);
    request = await KEY.get(registry);
  }
  if (request === undefined || request.giver !== undefined || standsStill(giver)) return;
  const { id: nodeId, parked } = giver.status();
  if (parked.length > 0 || isCopyNoticed(giver.dbPath)) await clock.sleep(AFTER_YOU_MS, signal);
  // whoever asks while a snapshot is being made gets that one; the rest is said to one node only
  const tell = (news: Partial<Request>, only?: string) =>
    KEY.update(registry, (now) => {
      const isOurs = now !== undefined && (now.giver ?? nodeId) === nodeId && (only ?? now.id) === now.id;
      return isOurs ? { ...now, giver: nodeId, ...news } : undefined;
    });
  if ((await tell({ beats: 0 }, request.id))?.giver !== nodeId) return;
  const kept = request.from === undefined ? undefined : await keptFor(request.from, broker, giver);
  if (kept !== undefined) return void await tell({ snapshot: kept, isKept: true }, request.id);
  log.info("a new node is given a snapshot of this database");
  const unable = new AbortController();
  let late = 0;
  const send = (beats: number) => {
    late = isCatchingUp(giver) ? late + 1 : 0;
    // what is pending in the copy may be read back much later then, or never
    if (standsStill(giver) || late >= LATE_BEATS) unable.abort();
    return tell({ beats });
  };
  const outcome = await withHeartbeat<Partial<Request>>({ clock, intervalMs: BEAT_MS, signal, send }, async () => {
    try {
      const options = { ...giver, store, signal: AbortSignal.any([signal, unable.signal]) };
      // brokers may elect a leader just now
      const { id: snapshot } = await retryBroker(() => make(options), clock, options.signal);
      const old = (await readManifests(store, signal)).manifests.slice(0, -KEEP);
      for (const { id } of old) await removeSnapshot(store, id, signal);
      return { snapshot };
    } catch (error) {
      // others may be able to
      return unable.signal.aborted ? { giver: undefined } : { refusal: errorMessage(error) };
    }
  });
  await tell(outcome, outcome.refusal === undefined ? undefined : request.id);
}

/** @returns the newest snapshot of the broker, if a node that begins with it has the schema and the migrations of this one */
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
    log.debug("the broker's snapshots can't be used: another one is made", { reason: errorMessage(error) });
    return undefined;
  }
}

/** One that the streams have left behind asks others itself. */
function standsStill({ status }: Giver): boolean {
  const { connected, shards } = status();
  return !connected || shards.some(({ stopped }) => stopped !== null);
}

function isCatchingUp(giver: Giver): boolean {
  return !standsStill(giver) && giver.status().shards.some(({ publisher }) => publisher !== "ready");
}

export interface Asking {
  /** see Request */
  readonly from: readonly number[] | undefined;
  /** finds a snapshot that the broker keeps, for the case that no node answers */
  readonly alone: () => Promise<string | undefined>;
}

/** A snapshot that a node can begin with. */
export interface Given {
  readonly id: string;
  /** see Request */
  readonly isKept: boolean;
}

/**
 * Asks for a snapshot, and waits until it is in the store.
 * @throws MarmotError when the node that made it could not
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
    if (request?.giver !== undefined && !isGiven) log.info("a node makes a snapshot of its database", {});
    isGiven ||= request?.giver !== undefined;
    if (JSON.stringify(request) !== JSON.stringify(seen)) [seen, since] = [request, clock.now()];
    if (clock.now() - since < PATIENCE_MS) continue;
    const kept = await alone();
    if (kept !== undefined) {
      log.warn("no node answers: the newest snapshot of the broker is taken, without migrations that ran since", {});
      return { id: kept, isKept: true };
    }
    log.warn("no node answers: start one that has the database", {});
    [seen, since] = [await ask().then(answered, silent), clock.now()];
  }
}

function refused({ giver, refusal }: Request): MarmotError {
  return new MarmotError(`Cannot get the database from node ${giver}: ${refusal}`, EXIT.failure);
}
