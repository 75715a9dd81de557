/** Checks the list of a site's databases, and obtains and starts one of those besides the main one. */
import { existsSync } from "node:fs";
import { basename } from "node:path";
import { openAuxiliaryStore } from "../backup/stores/auxiliary_store.ts";
import { cloneMember } from "../../snapshot/transfer/clone_from_cluster.ts";
import { listPeerNames } from "../../cluster/node_directory.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCommand } from "../../core/format.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { completeLog } from "../../state/remedies.ts";
import { type NodeHost, type RunningNode, startNode } from "../../node/node.ts";
import { IdSequences } from "../../sqlite/metadata/id_partitions.ts";
import {
  findDatabase,
  formatNodeName,
  hasFile,
  isReplicated,
  removeDatabase,
  requireSqlite,
  withDatabase,
} from "../../state/data_directory.ts";
import { siteFilePath } from "../../state/site_file.ts";
import { hasJoinInfo, resolveDatabasePaths } from "../../state/database_paths.ts";
import { recoverLink } from "../../host/database_links.ts";
import { restoreOnStart } from "../backup/restore_on_start.ts";
import type { Auxiliary, AuxiliaryOptions } from "../../host/site_interface.ts";

const MAX_DATABASES = 16;
/** Escaped, a name must still fit a folder's name in the store. */
const MAX_NAME_BYTES = 80;

/**
 * Returns the auxiliaries for the databases that follow the main one on the command line.
 * @throws MarmotError before anything has been changed
 */
export function listAuxiliaries(main: string, paths: readonly string[]): Auxiliary[] {
  const reject = (subject: string, reason: string) =>
    new MarmotError(`Cannot replicate ${subject}: ${reason}.`, EXIT.usage);
  for (const path of paths) recoverLink(path);
  if (paths.length >= MAX_DATABASES) {
    throw reject(
      `${paths.length + 1} databases`,
      `a site has at most ${MAX_DATABASES}. Divide them among several sites`,
    );
  }
  if (paths.length === 0) return [];
  const all = [main, ...paths].map((path) => ({ name: basename(path), dbPath: resolveDatabasePaths(path).dbPath }));
  return all.slice(1).map((auxiliary, index) => {
    const { name, dbPath } = auxiliary;
    const twin = all.slice(0, index + 1).find((other) => other.name === name || other.dbPath === dbPath);
    if (twin?.dbPath === dbPath) throw reject(`${dbPath} twice`, "list each database once");
    if (twin) throw reject(`${twin.dbPath} and ${dbPath}`, "nodes identify a database by its file name. Rename one");
    if (new TextEncoder().encode(name).length > MAX_NAME_BYTES || /^-|[\\\p{Cc}]/u.test(name)) {
      const rule = `at most ${MAX_NAME_BYTES} bytes, and no leading dash, backslash or control character`;
      throw reject(JSON.stringify(name), `a file name must have ${rule}. Rename it`);
    }
    if (existsSync(dbPath)) requireUnclaimedDatabase(dbPath);
    return { ...auxiliary, kind: "application", givenPath: paths[index] };
  });
}

function requireUnclaimedDatabase(dbPath: string): void {
  const place = findDatabase(dbPath, false);
  try {
    requireSqlite(place);
  } catch (error) {
    if (error instanceof MarmotError) error.message += " To run an application, put it after --.";
    throw error;
  }
  if (!hasJoinInfo(place.folder) || !isReplicated(dbPath)) return;
  throw new MarmotError(
    `Cannot add ${dbPath} to the site: it has a cluster of its own. Stop that node, run ` +
      `\`${formatCommand("cleanup", dbPath)}\` and remove ${place.folder}.`,
    EXIT.refused,
  );
}

/** True if the database has been an auxiliary on this node, even if its file is now missing. */
export function wasAuxiliary(dbPath: string): boolean {
  return existsSync(siteFilePath(dbPath));
}

export function hasIdPartition(dbPath: string): boolean {
  return hasFile(dbPath) && wasAuxiliary(dbPath) && isReplicated(dbPath) &&
    withDatabase(dbPath, { readOnly: true }, (db) => new IdSequences(db).readPartition() !== undefined);
}

/** Derives an auxiliary's options from those of the main database. */
export function buildAuxiliaryOptions(
  main: AuxiliaryOptions,
  { name, dbPath, overrides }: Auxiliary,
): AuxiliaryOptions {
  const { snapshots, runtime } = main;
  const label = (level: Exclude<keyof Log, "progress">): Log["info"] => (message, fields) =>
    runtime.log[level](message, { database: name, ...fields });
  const labeled = {
    ...runtime.log,
    debug: label("debug"),
    info: label("info"),
    warn: label("warn"),
    error: label("error"),
  };
  const log = completeLog(labeled, { dbPath });
  return {
    ...main,
    dbPath,
    snapshots: snapshots && { ...snapshots, store: openAuxiliaryStore(snapshots.store, name) },
    runtime: { ...runtime, log },
    ...overrides,
  };
}

/** Starts a database that the cluster has. It is fetched unless the local file can join as it is. */
export async function startKnownAuxiliary(options: AuxiliaryOptions, host: NodeHost): Promise<RunningNode> {
  const { dbPath, readOnly, runtime, signal } = options;
  try {
    if (hasFile(dbPath)) return await startNode(options, host);
  } catch (error) {
    // The download replaces the file only if that loses no rows.
    if (!(error instanceof MarmotError) || error.exitCode !== EXIT.refused || isReplicated(dbPath)) throw error;
  }
  const place = { ...resolveDatabasePaths(dbPath), created: false };
  const broker = await options.connect(place, signal);
  const isAlone = (await listPeerNames(broker.registry, formatNodeName(place.dbPath))).length === 0;
  // SQLite would apply a leftover WAL or journal to the new file.
  if (!existsSync(dbPath)) removeDatabase(dbPath);
  const isRestored = !hasFile(dbPath) &&
    await restoreOnStart({ ...options, create: isAlone || (options.create && !options.startOver) });
  if (!isRestored) await cloneMember(broker, dbPath, runtime, signal, { readOnly, acceptsLastTransfer: true });
  return await startNode(options, host);
}

/** Starts a database that the cluster does not have. */
export async function startNewAuxiliary(
  auxiliary: Auxiliary,
  options: AuxiliaryOptions,
  host: NodeHost,
): Promise<RunningNode> {
  if (!options.startOver && !hasFile(auxiliary.dbPath)) await restoreOnStart(options);
  if (!hasFile(auxiliary.dbPath)) auxiliary.create?.();
  return await startNode(options, host);
}
