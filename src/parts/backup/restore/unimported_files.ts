/** Keeps a restore from taking the files that a directory's import had not stored yet for files that did not exist. */
import { errorMessage } from "../../../core/errors.ts";
import type { Runtime } from "../../../core/runtime_interface.ts";
import { FileTables, type ImportRecord, rootOf } from "../../uploads/sqlite/file_tables.ts";
import { removeDatabase } from "../../../state/data_directory.ts";
import { finalSequences, findRecoveryPoint, type RecoveryPoint } from "./recovery_points.ts";
import { replayArchive } from "./replay.ts";
import type { DatabaseRecovery } from "./site_recovery.ts";
import { downloadSnapshot, restoreTempPath } from "../../../snapshot/download.ts";

/** Returns undefined unless the database lacks files because of a running import. */
export function describeRunningImports(filesPath: string): string | undefined {
  using tables = new FileTables(filesPath);
  const running = tables.listImports().filter(({ hasEnded }) => !hasEnded);
  return describeDirectories(new Set(running.map(({ directory }) => directory)));
}

/**
 * Returns undefined unless a restored database lacks files that were imported later. Only the latest backup knows of
 * those, so this downloads its rows, without their blocks.
 */
export async function describeLaterImports(
  pastPath: string,
  { store, target, point }: DatabaseRecovery,
  { runtime, signal }: { readonly runtime: Runtime; readonly signal: AbortSignal },
): Promise<string | undefined> {
  if ((target.at ?? target.id) === undefined) return undefined;
  const latestPath = `${pastPath}-latest`;
  const identify = (one: RecoveryPoint) => [one.snapshot.id, ...finalSequences(one)].join();
  try {
    const last = await findRecoveryPoint(store, { cluster: point.snapshot.cluster ?? undefined }, signal);
    if (identify(last) === identify(point)) return undefined;
    await downloadSnapshot(latestPath, last.snapshot, { store, ...runtime, signal }, async (tempPath) => {
      if (last.messages !== undefined) await replayArchive(tempPath, last.messages, runtime);
    });
    using past = new FileTables(pastPath);
    using latest = new FileTables(latestPath);
    return describeDirectories(findUnimportedDirectories(past, latest, Date.parse(point.time)));
  } catch (error) {
    signal.throwIfAborted();
    // Damage to the latest backup is a common reason to restore an earlier one.
    runtime.log.warn("cannot read the latest backup of the uploads; check that no directory of --files is missing", {
      reason: errorMessage(error),
    });
    return undefined;
  } finally {
    for (const path of [latestPath, restoreTempPath(latestPath)]) removeDatabase(path);
  }
}

/**
 * Adds the live files of the directories that were imported after `timeMs` to the past state, so that a rollback
 * deletes none of them. Returns those directories.
 */
export function keepUnimportedFiles(pastPath: string, livePath: string, timeMs: number): string[] {
  using past = new FileTables(pastPath);
  using live = new FileTables(livePath);
  const directories = findUnimportedDirectories(past, live, timeMs);
  const kept = [...live.listVersions().keys()].filter((path) => directories.has(rootOf(path)) && !past.find(path));
  past.write(() => {
    for (const record of listLaterImports(past, live)) past.putImport(record);
    for (const path of kept) past.copyFrom(live, path);
  });
  return [...directories];
}

function findUnimportedDirectories(past: FileTables, latest: FileTables, timeMs: number): Set<string> {
  // Versions up to 0.6 record no imports. An older file in a directory without any row reveals one.
  const known = new Set(past.listVersions().keys().map(rootOf));
  const older = latest.listVersions().keys().filter((path) =>
    !known.has(rootOf(path)) && !path.endsWith("/") && (latest.find(path)?.modifiedMs ?? Infinity) < timeMs
  );
  return new Set([...listLaterImports(past, latest).map(({ directory }) => directory), ...older.map(rootOf)]);
}

function listLaterImports(past: FileTables, latest: FileTables): ImportRecord[] {
  const ended = new Set(past.listImports().filter(({ hasEnded }) => hasEnded).map(({ id }) => id));
  return latest.listImports().filter(({ id }) => !ended.has(id));
}

function describeDirectories(names: ReadonlySet<string>): string | undefined {
  return names.size === 0 ? undefined : `the existing files of ${[...names].join(" and ")} were not all stored yet`;
}
