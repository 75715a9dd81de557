/**
 * Saves a database before a maintenance command gets it, and returns to that copy afterwards. While the copy exists, it
 * is the replicated database. See docs/internals/maintenance.md.
 */
import { chmodSync, existsSync, statSync, truncateSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { errorMessage } from "../core/errors.ts";
import { NEVER, retry } from "../core/retry.ts";
import type { Log, Runtime } from "../core/runtime_interface.ts";
import { sum } from "../core/numbers.ts";
import { createDirectoryDurably, moveEntry, renameDurably } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { giveToDirectoryOwner } from "../runtime/file_owner.ts";
import { readFreeBytes } from "../runtime/free_space.ts";
import { originalPath } from "../runtime/original_database.ts";
import { copyDatabase } from "../sqlite/copy/online_copy.ts";
import {
  alignSchemaVersions,
  copyBack,
  type FileLayout,
  hasSameMark,
  readLayout,
  readMark,
  setSchemaVersion,
} from "../sqlite/copy/saved_copy.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openFile, sqliteProblem, transaction } from "../sqlite/driver/connection.ts";
import { readDatabaseSize, switchToWal } from "../sqlite/driver/pragmas.ts";
import { removeDatabase, toCommandError, tryLockNode, withDatabase } from "../state/data_directory.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import { readMetadata } from "../sqlite/catalog/internal_tables.ts";
import { schemaVersion } from "../sqlite/catalog/introspect.ts";

/** A command is killed within two seconds after `marmot lock` or its node. Until then, it could still write. */
export const COMMAND_EXIT_MS = 3_000;
const BUSY_RETRY_MS = 5;
const SPACE_MARGIN = 1.1;

/** What has become of the command's result. A "compacted" one is "imported" too. */
export type Outcome = "discarded" | "imported" | "compacted";

/** Another connection must hold the write lock. */
export async function saveDatabase(dbPath: string): Promise<void> {
  const original = originalPath(dbPath);
  const staging = clearStaging(dbPath);
  createDirectoryDurably(staging);
  await copyDurably(dbPath, join(staging, basename(original)));
  moveEntry(staging, dirname(original));
}

/** The mark changes when the command's result is committed to the copy. */
export function readSavedMark(dbPath: string): string | undefined {
  using saved = openFile(originalPath(dbPath), { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
  return readMark(saved);
}

/** Gives the live file the saved copy's contents in one transaction, and removes the copy. It can be repeated. */
export async function reinstateDatabase(
  dbPath: string,
  outcome: Outcome,
  { clock, log }: Pick<Runtime, "clock" | "log">,
): Promise<void> {
  const original = originalPath(dbPath);
  if (!existsSync(original)) return;
  const whenUnlocked = <T>(action: () => T) => {
    const deadline = clock.now() + COMMAND_BUSY_TIMEOUT_MS;
    const policy = (error: unknown) =>
      sqliteProblem(error) === "busy" && clock.now() < deadline ? BUSY_RETRY_MS : undefined;
    return retry(action, policy, clock, NEVER);
  };
  if (!existsSync(dbPath)) {
    openFile(dbPath).close();
    chmodSync(dbPath, statSync(original).mode);
    giveToDirectoryOwner(dbPath, log);
  }
  const prepare = () => prepareFiles(dbPath, outcome);
  const plan = await whenUnlocked(prepare).catch((error) => {
    if (!["corrupt", "not a database"].includes(sqliteProblem(error))) throw error;
    // This fails if the damage is in the saved copy instead.
    withDatabase(dbPath, { readOnly: true }, (saved) => readMetadata(saved, "schema"));
    // SQLite writes only to a database, and an empty file is one.
    truncateSync(dbPath);
    return whenUnlocked(prepare);
  });
  if (plan !== undefined) {
    if (outcome === "discarded") await keepDiscarded(dbPath, log);
    await copyBack(original, dbPath, plan.layout, log);
  }
  moveEntry(dirname(original), clearStaging(dbPath));
  clearStaging(dbPath);
}

/** Returns undefined if there is nothing to copy. */
function prepareFiles(dbPath: string, outcome: Outcome): { readonly layout: FileLayout | undefined } | undefined {
  using saved = openFile(originalPath(dbPath));
  using live = openFile(dbPath);
  switchToWal(live);
  return transaction(live, "IMMEDIATE", () => {
    if (hasSameMark(live, saved)) return undefined;
    alignSchemaVersions(live, saved);
    const [layout, former] = [readLayout(live), readLayout(saved)];
    if (outcome === "compacted") return { layout };
    // In WAL mode, a file keeps its page size.
    return { layout: layout.pageBytes === former.pageBytes ? undefined : { ...former, pageBytes: layout.pageBytes } };
  });
}

/** The file may also have the writes of other processes than the command. */
async function keepDiscarded(dbPath: string, log: Log): Promise<void> {
  const kept = discardedPath(dbPath);
  // The return comes first. It writes the whole saved copy to the WAL.
  const needed = sum([dbPath, originalPath(dbPath)].map((path) => readDatabaseBytes(path)));
  if (readFreeBytes(dbPath) < SPACE_MARGIN * needed) {
    return log.warn("cannot keep a copy of the discarded database", { reason: "the disk is too full" });
  }
  await copyDurably(dbPath, kept).then(
    () => log.warn("returning to the database from before the maintenance", { kept }),
    (error) => log.warn("cannot keep a copy of the discarded database", { reason: errorMessage(error) }),
  );
}

function readDatabaseBytes(path: string): number {
  using db = openFile(path, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
  return readDatabaseSize(db).bytes;
}

export function discardedPath(dbPath: string): string {
  return join(`${dbPath}-marmot`, "working-copy.db");
}

/** Recovers from an interrupted maintenance. Call it before a starting node looks at the database. */
export async function recoverFromMaintenance(path: string, runtime: Runtime): Promise<void> {
  if (!existsSync(dirname(path))) return;
  const { dbPath, folder } = resolveDatabasePaths(path);
  if (!existsSync(originalPath(dbPath))) return;
  await runtime.clock.sleep(COMMAND_EXIT_MS, NEVER);
  const lock = tryLockNode({ dbPath, folder, created: false }, COMMAND_EXIT_MS);
  if (lock === undefined) return;
  try {
    runtime.log.warn("a maintenance was interrupted");
    await reinstateDatabase(dbPath, "discarded", runtime);
  } catch (error) {
    throw toCommandError(dbPath, error);
  } finally {
    lock.release();
  }
}

/** Makes a durable copy with the same schema version and permissions. */
export async function copyDurably(from: string, to: string): Promise<void> {
  const partial = `${to}.partial`;
  using source = openFile(from);
  removeDatabase(partial);
  try {
    await copyDatabase(source, partial, NEVER, () => {/* The file is unused or in WAL mode. */});
    withDatabase(partial, {}, (copy) => setSchemaVersion(copy, schemaVersion(source)));
    chmodSync(partial, statSync(from).mode);
    removeDatabase(to);
    renameDurably(partial, to);
  } finally {
    removeDatabase(partial);
  }
}

function clearStaging(dbPath: string): string {
  const staging = `${dirname(originalPath(dbPath))}.partial`;
  rmSync(staging, { recursive: true, force: true });
  return staging;
}
