/** `marmot restore --cluster`: rolls the tables of a running cluster back to a recovery point. */
import { join } from "node:path";
import { SiteMarker } from "../../parts/backup/snapshot/site_mark.ts";
import { blame } from "../../parts/backup/restore/site_recovery.ts";
import {
  ClusterRestore,
  type ClusterRestoreOptions,
  restoreError,
} from "../../parts/backup/restore/cluster_restore.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { readDatabaseClusterId } from "../../cluster/membership.ts";
import { errorMessage, EXIT } from "../../core/errors.ts";
import { SCHEMA_MODE_KEY } from "../../schema/cluster_schema.ts";
import {
  findDatabase,
  isRunning,
  removeDatabase,
  removeDatabaseGradually,
  toCommandError,
} from "../../state/data_directory.ts";
import { FILES_DATABASE, type SiteDatabase, type SiteLayout } from "../../state/site_file.ts";
import { readStatusFile } from "../../state/status.ts";
import { ChannelClient, NodeAbsentError } from "../../channel/client.ts";
import {
  findStaleTables,
  formatIncomplete,
  mergeIncomplete,
  omitMigrated,
} from "../../parts/backup/restore/completeness.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { InterruptedRequests, putFilesLast } from "../../parts/backup/restore/interrupted_requests.ts";
import { replayArchive } from "../../parts/backup/restore/replay.ts";
import { type ListedNode, listNodes } from "../../cluster/node_directory.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { Manifest } from "../../snapshot/manifest.ts";
import { createSnapshot, measureClockLead } from "../../snapshot/create.ts";
import {
  findRecoveryPoint,
  type RecoveryPoint,
  type RecoveryTarget,
} from "../../parts/backup/restore/recovery_points.ts";
import { waitForArchive } from "../../parts/backup/restore/wait_for_archive.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase } from "../../sqlite/driver/connection.ts";
import type { Store } from "../../core/store_interface.ts";
import { isUncapturedHistoryTable } from "../../core/table_filter.ts";
import { formatCommand, joinLines, quoteShellWord, SHORT_ID_LENGTH } from "../../core/format.ts";
import { pollUntil } from "../../core/retry.ts";
import { bytesToHex } from "../../wire/bytes.ts";
import { createDirectoryDurably } from "../../runtime/atomic_file.ts";
import { rm } from "../../runtime/file_entries.ts";
import { repeatFlags } from "../../config/print.ts";
import { requireBroker } from "../commands/connect.ts";
import { type CommandContext, openStore, withDatabasePath } from "../commands/context.ts";
import { requireStoreWriter } from "./store_writer.ts";
import type { Report } from "../commands/output.ts";
import { type NamedReport, reportFailure } from "../commands/whole_site.ts";
import { holdsUploads, openBlockBackup } from "../../parts/backup/snapshot/block_backup.ts";
import { shareBlocks, stageBlocks } from "../../parts/backup/restore/block_restore.ts";
import { describeRunningImports, keepUnimportedFiles } from "../../parts/backup/restore/unimported_files.ts";
import { withIntactSnapshot } from "../../parts/backup/restore/intact_snapshot.ts";
import type { SchemaChange } from "../../sqlite/image/file_import.ts";
import { UndoPoint } from "../../parts/backup/restore/undo_point.ts";
import { diffTables, type IncompleteTable } from "../../snapshot/table_changes.ts";
import { downloadSnapshot } from "../../snapshot/download.ts";

/** How long to wait for the running nodes to apply the restore. */
const APPLY_TIMEOUT_MS = 60_000;
const POLL_INTERVAL_MS = 100;
const ID_BYTES = 8;

const NOT_ARCHIVED_REASON =
  "the latest changes are not reaching the store. Start a node with --store, use the store that `marmot status` " +
  "names as the archiver's, or select a snapshot with --snapshot";

export interface ClusterRestoreRequest {
  /** Limits the restore unless it is empty. */
  readonly tables: readonly string[];
  readonly dryRun: boolean;
  readonly force: boolean;
}

export interface RestoredDatabase extends Pick<SiteDatabase, "name" | "dbPath"> {
  readonly target: RecoveryTarget;
}

interface ClusterRestoreResult {
  readonly reports: readonly NamedReport[];
  /** The command that returns to the previous state. */
  readonly undo?: string;
}

type Confirm = ClusterRestoreOptions["confirm"];

interface RestorePlan extends Pick<SiteDatabase, "name" | "dbPath"> {
  readonly site: SiteLayout;
  readonly broker: Broker;
  readonly store: Store;
  readonly recoveryPoint: RecoveryPoint;
  readonly stale: readonly IncompleteTable[];
  readonly pastPath: string;
  /** The directories of `--files` in which the restore deletes nothing. */
  readonly unimported: readonly string[];
  /** Checks the live tables against those of the recovery point. @throws MarmotError (refused) */
  createRestore(signal: AbortSignal, confirm: Confirm): ClusterRestore;
}

/**
 * Restores the databases, the first of which is the one that the command names. All are downloaded, checked and saved
 * before any of them changes.
 * @throws MarmotError if nothing has changed. A later failure becomes that database's report.
 */
export async function restoreCluster(
  context: CommandContext,
  databases: readonly RestoredDatabase[],
  request: ClusterRestoreRequest,
): Promise<ClusterRestoreResult> {
  const { tables, dryRun } = request;
  await using resources = new AsyncDisposableStack();
  const interrupted = new InterruptedRequests();
  const plans = await mapDatabases(
    putFilesLast(databases),
    (database) => planRestore(withDatabasePath(context, database.dbPath), database, request, resources, interrupted),
  );
  const { runtime, signal } = context;
  const offline = (await listNodes(plans[0]!.broker, runtime, signal)).filter(({ state }) => state !== "runs");
  if (offline.length > 0) {
    const names = offline.map(({ id, name }) => `${name} (${id.slice(0, SHORT_ID_LENGTH)})`).join(", ");
    runtime.log.info("some nodes are offline; the restore will override their unpublished changes", { names });
  }
  if (!dryRun) {
    // This can take long, so it precedes the lease.
    await shareUploads(context, plans);
    return await underWriteLease(
      context,
      (signal, confirm) => applyPlans({ ...context, signal }, plans, tables, confirm),
    );
  }
  const reports = await mapDatabases(plans, async ({ name, recoveryPoint: { time, snapshot }, createRestore }) => {
    const restore = createRestore(signal, () => Promise.resolve());
    const [changed, { schemaChanges }] = [await restore.preview(), restore];
    const rows = formatRows(changed) || "none";
    const summary = `Would restore the cluster to ${time} (${snapshot.id}). Rows to change per table: ${rows}.`;
    return {
      name,
      text: joinLines([summary, ...formatSchemaChanges(schemaChanges)]),
      json: { dryRun, time, snapshot: snapshot.id, changed: Object.fromEntries(changed), schemaChanges },
    };
  });
  return { reports };
}

/** Runs a step for one database after the other. If there are several, an error names its database. */
async function mapDatabases<D extends Pick<SiteDatabase, "name" | "dbPath">, T>(
  databases: readonly D[],
  step: (database: D) => Promise<T>,
): Promise<T[]> {
  const results: T[] = [];
  for (const database of databases) {
    try {
      results.push(await step(database));
    } catch (cause) {
      const error = toCommandError(database.dbPath, cause);
      throw databases.length > 1 ? blame(database.name, error) : error;
    }
  }
  return results;
}

/** Rebuilds the state at the recovery point in a temporary database, and checks that it can be restored. */
async function planRestore(
  context: CommandContext,
  { name, target }: RestoredDatabase,
  { tables: only, force }: ClusterRestoreRequest,
  resources: AsyncDisposableStack,
  interrupted: InterruptedRequests,
): Promise<RestorePlan> {
  const { site, runtime, runtime: { clock }, signal } = context;
  const store = await openStore(context);
  await requireStoreWriter(context, store, false);
  const place = findDatabase(context.dbPath, false);
  const { dbPath } = place;
  if (!isRunning(place)) throw restoreError(`Marmot is not running on ${dbPath}. Start it first`);
  const wanted = { ...target, cluster: readDatabaseClusterId(dbPath) };
  let recoveryPoint = await findRecoveryPoint(store, wanted, signal);
  const broker = resources.adopt(await requireBroker(context), (broker) => broker.close());
  const { streams } = broker;
  if (recoveryPoint.isLast) {
    // Changes written before the requested time may not have been archived yet.
    const ends = await Promise.all(streams.map(async (stream) => (await stream.state()).lastSequence));
    if (!await waitForArchive(store, dbPath, clock, signal, ends)) throw restoreError(NOT_ARCHIVED_REASON);
    recoveryPoint = await findRecoveryPoint(store, wanted, signal);
  }
  if (recoveryPoint.snapshot.cluster !== wanted.cluster) {
    throw restoreError(`the snapshots in ${store.description} belong to another cluster. Restore one with --to`);
  }
  const folder = join(place.folder, `restored-${recoveryPoint.snapshot.id}`);
  const path = join(folder, "past.db");
  createDirectoryDurably(folder);
  resources.defer(() => rm(folder, { recursive: true, force: true }));
  removeDatabase(path);
  resources.defer(() => removeDatabaseGradually(path, clock, signal));
  const transfer = { store, ...runtime, signal };
  const stale = await withIntactSnapshot(recoveryPoint, wanted, transfer, async (point) => {
    const { snapshot, messages } = recoveryPoint = point;
    const stale = await findStaleTables(store, snapshot, wanted, signal);
    // Only the replay shows whether the archive has the migrations that made tables stale.
    requireComplete(messages === undefined ? stale : [], snapshot, only);
    await downloadSnapshot(path, snapshot, transfer, async (tempPath) => {
      if (messages === undefined && snapshot.behind.length === 0) return;
      const replayed = await replayArchive(tempPath, messages, runtime);
      requireComplete(mergeIncomplete(omitMigrated(stale, replayed), replayed.behind), snapshot, only);
    });
    return stale;
  });
  interrupted.visit(holdsUploads(site) ? FILES_DATABASE : name, path);
  const unimported = holdsUploads(site) ? await stageUploads(context, store, path, recoveryPoint) : [];
  const mayMigrate = await SCHEMA_MODE_KEY.get(broker.registry) === "replicated";
  const createRestore = (signal: AbortSignal, confirm: Confirm) => {
    const db = resources.use(openDatabase(dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS }));
    const past = resources.use(openDatabase(path));
    const id = bytesToHex(runtime.random.bytes(ID_BYTES));
    return new ClusterRestore({
      id,
      db,
      past,
      streams,
      only,
      force,
      clock,
      signal,
      confirm: mayMigrate ? confirm : undefined,
    });
  };
  // This restore only checks the tables, and assumes that the real one will get the lease.
  createRestore(signal, () => Promise.resolve());
  return { name, dbPath, site, broker, store, recoveryPoint, stale, pastPath: path, unimported, createRestore };
}

/** Completes the past state of the uploads, and returns the directories whose import had not ended then. */
async function stageUploads(
  { dbPath, runtime, signal }: CommandContext,
  store: Store,
  pastPath: string,
  { time }: RecoveryPoint,
): Promise<string[]> {
  const running = describeRunningImports(dbPath);
  if (running) {
    throw restoreError(
      `${running}. Run \`marmot wait DATABASE\` on their node, or \`marmot forget NODE\` here if it is lost`,
    );
  }
  const unimported = keepUnimportedFiles(pastPath, dbPath, Date.parse(time));
  const missing = await stageBlocks(pastPath, dbPath, { store, ...runtime, signal });
  if (missing) throw restoreError(`${missing}. Choose another time, or use --to and copy the other files`);
  return unimported;
}

async function shareUploads(context: CommandContext, plans: readonly RestorePlan[]): Promise<void> {
  const plan = plans.find(({ site }) => holdsUploads(site));
  if (plan !== undefined) await shareBlocks(plan.pastPath, plan.dbPath, plan.broker, context);
}

/** Holds the write lease if the cluster uses it, so that every confirmed write reaches this node before the restore. */
async function underWriteLease<T>(
  { site, runtime: { clock, log }, signal }: CommandContext,
  action: (signal: AbortSignal, confirm?: Confirm) => Promise<T>,
): Promise<T> {
  const place = findDatabase(site.main, false);
  if (readStatusFile(place)?.lease === undefined) return await action(signal);
  const node = new ChannelClient(place.folder, clock);
  try {
    const hold = await node.acquire({ use: "command", awaitsCommits: true }, signal).catch((error) => {
      if (!(error instanceof NodeAbsentError)) throw error;
      log.warn("restoring without the write lease, because this node runs inside a program", {});
    });
    const result = await action(
      AbortSignal.any([signal, ...hold === undefined ? [] : [hold.lost]]),
      hold ? () => hold.confirm(signal) : undefined,
    );
    await hold?.release(signal);
    return result;
  } finally {
    // This also releases the lease after a failure.
    node.close();
  }
}

/** Until the result is closed, no request can keep its row in one database and lose its upload in the next. */
async function holdWrites({ site, runtime: { clock, log } }: CommandContext): Promise<ChannelClient> {
  const node = new ChannelClient(findDatabase(site.main, false).folder, clock);
  const reason = await node.call("holdWrites", null)
    .then((isIdle) => isIdle ? undefined : "a request is still running", errorMessage);
  if (reason !== undefined) log.warn("a concurrent request may be rolled back in only some databases", { reason });
  return node;
}

/** Saves the current state, writes the restored rows and waits for them to replicate. */
async function applyPlans(
  context: CommandContext,
  plans: readonly RestorePlan[],
  only: readonly string[],
  confirm: Confirm,
): Promise<ClusterRestoreResult> {
  const { runtime, signal } = context;
  // A migration may have run while the command waited for the lease.
  const restores = await mapDatabases(plans, async (plan) => {
    const restore = plan.createRestore(signal, confirm);
    await restore.waitUntilCaughtUp();
    return restore;
  });
  using resources = new DisposableStack();
  const points = plans.map(({ dbPath, pastPath }) => {
    const db = resources.use(openDatabase(dbPath, { readOnly: true, busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS }));
    return resources.use(new UndoPoint(db, `${pastPath}-undo`));
  });
  const early = await saveState(context, plans);
  const formatUndo = ([main]: readonly Manifest[]) =>
    formatUndoCommand(context, main!, only, restores[0]!.restoresSchema);
  runtime.log.info("saved the current state, in case this command is interrupted", { undo: formatUndo(early) });
  // The nodes may have removed unused blocks meanwhile.
  await shareUploads(context, plans);
  const gate = resources.adopt(plans.length > 1 ? await holdWrites(context) : undefined, (gate) => gate?.close());
  const runs: Promise<ReadonlyMap<string, number>>[] = [];
  for (const [index, restore] of restores.entries()) {
    runs.push(restore.run(() => points[index]!.capture()));
    // As long as nothing has changed, a failure ends the command.
    if (runs.length === 1) await mapDatabases(plans.slice(0, 1), () => runs[0]!);
    else await Promise.allSettled(runs);
  }
  gate?.close();
  // A node that is short of space keeps unused blocks for less time than a large restore takes.
  await shareUploads(context, plans);
  runtime.log.info("rows restored; waiting for the other nodes to apply them");
  const outcomes = plans.map(async ({ broker }, index) => ({
    changed: await runs[index]!,
    overridden: await restores[index]!.waitForBarriers(() => waitForRunningNodes(broker, runtime, signal)),
    schemaChanges: restores[index]!.schemaChanges,
  }));
  await Promise.allSettled(outcomes);
  const exact = !points.some(({ hasNewCommits }) => hasNewCommits) ? early : await saveState(context, plans, points)
    .catch((error) => void runtime.log.error("cannot save the replaced state", { reason: errorMessage(error) }));
  const saved = exact ?? early;
  const reports = plans.map(({ name, dbPath, recoveryPoint, stale, unimported }, index) => {
    const finishing = outcomes[index]!.then((outcome) => {
      const skipped = only.length > 0
        ? []
        : findSkippedTables(recoveryPoint.snapshot, saved[index]!, stale).filter((table) =>
          !(restores[index]!.restoresSchema && isUncapturedHistoryTable(table))
        );
      return describeRestore(
        recoveryPoint,
        { ...outcome, skipped, unimported, previous: saved[index]!.id },
        exact !== undefined,
        dbPath,
      );
    });
    return reportFailure(name, finishing.catch((error) => Promise.reject(toCommandError(dbPath, error))));
  });
  return { reports: await Promise.all(reports), undo: formatUndo(saved) };
}

/**
 * Takes a snapshot of each database. That of the first names the others, so that its ID stands for all.
 * @param points the states to save instead of the current ones
 */
async function saveState(
  { runtime, signal }: CommandContext,
  plans: readonly RestorePlan[],
  points: readonly UndoPoint[] = [],
): Promise<Manifest[]> {
  const taken: { name: string; id: string }[] = [];
  const snapshots = await mapDatabases(plans.toReversed(), async (plan) => {
    const { name, dbPath, site, store, broker } = plan;
    const clockLeadMs = await measureClockLead(broker.streams, runtime.log);
    const marker = new SiteMarker(broker, runtime.log);
    const companions = plan === plans[0] && taken.length > 0 ? [...taken] : undefined;
    const blocks = openBlockBackup(store, broker, { dbPath, site, runtime, signal });
    const snapshot = await createSnapshot({
      dbPath,
      site,
      store,
      runtime,
      signal,
      clockLeadMs,
      marker,
      companions,
      blocks,
      unscheduled: true,
      clone: await points[plans.indexOf(plan)]?.toClone(),
    });
    taken.push({ name, id: snapshot.id });
    return snapshot;
  });
  return snapshots.reverse();
}

function formatUndoCommand(
  { dbPath, effective }: CommandContext,
  { id }: Manifest,
  only: readonly string[],
  changesSchema: boolean,
): string {
  const tables = only.map((table) => `--table=${table}`);
  if (changesSchema && only.length > 0) tables.push("--force");
  const words = ["--cluster", ...repeatFlags(effective), ...tables, "--snapshot", id];
  return `${formatCommand("restore", dbPath)} ${words.map(quoteShellWord).join(" ")}`;
}

interface RestoreOutcome {
  /** The number of changed rows by table. */
  readonly changed: ReadonlyMap<string, number>;
  readonly overridden: number;
  readonly schemaChanges: readonly SchemaChange[];
  readonly skipped: readonly string[];
  readonly unimported: readonly string[];
  readonly previous: string;
}

function formatRows(changed: ReadonlyMap<string, number>): string {
  return [...changed].map(([table, count]) => `${table} ${count}`).join(", ");
}

function formatSchemaChanges(changes: readonly SchemaChange[]): string[] {
  return changes.map(({ table, action }) => `Schema change: ${action} ${table}`);
}

function describeRestore(
  { time, snapshot }: RecoveryPoint,
  outcome: RestoreOutcome,
  isUndoExact: boolean,
  dbPath: string,
): Report {
  const { changed, overridden, skipped, unimported } = outcome;
  const rows = formatRows(changed);
  const lines = [
    rows === ""
      ? `No rows differed from the state at ${time}.`
      : `Restored the cluster to ${time}. Rows changed per table: ${rows}.`,
    ...formatSchemaChanges(outcome.schemaChanges),
  ];
  if (!isUndoExact) {
    lines.push("The saved state may LACK the last writes before the restore. Only --at can return to them.");
  }
  if (overridden > 0) {
    lines.push(
      `The restore overrode ${overridden} changes that other nodes wrote before applying it. ` +
        `\`${formatCommand("conflicts", dbPath)}\` lists them.`,
    );
  }
  const complete = isUndoExact && skipped.length === 0 && unimported.length === 0;
  if (unimported.length > 0) {
    lines.push(
      `NO file was deleted in ${unimported.join(", ")}, whose existing files were not all stored at that time.`,
    );
  }
  if (skipped.length > 0) {
    lines.push(`NOT restored, because they are not replicated: ${skipped.join(", ")}. Use --to and copy their rows.`);
  }
  const indexes = snapshot.tables?.filter(({ rebuiltFrom }) => rebuiltFrom !== undefined).map(({ name }) => name) ?? [];
  if (rows !== "" && indexes.length > 0) {
    lines.push(`No trigger maintains these search indexes, so reindex them on each node: ${indexes.join(", ")}.`);
  }
  const json = {
    dryRun: false,
    time,
    snapshot: snapshot.id,
    complete,
    ...outcome,
    changed: Object.fromEntries(changed),
  };
  return { text: joinLines(lines), json, exitCode: complete ? EXIT.ok : EXIT.incomplete };
}

/** Waits until all running nodes have applied the current contents of the streams. Logs a warning on timeout. */
async function waitForRunningNodes(broker: Broker, runtime: Runtime, signal: AbortSignal): Promise<void> {
  const { clock, log } = runtime;
  const lastSequences = await Promise.all(broker.streams.map(async (stream) => (await stream.state()).lastSequence));
  const isBehind = ({ state, cursors, behind }: ListedNode) =>
    state === "runs" && behind.messages > 0 && lastSequences.some((end, shard) => (cursors[shard] ?? 0) < end);
  let behind: readonly ListedNode[] = [];
  const haveAllApplied = async () => {
    behind = (await listNodes(broker, runtime, signal, true)).filter(isBehind);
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
