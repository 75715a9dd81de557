/** Watches the configured paths that lead to their databases through symbolic links. The application opens those paths. */
import { existsSync, lstatSync, readlinkSync, realpathSync } from "node:fs";
import { basename, dirname, resolve } from "node:path";
import { moveEntry, writeSymbolicLink } from "../runtime/atomic_file.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { originalPath } from "../runtime/original_database.ts";
import { DATABASE_FILE_SUFFIXES, isRunning } from "../state/data_directory.ts";
import { resolveDatabasePaths } from "../state/database_paths.ts";
import type { Registry } from "../core/broker_interface.ts";
import { errorMessage } from "../core/errors.ts";
import { textKey } from "../core/registry_client.ts";
import { retryBroker } from "../core/retry.ts";
import { may } from "../core/roles.ts";
import type { Runtime } from "../core/runtime_interface.ts";

/** A second link, which leads a restarted node to its data directory if a maintenance command has replaced the first. */
const SPARE_SUFFIX = "-marmot-link";
/** The name of a symbolic link through which a node opens the main database. The node directory has only real paths. */
export const LINK_KEY = textKey("main-link");

/** Puts back a link after a crash during a maintenance. Call it before the path is resolved. */
export function recoverLink(path: string): void {
  const spare = path + SPARE_SUFFIX;
  if (!isLink(spare)) return;
  const place = { ...resolveDatabasePaths(spare), created: false };
  if (isRunning(place)) return;
  if (existsSync(originalPath(place.dbPath)) && resolveDatabasePaths(path).dbPath !== place.dbPath) {
    // The application may have written to that file since the crash.
    for (const suffix of DATABASE_FILE_SUFFIXES) {
      if (existsSync(path + suffix)) moveEntry(path + suffix, `${path}.discarded${suffix}`);
    }
    moveEntry(spare, path);
  } else rmSync(spare);
}

function isLink(path: string): boolean {
  return existsSync(dirname(path)) && lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink() === true;
}

function writeSpareLink(path: string, target: string): void {
  try {
    writeSymbolicLink(path + SPARE_SUFFIX, target);
  } catch (error) {
    // A command cannot replace the link in a read-only directory either.
    if (!["EACCES", "EROFS"].includes((error as NodeJS.ErrnoException).code ?? "")) throw error;
  }
}

export class DatabaseLinks {
  private readonly links: readonly { readonly path: string; readonly dbPath: string }[];

  constructor(paths: readonly string[]) {
    this.links = paths.filter((path) => existsSync(dirname(path))).map((path) => ({
      path: resolve(path),
      dbPath: resolveDatabasePaths(path).dbPath,
    }))
      .filter(({ path, dbPath }) => path !== dbPath);
  }

  /** A path that has vanished, as with an old release's directory, takes no writes and is no problem. */
  findProblem(): string | undefined {
    const link = this.links.find(({ path, dbPath }) => existsSync(path) && realpathSync(path) !== dbPath);
    return link && `${link.path} no longer leads to the replicated file ${link.dbPath}`;
  }

  /** Returns a function that puts back the links that have since been removed, or replaced by something else. */
  save(): () => void {
    const saved = this.links.filter(({ path }) => isLink(path))
      .map((link) => ({ ...link, target: readlinkSync(link.path) }));
    for (const { path, target } of saved) writeSpareLink(path, target);
    return () => {
      for (const { path, dbPath, target } of saved) {
        if (existsSync(dirname(path)) && resolveDatabasePaths(path).dbPath !== dbPath) writeSymbolicLink(path, target);
        if (isLink(path + SPARE_SUFFIX)) rmSync(path + SPARE_SUFFIX);
      }
    };
  }
}

export async function recordLinkName(
  registry: Registry,
  path: string,
  { clock, log }: Runtime,
  signal: AbortSignal,
): Promise<void> {
  if (!may(registry.restriction, "manage the cluster")) return;
  try {
    if (basename(path) === basename(resolveDatabasePaths(path).dbPath)) return;
    await retryBroker(() => LINK_KEY.set(registry, basename(path)), clock, signal);
  } catch (error) {
    if (!signal.aborted) log.warn("cannot record the database's name for new nodes", { reason: errorMessage(error) });
  }
}
