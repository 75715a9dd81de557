/** `marmot restore --cluster`: rolls the tables of a running cluster back to a recovery point. */
import { join } from "node:path";
import { ClusterRestore } from "../../backup/restore/cluster_restore.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { readDatabaseClusterId } from "../../cluster/membership.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import {
  findDatabase,
  isRunning,
  removeDatabase,
  removeDatabaseGradually,
  toCommandError,
} from "../../state/data_directory.ts";
import { readSite } from "../../state/site_file.ts";
import { readStatusFile } from "../../state/status.ts";
import { ChannelClient, NodeAbsentError } from "../../channel/client.ts";
import { findStaleTables, formatIncomplete, mergeIncomplete } from "../../backup/restore/completeness.ts";
import { diffTables, type IncompleteTable } from "../../backup/snapshot/table_reports.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { replayArchive } from "../../backup/restore/replay.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { Manifest } from "../../backup/snapshot/manifest.ts";
import { createSnapshot, measureClockLead } from "../../backup/snapshot/create.ts";
import { findRecoveryPoint, type RecoveryPoint } from "../../backup/restore/recovery_points.ts";
import { downloadSnapshot } from "../../backup/restore/restore.ts";
import { waitForArchive } from "../../backup/restore/wait_for_archive.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase } from "../../sqlite/driver/connection.ts";
import type { Store } from "../../core/store_interface.ts";
import { isUncapturedHistoryTable } from "../../core/table_filter.ts";
import { SHORT_ID_LENGTH } from "../../core/format.ts";
import { pollUntil } from "../../core/retry.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { withBroker } from "./connect.ts";
import { type CommandContext, openStore } from "./context.ts";
import { requireStoreWriter } from "./store_writer.ts";
import type { Report } from "./output.ts";

/** How long to wait for the running nodes to apply the restore. */
const APPLY_TIMEOUT_MS = 60_000;
const POLL_INTERVAL_MS = 100;
const ID_BYTES = 8;

const NOT_ARCHIVED_REASON =
  "the latest changes are not reaching the store. Start a node with --store, or select a snapshot with --snapshot";

export interface ClusterRestoreRequest {
  /** In milliseconds since 1970. */
  readonly at: number | undefined;
  readonly snapshot: string | undefined;
  /** Limits the restore unless it is empty. */
  readonly tables: readonly string[];
  readonly dryRun: boolean;
  /** The caller holds the write lease. */
  readonly isLeased?: boolean;
}

/**
 * Restores the cluster.
 * @throws MarmotError. The cluster is unchanged unless the message states otherwise.
 */
export async function restoreCluster(
  context: CommandContext,
  request: ClusterRestoreRequest,
): Promise<Report> {
  const { dbPath, runtime, signal } = context;
  const store = await openStore(context);
  await requireStoreWriter(context, store, false);
  const place = findDatabase(dbPath, false);
  if (!isRunning(place)) throw restoreError(`Marmot is not running on ${place.dbPath}. Start it first`);
  const { at, snapshot: id, dryRun } = request;
  const wanted = {
    id,
    at,
    cluster: readDatabaseClusterId(place.dbPath),
  };
  let recoveryPoint = await findRecoveryPoint(store, wanted, signal);
  if (recoveryPoint.isLast) {
    // Changes written before the requested time may not have been archived yet.
    if (!await waitForArchive(store, place.dbPath, runtime.clock, signal)) throw restoreError(NOT_ARCHIVED_REASON);
    recoveryPoint = await findRecoveryPoint(store, wanted, signal);
  }
  requireSameCluster(place.dbPath, recoveryPoint, store);
  const stale = await findStaleTables(store, recoveryPoint.snapshot, wanted, signal);
  requireComplete(mergeIncomplete(stale, recoveryPoint.snapshot.behind), recoveryPoint.snapshot, request.tables);
  return await withBroker(context, async (broker) => {
    const offline = (await listNodes(broker, runtime, signal)).filter(({ state }) => state !== "runs");
    if (offline.length > 0) {
      const names = offline.map(({ id, name }) => `${name} (${id.slice(0, SHORT_ID_LENGTH)})`).join(", ");
      runtime.log.info("some nodes are offline; the restore will override their unpublished changes", {
        names,
      });
    }
    if (dryRun) {
      return {
        text: `Would restore the cluster to ${recoveryPoint.time} (${recoveryPoint.snapshot.id}).`,
        json: { dryRun, time: recoveryPoint.time, snapshot: recoveryPoint.snapshot.id },
      };
    }
    const path = join(place.folder, `restored-${recoveryPoint.snapshot.id}.db`);
    removeDatabase(path);
    try {
      await downloadSnapshot(path, recoveryPoint.snapshot, { store, ...runtime, signal }, async (tempPath) => {
        const parked = recoveryPoint.messages === undefined
          ? []
          : await replayArchive(tempPath, recoveryPoint.messages, runtime);
        requireComplete(mergeIncomplete([], parked), recoveryPoint.snapshot, request.tables);
      });
      const plan = { broker, store, recoveryPoint, path, stale, only: request.tables };
      const restore = (signal: AbortSignal) => applyRestore({ ...context, dbPath: place.dbPath, signal }, plan);
      return await (request.isLeased ? restore(signal) : underWriteLease(context, restore));
    } catch (error) {
      throw toCommandError(place.dbPath, error);
    } finally {
      await removeDatabaseGradually(path, runtime.clock, signal);
    }
  });
}

/** Holds the write lease if the cluster uses it, so that no confirmed write is overridden without being in the snapshot. */
export async function underWriteLease<T>(
  { dbPath, runtime: { clock, log }, signal }: CommandContext,
  action: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const place = findDatabase(readSite(dbPath).main, false);
  if (readStatusFile(place)?.lease === undefined) return await action(signal);
  const node = new ChannelClient(place.folder, clock);
  try {
    const hold = await node.acquire({ use: "command" }, signal).catch((error) => {
      if (!(error instanceof NodeAbsentError)) throw error;
      log.warn("restoring without the write lease, because this node runs inside a program", {});
    });
    const result = await action(AbortSignal.any([signal, ...hold === undefined ? [] : [hold.lost]]));
    await hold?.release(signal);
    return result;
  } finally {
    // This also releases the lease after a failure.
    node.close();
  }
}

interface RestorePlan {
  readonly broker: Broker;
  readonly store: Store;
  readonly recoveryPoint: RecoveryPoint;
  /** The path of a temporary database that contains the state at the recovery point. */
  readonly path: string;
  readonly stale: readonly IncompleteTable[];
  /** The tables to restore. An empty list selects all tables. */
  readonly only: readonly string[];
}

/** Takes a snapshot of the current state, writes the restored rows and waits for them to replicate. */
async function applyRestore(
  { dbPath, runtime, signal }: CommandContext,
  { broker, store, recoveryPoint, path, stale, only }: RestorePlan,
): Promise<Report> {
  const { clock } = runtime;
  const [db, past] = [openDatabase(dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS }), openDatabase(path)];
  try {
    const restore = new ClusterRestore({
      id: bytesToHex(runtime.random.bytes(ID_BYTES)),
      db,
      past,
      streams: broker.streams,
      only,
      clock,
      signal,
    });
    const clockLeadMs = await measureClockLead(broker.streams, runtime.log);
    const before = await createSnapshot({ dbPath, store, runtime, signal, clockLeadMs });
    const changed = await restore.run();
    runtime.log.info("rows restored; waiting for the other nodes to apply them");
    const rows = [...changed].map(([table, count]) => `${table} ${count}`).join(", ");
    const overridden = await restore.waitForBarriers(() => waitForRunningNodes(broker, runtime, signal));
    const lines = [
      rows === ""
        ? `No rows differed from the state at ${recoveryPoint.time}.`
        : `Restored the cluster to ${recoveryPoint.time}. Rows changed per table: ${rows}.`,
    ];
    if (overridden > 0) {
      lines.push(
        `The restore overrode ${overridden} changes that other nodes wrote before applying it. \`marmot conflicts\` lists them.`,
      );
    }
    const skipped = only.length > 0 ? [] : findSkippedTables(recoveryPoint.snapshot, before, stale);
    if (skipped.length > 0) {
      lines.push(`NOT restored, because they are not replicated: ${skipped.join(", ")}. Use --to and copy their rows.`);
    }
    lines.push(`The previous state was saved. To return to it, use --snapshot ${before.id}`);
    const json = {
      dryRun: false,
      time: recoveryPoint.time,
      snapshot: recoveryPoint.snapshot.id,
      complete: skipped.length === 0,
      changed: Object.fromEntries(changed),
      overridden,
      skipped,
      previous: before.id,
    };
    return { text: lines.join("\n"), json, exitCode: skipped.length === 0 ? EXIT.ok : EXIT.incomplete };
  } finally {
    past.close();
    db.close();
  }
}

/** Waits until all running nodes have applied the current contents of the streams. Logs a warning on timeout. */
async function waitForRunningNodes(broker: Broker, runtime: Runtime, signal: AbortSignal): Promise<void> {
  const { clock, log } = runtime;
  const lastSequences = await Promise.all(broker.streams.map(async (stream) => (await stream.state()).lastSequence));
  const isBehind = ({ state, cursors }: ListedNode) =>
    state === "runs" && lastSequences.some((end, shard) => (cursors[shard] ?? 0) < end);
  let behind: readonly ListedNode[] = [];
  const haveAllApplied = async () => {
    behind = (await listNodes(broker, runtime, signal)).filter(isBehind);
    return behind.length === 0;
  };
  if (await pollUntil(haveAllApplied, POLL_INTERVAL_MS, clock, signal, APPLY_TIMEOUT_MS)) return;
  log.warn("some nodes have not applied the restore yet; they will as they catch up, which `marmot nodes` shows", {
    nodes: behind.map(({ name }) => name).join(", "),
  });
}

/** Refuses to overwrite live rows with an incomplete copy. Unreplicated tables are never written, so they are ignored. */
function requireComplete(incomplete: readonly IncompleteTable[], snapshot: Manifest, only: readonly string[]): void {
  const ignored = new Set(snapshot.tables?.filter(({ kind }) => kind !== "captured").map(({ name }) => name));
  const affected = incomplete.filter(({ table, cause }) =>
    only.length > 0 ? only.map(fold).includes(fold(table)) : cause === "gap" || !ignored.has(table)
  );
  if (affected.length === 0) return;
  throw restoreError(
    `the backup of these tables is incomplete at that time:\n${formatIncomplete(affected)}\n` +
      "Choose another time with --at, a snapshot with --snapshot, or other tables with --table",
  );
}

/** Lists the unreplicated tables that may have changed since the recovery point. */
function findSkippedTables(past: Manifest, { tables = [] }: Manifest, stale: readonly IncompleteTable[]): string[] {
  const changed = new Set([...diffTables(past.tables ?? [], tables), ...stale].map(({ table }) => table));
  const pastRowCount = (name: string) => past.tables?.find((table) => table.name === name)?.contents?.[0];
  return tables.filter(({ name, kind, contents }) =>
    // Migration history tables contain each node's own timestamps, so only their length is compared.
    kind === "uncaptured" && changed.has(name) &&
    !(isUncapturedHistoryTable(name) && pastRowCount(name) === contents?.[0])
  ).map(({ name }) => name);
}

function requireSameCluster(dbPath: string, { snapshot }: RecoveryPoint, { description }: Store): void {
  if (readDatabaseClusterId(dbPath) === snapshot.cluster) return;
  throw restoreError(`the snapshots in ${description} belong to another cluster. Use --to to restore one to a file`);
}

function restoreError(reason: string): MarmotError {
  return new MarmotError(`Cannot restore the cluster: ${reason}.`, EXIT.refused);
}
