/** Writes files so that they survive a power failure. The code rules require these functions for every durable file. */
import { randomUUID } from "node:crypto";
import {
  appendFileSync,
  closeSync,
  copyFileSync,
  existsSync,
  fsyncSync,
  linkSync,
  mkdirSync,
  openSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { open } from "node:fs/promises";
import { dirname, parse, resolve } from "node:path";
import process from "node:process";
import { clearTimeout, setTimeout } from "node:timers";
import { errorCode, unlessFailing } from "../core/errors.ts";
import { rename, renameSync, rmSync } from "./file_entries.ts";
import { closeOnExit, PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE } from "./files.ts";
import { inheritOwner } from "./inherited_owner.ts";

/** Only Windows needs write access to sync a file. */
export const SYNC_FLAGS: string = process.platform === "win32" ? "r+" : "r";

/**
 * Writes a file that by default only its owner can read. Readers see either the old or the new content, even if several
 * processes write concurrently. The new content survives a power failure unless `sync` is false.
 */
export function writeFileAtomic(
  path: string,
  data: string | Uint8Array,
  { sync = true, mode = PRIVATE_FILE_MODE }: { readonly sync?: boolean; readonly mode?: number } = {},
): void {
  const temporary = `${path}.${randomUUID()}.new`;
  try {
    const file = openSync(temporary, "wx", mode);
    try {
      inheritOwner(temporary);
      writeFileSync(file, data);
      if (sync) fsyncSync(file);
    } finally {
      closeSync(file);
    }
    renameSync(temporary, path);
  } catch (error) {
    rmSync(temporary, { force: true });
    // Callers suppress repeated errors by their text, which the random name would defeat.
    if (error instanceof Error) error.message = error.message.replaceAll(temporary, `${path}.*.new`);
    throw error;
  }
  if (sync) syncDirectory(dirname(path));
}

/** Like `writeFileAtomic`, but does not block the thread on a slow disk. A failure can leave `temporary` behind. */
export async function writeFileAtomicAsync(path: string, data: Uint8Array, temporary: string): Promise<void> {
  {
    await using file = await open(temporary, "w", PRIVATE_FILE_MODE);
    inheritOwner(temporary);
    await file.writeFile(data);
    await file.sync();
  }
  await rename(temporary, path);
  await syncDirectoryAsync(dirname(path));
}

/** Like `syncDirectory`, but does not block the thread. */
export async function syncDirectoryAsync(path: string): Promise<void> {
  try {
    await syncInBackground(path);
  } catch (error) {
    if (!isDirectorySyncUnsupported(error)) throw error;
  }
}

export function appendDurably(path: string, text: string): void {
  appendFileSync(path, text, { mode: PRIVATE_FILE_MODE });
  inheritOwner(path);
  syncFile(path);
  syncDirectory(dirname(path));
}

/** Moves a complete file, which SQLite must not have open in this process, or a directory. */
export function renameDurably(from: string, to: string): void {
  if (statSync(from).isFile()) syncFile(from);
  moveEntry(from, to);
}

/** Like `renameDurably`, but does not sync the content, so it also moves a file that cannot be opened. */
export function moveEntry(from: string, to: string): void {
  renameSync(from, to);
  for (const folder of new Set([dirname(to), dirname(from)])) syncDirectory(folder);
}

/** Like `renameDurably`, but returns false if `to` exists. The file may also keep its old name. */
export function linkDurably(from: string, to: string): boolean {
  syncFile(from);
  try {
    linkSync(from, to);
  } catch {
    if (existsSync(to)) return false;
    // The file system does not support hard links.
    renameSync(from, to);
  }
  syncDirectory(dirname(to));
  return true;
}

/** Replaces `to` with a hard link to a file that SQLite does not have open in this process, or else with a copy. */
export function duplicateDurably(from: string, to: string, temporary: string): void {
  try {
    try {
      linkSync(from, temporary);
    } catch {
      // The paths are on different volumes, or the file system does not support hard links.
      copyFileSync(from, temporary);
    }
    renameDurably(temporary, to);
  } finally {
    rmSync(temporary, { force: true });
  }
}

/** Puts a symbolic link in the place of whatever is at the path. */
export function writeSymbolicLink(path: string, target: string): void {
  const temporary = `${path}.marmot-link`;
  rmSync(temporary, { force: true });
  symlinkSync(target, temporary);
  moveEntry(temporary, path);
}

/** Creates a directory and its missing parents, which by default only their owner can use. */
export function createDirectoryDurably(path: string, mode: number = PRIVATE_DIRECTORY_MODE): void {
  const folder = resolve(path);
  // This fails if a file is in the way.
  if (existsSync(folder)) mkdirSync(folder, { recursive: true, mode });
  else createSubdirectoryDurably(parse(folder).root, folder, mode);
}

/** Like `createDirectoryDurably`, but fails instead of creating `root`, even if that vanishes during the call. */
export function createSubdirectoryDurably(root: string, path: string, mode: number = PRIVATE_DIRECTORY_MODE): void {
  const missing: string[] = [];
  for (let folder = resolve(path); folder !== resolve(root) && !existsSync(folder); folder = dirname(folder)) {
    missing.unshift(folder);
  }
  for (const folder of missing) {
    try {
      mkdirSync(folder, { mode });
    } catch (error) {
      // Another process may have created it.
      if (!existsSync(folder)) throw error;
    }
    inheritOwner(folder);
  }
  for (const folder of missing.toReversed()) syncDirectory(dirname(folder));
}

/** Makes the creation, renaming and removal of a directory's entries durable. */
export function syncDirectory(path: string): void {
  unlessFailing(() => syncFile(path), isDirectorySyncUnsupported);
}

const dueDirectorySyncs = new Map<string, Promise<void>>();

/** Like `syncDirectory`, but callers that run in step share one sync. No I/O or timer callback runs meanwhile. */
export function syncDirectorySoon(path: string): Promise<void> {
  const due = dueDirectorySyncs.get(path) ?? Promise.resolve().then(() => {
    dueDirectorySyncs.delete(path);
    syncDirectory(path);
  });
  dueDirectorySyncs.set(path, due);
  return due;
}

/** Like `renameDurably`, for a file that is synced already and stays in its directory. */
export function renameSynced(from: string, to: string): Promise<void> {
  renameSync(from, to);
  return syncDirectorySoon(dirname(to));
}

const SYNC_DELAY_MS = 1_000;

/** Syncs files and directories in the background. Their readers must detect lost writes, so errors are ignored. */
export class DeferredSync {
  private timer: ReturnType<typeof setTimeout> | undefined;
  private readonly paths = new Set<string>();

  constructor(private readonly delayMs: number = SYNC_DELAY_MS) {}

  request(...paths: readonly string[]): void {
    for (const path of paths) this.paths.add(path);
    this.timer ??= setTimeout(() => this.flush(syncInBackground), this.delayMs).unref();
  }

  /** Performs the requested syncs, by default before it returns. */
  flush(sync: (path: string) => unknown = syncFile): void {
    if (this.timer === undefined) return;
    clearTimeout(this.timer);
    this.timer = undefined;
    void Promise.allSettled([...this.paths].map((path) => Promise.try(sync, path)));
    this.paths.clear();
  }
}

async function syncInBackground(path: string): Promise<void> {
  await using file = await open(path, SYNC_FLAGS);
  await file.sync();
}

/** Windows and some file systems cannot sync a directory, and a directory may be writable without being readable. */
function isDirectorySyncUnsupported(error: unknown): boolean {
  return process.platform === "win32" || ["EINVAL", "EACCES"].includes(errorCode(error) ?? "");
}

/** Closing a database file would release this process's SQLite locks on it, so never pass one that is open. */
export function syncFile(path: string): void {
  using file = closeOnExit(openSync(path, SYNC_FLAGS));
  fsyncSync(file.descriptor);
}
