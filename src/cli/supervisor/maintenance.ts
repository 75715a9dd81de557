/** `marmot lock --maintenance`: runs a command on ordinary files while the site is paused, and publishes the result. */
import { chmodSync, chownSync, existsSync, type Stats, statSync } from "node:fs";
import process from "node:process";
import type { ChannelClient } from "../../channel/client.ts";
import type { Database } from "../../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { formatBytes, formatCommand } from "../../core/format.ts";
import { ProgressReporter } from "../../core/progress.ts";
import { pollUntil } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { sum } from "../../core/numbers.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import { SCHEMA_MODE_METADATA_KEY } from "../../sqlite/metadata/restored_settings.ts";
import { discardedPath } from "../../host/saved_database.ts";
import { readMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { isReadOnlyReplica, rejectWrites } from "../../sqlite/changelog/read_only_triggers.ts";
import { FileImport } from "../../sqlite/image/file_import.ts";
import { findFileProblem, makeOrdinary } from "../../sqlite/copy/ordinary_file.ts";
import {
  asyncTransaction,
  COMMAND_BUSY_TIMEOUT_MS,
  isStatementRejected,
  openDatabase,
  openFile,
} from "../../sqlite/driver/connection.ts";
import { journalMode, prepareCheckpoint, readDatabaseSize, switchToWal } from "../../sqlite/driver/pragmas.ts";
import { mayCopyMigrations } from "../../sqlite/metadata/pending_migration.ts";
import { findDatabase, type NodePlace, toCommandError } from "../../state/data_directory.ts";
import { listStartedAuxiliaries } from "../../state/site_file.ts";
import { wasStartedUnderLock } from "../commands/enclosing_lock.ts";
import type { Application } from "./application.ts";
import { releaseWithProgress } from "./lock_migration.ts";
import type { MaintenanceStep } from "../../channel/protocol.ts";
import { originalPath } from "../../runtime/original_database.ts";
import { readSchema } from "../../sqlite/catalog/introspect.ts";
import { type FileLayout, hasSameMark, readLayout, renewMark } from "../../sqlite/copy/saved_copy.ts";
import { listImportNotes } from "./import_notes.ts";
import { waitUntilPublished } from "../../state/position.ts";

/** The copy, the WAL of the transaction and the image can each be as large as the database. */
const IMPORT_COPIES = 3;
/** A command that rebuilds the tables doubles the file, and SQLite journals the copy that is written back into it. */
const MAINTENANCE_COPIES = 6;
const POLL_INTERVAL_MS = 50;
const PUBLISH_TIMEOUT_MS = 60_000;
const LOST = "the node has stopped or lost the write lease. Try again when it runs";

type Outcomes = Extract<MaintenanceStep, { step: "reinstate" }>["outcomes"];

export interface MaintenanceContext {
  readonly node: ChannelClient;
  /** The site's main database. */
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly stop: AbortSignal;
}

/** Returns the command's exit code. @throws MarmotError if it did not run, or its result is not confirmed */
export async function runMaintenance(context: MaintenanceContext, application: Application): Promise<number> {
  const { place, runtime: { log } } = context;
  using resources = new DisposableStack();
  const others = listStartedAuxiliaries(place.dbPath).filter(({ kind }) => kind === "application");
  const open = (stack: DisposableStack) =>
    [place, ...others].map(({ dbPath }) =>
      stack.use(openDatabase(findDatabase(dbPath, false).dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS }))
    );
  {
    // The node would take an open connection for an application's.
    using connections = new DisposableStack();
    requireMaintainable(open(connections));
  }
  await pauseNodes(context, { needsUnusedFiles: true });
  const databases = open(resources);
  const code = await whilePaused(context, databases, async (lost) => {
    const files = await handOver(context, databases, lost);
    resources.dispose();
    // The last connection to close removes the WAL.
    for (const { path } of files.filter(({ path }) => existsSync(`${path}-wal`))) {
      log.warn("another process has the database open, so the command must not replace the file", { db: path });
    }
    return await runAndImport(context, files, application, lost);
  });
  if (code !== EXIT.ok) {
    log.error("the command failed, so the site continues with its old databases", {
      code,
      discarded: discardedPath(place.dbPath),
    });
    return code;
  }
  await context.node.call("maintain", { step: "check release" }, context.stop).catch((cause) => {
    throw new MarmotError(
      `Cannot resume the application: ${errorMessage(cause)}. The site has the command's result, so do not repeat ` +
        "it. See the application's log, install a working release and reload it on each node.",
      EXIT.failure,
    );
  });
  return code;
}

function requireMaintainable(databases: readonly Database[]): void {
  for (const db of databases) {
    if (process.platform === "win32") {
      throw refuse(db.path, "Windows cannot stop the command's processes reliably. Use `marmot import FILE`");
    }
    if (journalMode(db) !== "wal") throw refuse(db.path, "it has a rollback journal. Start Marmot with --wal");
    if (!hasReplicatedSchema(db)) {
      throw refuse(db.path, `its schema is not replicated. Run \`${formatCommand("schema", db.path)} replicated\``);
    }
  }
  requireWritable(databases, 0, MAINTENANCE_COPIES);
}

/** A database as the command gets it. */
interface OrdinaryFile {
  readonly path: string;
  readonly stats: Stats;
  readonly layout: FileLayout;
}

/** Lets the node save the databases and close them, and removes Marmot's objects before anybody else can write. */
async function handOver(
  context: MaintenanceContext,
  databases: readonly Database[],
  lost: AbortSignal,
): Promise<OrdinaryFile[]> {
  // A snapshot that the command takes would wait for these changes.
  const wait = {
    clock: context.runtime.clock,
    signal: AbortSignal.any([context.stop, lost]),
    timeoutMs: PUBLISH_TIMEOUT_MS,
  };
  for (const { path } of databases) await waitUntilPublished(path, wait);
  await inTransactions(databases, () => databases.forEach(renewMark));
  await commitUnlessLost(context, databases, lost, async () => {
    await context.node.call("maintain", { step: "save", databases: databases.map(({ path }) => path) }, context.stop);
    for (const db of databases) {
      if (!existsSync(originalPath(db.path))) throw refuse(db.path, "the running node is an older release. Restart it");
      makeOrdinary(db);
    }
  });
  // A command that copies or replaces the file may overlook its WAL.
  for (const db of databases) prepareCheckpoint(db, "TRUNCATE").get();
  return databases.map((db) => ({ path: db.path, stats: statSync(db.path), layout: readLayout(db) }));
}

async function runAndImport(
  context: MaintenanceContext,
  files: readonly OrdinaryFile[],
  application: Application,
  lost: AbortSignal,
): Promise<number> {
  const { node, place, stop } = context;
  let outcomes: Outcomes = {};
  try {
    stop.throwIfAborted();
    const code = await application.run(lost);
    files.forEach(restoreOwner);
    if (lost.aborted) throw refuse(place.dbPath, LOST);
    // A command that is told to stop may exit with 0 before it has finished.
    if (code !== EXIT.ok || application.isTerminating) return code || EXIT.failure;
    await node.call("maintain", { step: "check links" }).catch((error) =>
      Promise.reject(refuse(place.dbPath, errorMessage(error)))
    );
    outcomes = await importResults(context, files, lost);
    return code;
  } finally {
    if (!lost.aborted) {
      await node.call("maintain", { step: "reinstate", outcomes }).catch((cause) => {
        const remedy = "The node completes it when it can. Check the migration history before you repeat the command.";
        throw new MarmotError(`Cannot end the maintenance: ${errorMessage(cause)}. ${remedy}`, EXIT.failure);
      });
    }
  }
}

/** The node and the application must be able to write a file that the command has put in the database's place. */
function restoreOwner({ path, stats: { mode, uid, gid } }: OrdinaryFile): void {
  const [found, user] = [statSync(path, { throwIfNoEntry: false }), process.geteuid!()];
  if (found === undefined || (user !== 0 && user !== found.uid)) return;
  if (found.mode !== mode) chmodSync(path, mode);
  if (user === 0) chownSync(path, uid, gid);
  else if (found.gid !== gid && process.getgroups?.().includes(gid)) chownSync(path, user, gid);
}

/** Writes the command's changes to the saved copies, where Marmot's triggers capture them. */
async function importResults(
  context: MaintenanceContext,
  files: readonly OrdinaryFile[],
  lost: AbortSignal,
): Promise<Outcomes> {
  const { log } = context.runtime;
  log.info("comparing the result with the site's databases");
  using resources = new DisposableStack();
  const open = (path: string) => resources.use(openFile(path, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS }));
  const pairs = files.map(({ path, layout: before }) => {
    const saved = open(originalPath(path));
    const problem = findFileProblem(path, saved);
    if (problem !== undefined) {
      throw refuse(path, `the command's result is unusable, because ${problem}. Correct the command`);
    }
    const live = open(path);
    switchToWal(live);
    const { pages, autoVacuum } = readLayout(live);
    return { live, saved, isCompacted: pages < before.pages || autoVacuum !== before.autoVacuum };
  });
  const databases = [...pairs.map(({ live }) => live), ...pairs.map(({ saved }) => saved)];
  const notes = await commitUnlessLost(context, databases, lost, () =>
    pairs.flatMap(({ live, saved, isCompacted }) => {
      if (hasSameMark(live, saved)) throw refuse(live.path, LOST);
      rejectWrites(live, readSchema(live, true).tables.values(), "a maintenance of Marmot is ending; try again");
      const plan = new FileImport(saved, live.path, true);
      plan.apply(isCompacted);
      renewMark(saved);
      const notes = listImportNotes(saved, findDatabase(live.path, false), plan, true);
      return isCompacted ? [...notes, `Only this node gets the effects of VACUUM on ${live.path}.`] : notes;
    }));
  for (const detail of notes) log.warn("a part of the result is not replicated", { detail });
  return Object.fromEntries(pairs.map(({ live, isCompacted }) => [live.path, isCompacted ? "compacted" : "imported"]));
}

export async function pauseNodes(
  { node, place, runtime: { log }, stop }: MaintenanceContext,
  options: { readonly needsUnusedFiles: boolean },
): Promise<void> {
  if (wasStartedUnderLock()) {
    throw refuse(
      place.dbPath,
      "pausing the site would stop or await the `marmot lock` around this command. Remove that one",
    );
  }
  log.info("stopping the applications and workers of all nodes");
  await node.call("maintain", { step: "pause", ...options }, stop);
}

/** After `pauseNodes`, runs `write` under the lease, waits for the confirmation and lets the nodes resume. */
export async function whilePaused<T>(
  { node, place, runtime, stop }: MaintenanceContext,
  databases: readonly Database[],
  write: (lost: AbortSignal) => Promise<T>,
): Promise<T> {
  const { clock, log } = runtime;
  const waiting = new ProgressReporter(runtime, () => ({ task: "waiting for the write lease" }));
  const hold = await node.acquire({ use: "command", awaitsCommits: true }, stop).finally(() =>
    waiting[Symbol.dispose]()
  );
  const signal = AbortSignal.any([stop, hold.lost]);
  // What the applications have written while they stopped must outlast a rewind.
  await hold.confirm(signal);
  await pollUntil(
    () => databases.filter(hasReplicatedSchema).every(mayCopyMigrations),
    POLL_INTERVAL_MS,
    clock,
    signal,
  );
  const result = await write(hold.lost);
  log.info("waiting for the cluster to confirm the outcome");
  await releaseWithProgress(hold, place, runtime, stop);
  await node.call("maintain", { step: "end" }, stop).catch((error) =>
    log.warn("the outcome is confirmed, but the nodes will resume late", { reason: errorMessage(error) })
  );
  return result;
}

/** Like `inTransactions`, but rolls back if the lease was lost or this process was told to stop. */
export function commitUnlessLost<T>(
  { runtime, stop }: MaintenanceContext,
  databases: readonly Database[],
  lost: AbortSignal,
  write: () => T | Promise<T>,
): Promise<T> {
  return inTransactions(databases, async () => {
    const result = await write();
    // Signals and the node's messages have had to wait for the SQL.
    await runtime.clock.sleep(POLL_INTERVAL_MS, AbortSignal.any([stop, lost]));
    return result;
  });
}

/** Commits to no database before `write` has succeeded, and to the first one last. */
export async function inTransactions<T>([db, ...others]: readonly Database[], write: () => T | Promise<T>): Promise<T> {
  if (db === undefined) return await write();
  return await asyncTransaction(db, () => inTransactions(others, write)).catch((error) => {
    if (!isStatementRejected(error)) throw toCommandError(db.path, error);
    throw refuse(
      db.path,
      `Marmot's SQLite cannot repeat the change (${error.message}). Make it under a plain \`marmot lock\``,
    );
  });
}

export function hasReplicatedSchema(db: Database): boolean {
  return readMetadata(db, SCHEMA_MODE_METADATA_KEY) === "replicated";
}

/** @param sourceBytes the size of a file to import */
export function requireWritable(databases: readonly Database[], sourceBytes = 0, copies: number = IMPORT_COPIES): void {
  const bytes = sum(databases.map((db) => readDatabaseSize(db).bytes));
  const needed = copies * Math.max(bytes, sourceBytes);
  for (const db of databases) {
    if (isReadOnlyReplica(db)) throw refuse(db.path, "this node is a read-only replica. Use a writable node");
    const missing = needed - readFreeBytes(db.path);
    if (missing > 0) {
      throw refuse(db.path, `that can take ${formatBytes(needed)} of disk space. Free ${formatBytes(missing)} more`);
    }
  }
}

export function refuse(dbPath: string, cause: string): MarmotError {
  return new MarmotError(`Cannot replace the contents of ${dbPath}: ${cause}. No database has changed.`, EXIT.refused);
}
