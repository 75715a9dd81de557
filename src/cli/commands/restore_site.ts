/** `marmot restore`: restores all databases of a site to one time. Nothing changes unless each has a recovery point. */
import { existsSync } from "node:fs";
import { basename, dirname, join, resolve } from "node:path";
import { FILES_MEMBER } from "../../app/files_member.ts";
import { resolveDatabasePaths } from "../../app/join_by_invitation.ts";
import { findRecoveryPoint, type RecoveryTarget } from "../../backup/restore/recovery_points.ts";
import { checkDestination } from "../../backup/restore/restore.ts";
import { type Manifest, readManifests } from "../../backup/snapshot/manifest.ts";
import { listStoredMembers, openMemberStore } from "../../backup/stores/member_store.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCount, joinLines } from "../../core/format.ts";
import type { Store } from "../../core/store_interface.ts";
import { extractFiles } from "../../files/extract.ts";
import { createDataDirectory } from "../../state/data_directory.ts";
import { isOwnedByMarmot, listStartedMembers, readSite } from "../../state/site_file.ts";
import { type CommandContext, openStore, withDatabasePath } from "./context.ts";
import type { Report } from "./output.ts";
import { type ClusterRestoreRequest, restoreCluster, underWriteLease } from "./restore_cluster.ts";
import { restore, type RestoreRequest } from "./snapshots.ts";
import { parseTimeArgument } from "./timestamps.ts";
import { combineReports, describeFailure, type NamedReport, reportFailure } from "./whole_site.ts";

interface StoredMember {
  readonly name: string;
  /** Undefined if the member has no backup for that time. */
  readonly target: RecoveryTarget | undefined;
}

/** Restores the main database to `to`, and the others next to it. */
export async function restoreSite(context: CommandContext, request: RestoreRequest): Promise<Report> {
  const { to, at, snapshot: id, clusterId: cluster, force, dryRun } = request;
  const store = await openStore(context);
  const target = { id, at: at === undefined ? undefined : parseTimeArgument("--at", at), cluster };
  const { snapshot } = await findRecoveryPoint(store, target, context.signal);
  const stored = await findStoredMembers(store, snapshot, target, context.signal);
  if (stored.length > 0 && !dryRun) checkDestination(resolve(to), force);
  const members = stored.flatMap(({ name, target }) =>
    target ? { name, target, to: chooseDestination(name, request, snapshot) } : []
  );
  const reports: NamedReport[] = [{ name: basename(to), ...await restore(context, store, target, request) }];
  for (const { name, target, ...destination } of members) {
    if (isOwnedByMarmot(name) && !dryRun) createDataDirectory({ ...resolveDatabasePaths(to), created: false });
    const restoring = restore(context, openMemberStore(store, name), target, { ...request, ...destination });
    const paths = [to, ...members.map((member) => member.to)];
    const finish = (report: Report) =>
      name === FILES_MEMBER && !dryRun ? writeFiles(report, destination.to, paths, context.signal) : report;
    reports.push(await reportFailure(name, restoring.then(finish)));
  }
  const missing = stored.filter(({ target }) => target === undefined).map(({ name }) => describeMissingBackup(name));
  return combineReports([...reports, ...missing]);
}

/** Writes the files that the restored database of --files contains, and adds them to its report. */
async function writeFiles(
  report: Report,
  path: string,
  databases: readonly string[],
  signal: AbortSignal,
): Promise<Report> {
  const directories = await extractFiles(path, databases.map((one) => resolveDatabasePaths(one).dbPath), signal);
  const lines = directories.flatMap(({ path, files, failures }) => [
    files === null
      ? `Left ${path} alone, because it is not empty. Starting the site with --files writes the restored files.`
      : `Wrote ${formatCount(files, "file")} to ${path}.`,
    ...failures.map((failure) => `NOT restored: ${failure}`),
  ]);
  const isIncomplete = directories.some(({ failures }) => failures.length > 0);
  const text = `${report.text}\n${joinLines(lines)}`.trimEnd();
  return { ...report, text, json: { ...report.json, directories }, ...isIncomplete && { exitCode: EXIT.incomplete } };
}

/** Finds the members of the site to which `main` belongs. A store can hold several sites, and their predecessors. */
async function findStoredMembers(
  store: Store,
  main: Manifest,
  wanted: RecoveryTarget,
  signal: AbortSignal,
): Promise<StoredMember[]> {
  const members: StoredMember[] = [];
  for (const name of await listStoredMembers(store, signal)) {
    const folder = openMemberStore(store, name);
    const { manifests: all, unreadable } = await readManifests(folder, signal);
    const manifests = all.filter(({ site }) => site === main.cluster);
    if (manifests.length + unreadable.length === 0) continue;
    // The first snapshots of a site are taken one after the other.
    const times = [main, ...main.members?.includes(name) ? manifests.slice(0, 1) : []].map(({ time }) =>
      Date.parse(time)
    );
    const at = wanted.id === undefined ? wanted.at : Math.max(...times);
    const base = manifests.findLast(({ time }) => Date.parse(time) <= (at ?? Infinity));
    const target = base && { at, cluster: base.cluster ?? undefined };
    if (target !== undefined) await findRecoveryPoint(folder, target, signal).catch((error) => blame(name, error));
    members.push({ name, target });
  }
  const absent = main.members?.filter((name) => !members.some((member) => member.name === name)) ?? [];
  return [...members, ...absent.map((name) => ({ name, target: undefined }))];
}

function chooseDestination(name: string, { to, force, dryRun }: RestoreRequest, main: Manifest): string {
  if (isOwnedByMarmot(name)) return join(resolveDatabasePaths(to).folder, `${name.slice(2)}.db`);
  const previous = readSite(to).members.find((member) => member.name === name)?.dbPath;
  const path = previous ?? join(dirname(to), name);
  if (dryRun) return path;
  // Next to a copy with another name, the file is probably the live database, for which --force was not meant.
  if (name === basename(to) || (previous === undefined && basename(to) !== main.database && existsSync(path))) {
    const remedy = "Choose a path in an empty directory with --to.";
    throw new MarmotError(`Cannot restore the site's database ${name}: ${path} is taken. ${remedy}`, EXIT.refused);
  }
  checkDestination(resolve(path), force);
  return path;
}

/** Rolls back the running site. A table, a snapshot or a member's path selects a single database. */
export async function restoreRunningSite(
  context: CommandContext,
  given: Omit<ClusterRestoreRequest, "at"> & Pick<RestoreRequest, "at">,
): Promise<Report> {
  const { dbPath } = context;
  const at = given.at === undefined ? undefined : parseTimeArgument("--at", given.at);
  const members = given.tables.length > 0 || given.snapshot !== undefined ? [] : listStartedMembers(dbPath);
  if (members.length === 0) return await restoreCluster(context, { ...given, at });
  const store = await openStore(context);
  const [databases, skipped] = [[{ name: basename(dbPath), dbPath }], [] as NamedReport[]];
  for (const member of members) {
    const { manifests } = await readManifests(openMemberStore(store, member.name), context.signal);
    if (manifests.some(({ time }) => Date.parse(time) <= (at ?? Infinity))) databases.push(member);
    else skipped.push(describeMissingBackup(member.name));
  }
  const restoreAll = async (dryRun: boolean, signal: AbortSignal) => {
    const reports: NamedReport[] = [];
    for (const { name, dbPath } of databases) {
      const request = { ...given, at, dryRun, isLeased: true };
      const restoring = restoreCluster({ ...withDatabasePath(context, dbPath), signal }, request);
      // As long as nothing has changed, a failure ends the command.
      if (dryRun || reports.length === 0) await restoring.catch((error) => blame(name, error));
      reports.push(await reportFailure(name, restoring));
    }
    return combineReports([...reports, ...skipped]);
  };
  const preview = await restoreAll(true, context.signal);
  return given.dryRun ? preview : await underWriteLease(context, (signal) => restoreAll(false, signal));
}

function describeMissingBackup(name: string): NamedReport {
  const message = "NOT restored, because the store has no snapshot of it up to that time.";
  return describeFailure(name, new MarmotError(message, EXIT.incomplete));
}

function blame(name: string, error: unknown): never {
  if (error instanceof MarmotError) error.message = `${name}: ${error.message}`;
  throw error;
}
