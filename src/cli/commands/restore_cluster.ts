/** `marmot restore --cluster`: rolls the tables of a running cluster back to a recovery point. */
import { join } from "node:path";
import { BringingBack } from "../../backup/restore/cluster_restore.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { clusterOf } from "../../cluster/membership.ts";
import { EXIT, type ExitCode, MarmotError } from "../../core/errors.ts";
import {
  commandProblem,
  findDatabase,
  isRunning,
  removeBesideWriters,
  removeDatabase,
} from "../../state/data_directory.ts";
import { findStaleTables, formatIncomplete, mergeIncomplete } from "../../backup/restore/completeness.ts";
import { diffTables, type IncompleteTable } from "../../backup/snapshot/table_reports.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { replay } from "../../backup/restore/replay.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { Manifest } from "../../backup/snapshot/manifest.ts";
import { makeSnapshot } from "../../backup/snapshot/create.ts";
import { findMoment, type Moment } from "../../backup/restore/recovery_points.ts";
import { bringDatabase } from "../../backup/restore/restore.ts";
import { untilStored } from "../../backup/restore/wait_for_archive.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import type { Store } from "../../core/store_interface.ts";
import { isLedger } from "../../core/table_filter.ts";
import { pollUntil } from "../../core/retry.ts";
import { hex } from "../../wire/bytes.ts";
import { type Asking, SHOWN_ID, withBroker } from "./nodes.ts";
import type { RestoreRequest } from "../args/restore.ts";
import { timeOf } from "../args/timestamps.ts";

const BUSY_TIMEOUT_MS = 10_000;
/** How long to wait for the running nodes to apply the restore. */
const REACHED_MS = 60_000;
const LOOK_MS = 100;
const ID_BYTES = 8;

const NOT_STORED =
  "the latest changes are not reaching the store. Start a node with --store, or select a snapshot with --snapshot";

interface Outcome {
  readonly text: string;
  readonly exitCode: ExitCode;
}

/**
 * Restores the cluster and returns the text to print and the exit code.
 * @throws MarmotError. The cluster is unchanged unless the message states otherwise.
 */
export async function restoreCluster(asking: Asking, store: Store, request: RestoreRequest): Promise<Outcome> {
  const { dbPath, runtime, signal } = asking;
  const place = findDatabase(dbPath, false);
  if (!isRunning(place)) throw refused(`Marmot is not running on ${place.dbPath}. Start it first`);
  const { at, snapshot: id, dryRun } = request;
  const wanted = { id, at: at === undefined ? undefined : timeOf("--at", at), cluster: clusterOf(place.dbPath) };
  let moment = await findMoment(store, wanted, signal);
  if (moment.isLast) {
    // Changes written before the requested time may not have been archived yet.
    if (!await untilStored(store, place.dbPath, runtime.clock, signal)) throw refused(NOT_STORED);
    moment = await findMoment(store, wanted, signal);
  }
  requireSameCluster(place.dbPath, moment, store);
  const stale = await findStaleTables(store, moment.snapshot, wanted, signal);
  requireComplete(mergeIncomplete(stale, moment.snapshot.behind), moment.snapshot, request.tables);
  return await withBroker(asking, async (broker) => {
    const away = (await listNodes(broker, runtime, signal)).filter(({ state }) => state !== "runs");
    if (away.length > 0) {
      const names = away.map(({ id, name }) => `${name} (${id.slice(0, SHOWN_ID)})`).join(", ");
      runtime.log.info("some nodes are offline; the restore will override their unpublished changes", {
        names,
      });
    }
    if (dryRun) {
      return { text: `Would restore the cluster to ${moment.time} (${moment.snapshot.id}).`, exitCode: EXIT.ok };
    }
    const path = join(place.folder, `restored-${moment.snapshot.id}.db`);
    removeDatabase(path);
    try {
      await bringDatabase(path, moment.snapshot, { store, ...runtime, signal }, async (draft) => {
        const parked = moment.messages === undefined ? [] : await replay(draft, moment.messages, runtime);
        requireComplete(mergeIncomplete([], parked), moment.snapshot, request.tables);
      });
      return await lay({ ...asking, dbPath: place.dbPath }, {
        broker,
        store,
        moment,
        path,
        stale,
        only: request.tables,
      });
    } catch (error) {
      throw commandProblem(place.dbPath, error);
    } finally {
      await removeBesideWriters(path, runtime.clock, signal);
    }
  });
}

interface Laying {
  readonly broker: Broker;
  readonly store: Store;
  readonly moment: Moment;
  /** The path of a temporary database that contains the state at the recovery point. */
  readonly path: string;
  readonly stale: readonly IncompleteTable[];
  /** The tables to restore. An empty list selects all tables. */
  readonly only: readonly string[];
}

/** Takes a snapshot of the current state, writes the restored rows and waits for them to replicate. */
async function lay(
  { dbPath, runtime, signal }: Asking,
  { broker, store, moment, path, stale, only }: Laying,
): Promise<Outcome> {
  const { clock } = runtime;
  const [db, past] = [openDatabase(dbPath, { busyTimeoutMs: BUSY_TIMEOUT_MS }), openDatabase(path)];
  try {
    const back = new BringingBack({
      id: hex(runtime.random.bytes(ID_BYTES)),
      db,
      past,
      streams: broker.streams,
      only,
      clock,
      signal,
    });
    const before = await makeSnapshot({ dbPath, store, runtime, signal });
    const changed = await back.run();
    runtime.log.info("rows restored; waiting for the other nodes to apply them");
    const rows = [...changed].map(([table, count]) => `${table} ${count}`).join(", ");
    const late = await back.settle(() => reached(broker, runtime, signal));
    const lines = [
      rows === ""
        ? `No rows differed from the state at ${moment.time}.`
        : `Restored the cluster to ${moment.time}. Rows changed per table: ${rows}.`,
    ];
    if (late > 0) {
      lines.push(
        `The restore overrode ${late} changes that other nodes wrote before applying it. \`marmot conflicts\` lists them.`,
      );
    }
    const skipped = only.length > 0 ? [] : findSkipped(moment.snapshot, before, stale);
    if (skipped.length > 0) {
      lines.push(`NOT restored, because they are not replicated: ${skipped.join(", ")}. Use --to and copy their rows.`);
    }
    lines.push(`The previous state was saved. To return to it, use --snapshot ${before.id}`);
    return { text: lines.join("\n"), exitCode: skipped.length === 0 ? EXIT.ok : EXIT.incomplete };
  } finally {
    past.close();
    db.close();
  }
}

/** Waits until all running nodes have applied the current contents of the streams. Logs a warning on timeout. */
async function reached(broker: Broker, runtime: Runtime, signal: AbortSignal): Promise<void> {
  const { clock, log } = runtime;
  const ends = await Promise.all(broker.streams.map(async (stream) => (await stream.state()).lastSequence));
  const isBehind = ({ state, cursors }: ListedNode) =>
    state === "runs" && ends.some((end, shard) => (cursors[shard] ?? 0) < end);
  let behind: readonly ListedNode[] = [];
  const haveAllApplied = async () => {
    behind = (await listNodes(broker, runtime, signal)).filter(isBehind);
    return behind.length === 0;
  };
  if (await pollUntil(haveAllApplied, LOOK_MS, clock, signal, REACHED_MS)) return;
  log.warn("some nodes have not applied the restore yet", { nodes: behind.map(({ name }) => name).join(", ") });
}

/** Refuses to overwrite live rows with an incomplete copy. Unreplicated tables are never written, so they are ignored. */
function requireComplete(incomplete: readonly IncompleteTable[], snapshot: Manifest, only: readonly string[]): void {
  const ignored = new Set(snapshot.tables?.filter(({ kind }) => kind !== "captured").map(({ name }) => name));
  const affected = incomplete.filter(({ table, cause }) =>
    only.length > 0 ? only.map(fold).includes(fold(table)) : cause === "gap" || !ignored.has(table)
  );
  if (affected.length === 0) return;
  throw refused(
    `the backup of these tables is incomplete at that time:\n${formatIncomplete(affected)}\n` +
      "Choose another time with --at, a snapshot with --snapshot, or other tables with --table",
  );
}

/** Lists the unreplicated tables that may have changed since the recovery point. */
function findSkipped(past: Manifest, { tables = [] }: Manifest, stale: readonly IncompleteTable[]): string[] {
  const changed = new Set([...diffTables(past.tables ?? [], tables), ...stale].map(({ table }) => table));
  const rowsThen = (name: string) => past.tables?.find((table) => table.name === name)?.contents?.[0];
  return tables.filter(({ name, kind, contents }) =>
    // Migration history tables contain each node's own timestamps, so only their length is compared.
    kind === "uncaptured" && changed.has(name) && !(isLedger(name) && rowsThen(name) === contents?.[0])
  ).map(({ name }) => name);
}

function requireSameCluster(dbPath: string, { snapshot }: Moment, { description }: Store): void {
  if (clusterOf(dbPath) === snapshot.cluster) return;
  throw refused(`the snapshots in ${description} belong to another cluster. Use --to to restore one to a file`);
}

function refused(state: string): MarmotError {
  return new MarmotError(`Cannot restore the cluster: ${state}.`, EXIT.refused);
}
