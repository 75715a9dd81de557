/** `marmot lock --maintenance`: runs a command on ordinary files while the site is paused, and publishes the result. */
import { chmodSync, chownSync, existsSync, statSync } from "node:fs";
import process from "node:process";
import type { ChannelClient } from "../../channel/client.ts";
import type { Database } from "../../core/database_interface.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { formatBytes, formatCommand } from "../../core/format.ts";
import { ProgressReporter } from "../../core/progress.ts";
import { pollUntil } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { readFreeBytes } from "../../runtime/free_space.ts";
import { SCHEMA_MODE_METADATA_KEY } from "../../sqlite/metadata/restored_settings.ts";
import { workingCopyPath } from "../../site/working_copy.ts";
import { readMetadata } from "../../sqlite/catalog/internal_tables.ts";
import { isReadOnlyReplica } from "../../sqlite/changelog/read_only_triggers.ts";
import { FileImport } from "../../sqlite/image/file_import.ts";
import { createOrdinaryCopy, findFileProblem } from "../../sqlite/copy/ordinary_file.ts";
import {
  asyncTransaction,
  COMMAND_BUSY_TIMEOUT_MS,
  isStatementRejected,
  openDatabase,
} from "../../sqlite/driver/connection.ts";
import { journalMode, readDatabaseSize } from "../../sqlite/driver/pragmas.ts";
import { mayCopyMigrations } from "../../sqlite/metadata/pending_migration.ts";
import { findDatabase, type NodePlace, removeDatabase, toCommandError } from "../../state/data_directory.ts";
import { listStartedAuxiliaries } from "../../state/site_file.ts";
import { wasStartedUnderLock } from "../commands/enclosing_lock.ts";
import type { Application } from "./application.ts";
import { releaseWithProgress } from "./lock_migration.ts";

/** The copy, the WAL of the transaction and the image can each be as large as the database. */
const COPIES_ON_DISK = 3;
const POLL_INTERVAL_MS = 50;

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
  const databases = [place, ...others].map(({ dbPath }) =>
    resources.use(openDatabase(findDatabase(dbPath, false).dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS }))
  );
  if (process.platform === "win32") throw refuse(place.dbPath, "Windows cannot move an open file. Use `marmot import`");
  for (const db of databases) {
    if (journalMode(db) !== "wal") throw refuse(db.path, "it has a rollback journal. Start Marmot with --wal");
    if (!hasReplicatedSchema(db)) {
      throw refuse(db.path, `its schema is not replicated. Run \`${formatCommand("schema", db.path)} replicated\``);
    }
  }
  requireWritable(databases);
  const code = await whilePaused(context, databases, async (lost) => {
    using copies = new DisposableStack();
    for (const db of databases) {
      copies.defer(() => removeDatabase(workingCopyPath(db.path)));
      await createWorkingCopy(db);
    }
    const code = await runOnCopies(context, databases, application, lost);
    if (code !== EXIT.ok) return code;
    log.info("comparing the result with the site's databases");
    for (const db of databases) importResult(db);
    return code;
  });
  if (code !== EXIT.ok) log.error("the command failed, so the site continues with its old databases", { code });
  return code;
}

async function createWorkingCopy(db: Database): Promise<void> {
  const [copy, { mode, uid, gid }] = [workingCopyPath(db.path), statSync(db.path)];
  removeDatabase(copy);
  await createOrdinaryCopy(db, copy);
  chmodSync(copy, mode);
  if (process.geteuid?.() === 0) chownSync(copy, uid, gid);
}

async function runOnCopies(
  { node, stop }: MaintenanceContext,
  databases: readonly Database[],
  application: Application,
  lost: AbortSignal,
): Promise<number> {
  await node.call("maintain", { step: "install", databases: databases.map(({ path }) => path) }, stop);
  stop.throwIfAborted();
  const code = await application.run(lost);
  if (lost.aborted) {
    throw refuse(databases[0]!.path, "the node has stopped or lost the write lease. Try again when it runs");
  }
  await node.call("maintain", { step: "reinstate" });
  // A command that is told to stop may exit with 0 before it has finished.
  return application.isTerminating ? code || EXIT.failure : code;
}

function importResult(db: Database): void {
  const copy = workingCopyPath(db.path);
  const problem = findFileProblem(copy, db);
  if (problem !== undefined) {
    throw refuse(db.path, `the command's result is unusable, because ${problem}. Correct the command`);
  }
  // The check has removed the WAL, unless another connection remains.
  if (existsSync(`${copy}-wal`)) {
    throw refuse(
      db.path,
      "another process still has the command's copy open, where its writes are lost. Stop it, and try again",
    );
  }
  new FileImport(db, copy, true).apply();
}

/** Pauses all nodes, runs `write` under the lease and in a transaction on each database, and waits for the confirmation. */
export async function whilePaused<T>(
  { node, place, runtime, stop }: MaintenanceContext,
  databases: readonly Database[],
  write: (lost: AbortSignal) => Promise<T>,
): Promise<T> {
  const { clock, log } = runtime;
  if (wasStartedUnderLock()) {
    throw refuse(
      place.dbPath,
      "pausing the site would stop or await the `marmot lock` around this command. Remove that one",
    );
  }
  log.info("stopping the applications and workers of all nodes");
  await node.call("maintain", { step: "pause" }, stop);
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
  const result = await inTransactions(databases, async () => {
    const result = await write(hold.lost);
    // Signals and the node's messages have had to wait for the SQL.
    await clock.sleep(POLL_INTERVAL_MS, signal);
    return result;
  });
  log.info("waiting for the cluster to confirm the outcome");
  await releaseWithProgress(hold, place, runtime, stop);
  await node.call("maintain", { step: "end" }, stop).catch((error) =>
    log.warn("the outcome is confirmed, but the nodes will resume late", { reason: errorMessage(error) })
  );
  return result;
}

/** Commits to no database before `write` has succeeded. */
export async function inTransactions<T>([db, ...others]: readonly Database[], write: () => Promise<T>): Promise<T> {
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
export function requireWritable(databases: readonly Database[], sourceBytes = 0): void {
  const bytes = databases.reduce((sum, db) => sum + readDatabaseSize(db).bytes, 0);
  const needed = COPIES_ON_DISK * Math.max(bytes, sourceBytes);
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
