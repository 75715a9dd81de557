/**
 * Puts a working copy at a database's path, and takes it away again. Hard links keep the original and its WAL, so open
 * connections and their locks stay valid. While the directory with those links exists, it is the database.
 */
import { existsSync, rmSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import type { Log } from "../core/runtime_interface.ts";
import { createDirectoryDurably, linkEntry, moveEntry } from "../runtime/atomic_file.ts";
import { originalPath } from "../runtime/original_database.ts";
import { DATABASE_FILE_SUFFIXES, removeDatabase, tryLockNode } from "../state/data_directory.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";

/** A command is killed within two seconds after `marmot lock` or its node. Until then, it could open the original. */
export const COMMAND_EXIT_MS = 3_000;

/** Where the working copy is before and after the command. */
export function workingCopyPath(dbPath: string): string {
  return join(`${dbPath}-marmot`, "working-copy.db");
}

export function installWorkingCopy(dbPath: string): void {
  const original = originalPath(dbPath);
  const staging = clearStaging(dbPath);
  createDirectoryDurably(staging);
  linkFiles(dbPath, join(staging, basename(original)));
  moveEntry(staging, dirname(original));
  removeDatabase(dbPath);
  moveEntry(workingCopyPath(dbPath), dbPath);
}

/** Undoes `installWorkingCopy`, however far that or this function has come before. */
export function reinstateOriginal(dbPath: string): void {
  const original = originalPath(dbPath);
  if (!existsSync(original)) return;
  removeDatabase(workingCopyPath(dbPath));
  for (const suffix of listSuffixes(dbPath)) moveEntry(dbPath + suffix, workingCopyPath(dbPath) + suffix);
  linkFiles(original, dbPath);
  moveEntry(dirname(original), clearStaging(dbPath));
  clearStaging(dbPath);
}

/** Recovers from an interrupted maintenance. Call it before a starting node looks at the database. */
export async function discardWorkingCopy(path: string, log: Log): Promise<void> {
  if (!existsSync(dirname(path))) return;
  const { dbPath, folder } = resolveDatabasePaths(path);
  if (!existsSync(originalPath(dbPath))) return;
  await sleep(COMMAND_EXIT_MS);
  const lock = tryLockNode({ dbPath, folder, created: false }, COMMAND_EXIT_MS);
  if (lock === undefined) return;
  try {
    // The copy stays, because somebody may have taken it for the database while the node was down.
    log.warn("a maintenance was interrupted; returning to the original database", { kept: workingCopyPath(dbPath) });
    reinstateOriginal(dbPath);
  } finally {
    lock.release();
  }
}

/** The main file comes last, so that nobody opens it without its WAL. */
function linkFiles(from: string, to: string): void {
  for (const suffix of listSuffixes(from).reverse()) linkEntry(from + suffix, to + suffix);
}

function listSuffixes(dbPath: string): string[] {
  return DATABASE_FILE_SUFFIXES.filter((suffix) => existsSync(dbPath + suffix));
}

function clearStaging(dbPath: string): string {
  const staging = `${dirname(originalPath(dbPath))}.partial`;
  rmSync(staging, { recursive: true, force: true });
  return staging;
}
