/** Locates a database that may not exist yet, and its data directory. */
import { existsSync, lstatSync, readlinkSync, realpathSync } from "node:fs";
import { basename, dirname, join, resolve } from "node:path";
import { EXIT, MarmotError } from "../core/errors.ts";
import { describeOwner, isDenied } from "../runtime/permissions.ts";

/** The file in the data directory that contains the settings for new nodes. */
export const JOIN_FILE = "join.json";

export interface DatabasePaths {
  /** The real path of the database file, with symbolic links resolved. */
  readonly dbPath: string;
  /** The data directory, `<db>-marmot`, which has mode 0700. */
  readonly folder: string;
}

/** Resolves the paths of a database and its data directory, following symbolic links. The database need not exist. */
export function resolveDatabasePaths(dbPath: string): DatabasePaths {
  const full = resolveRealPath(dbPath);
  return { dbPath: full, folder: `${full}-marmot` };
}

function resolveRealPath(dbPath: string): string {
  if (existsSync(dbPath)) return realpathSync(dbPath);
  requireVisible(dbPath);
  const full = join(resolveParentDirectory(dbPath), basename(dbPath));
  // SQLite creates the target of a dangling symbolic link.
  const isLink = lstatSync(full, { throwIfNoEntry: false })?.isSymbolicLink() === true;
  return isLink ? resolveRealPath(resolve(dirname(full), readlinkSync(full))) : full;
}

/** @throws MarmotError (database) if a path only seems to be missing, because a directory above it denies access */
export function requireVisible(path: string): void {
  try {
    lstatSync(path);
  } catch (error) {
    if (!isDenied(error)) return;
    throw new MarmotError(`Cannot open ${path}: permission denied. ${describeOwner(path)}`, EXIT.database);
  }
}

function resolveParentDirectory(dbPath: string): string {
  const folder = dirname(resolve(dbPath));
  if (existsSync(folder)) return realpathSync(folder);
  throw new MarmotError(`Cannot create ${dbPath}: its directory does not exist.`, EXIT.database);
}

/** Returns true if a node with this data directory has ever connected to its broker. */
export function hasJoinInfo(folder: string): boolean {
  return existsSync(join(folder, JOIN_FILE));
}
