/** `marmot restore`: restores all databases of a site to one time. Nothing changes unless each has a recovery point. */
import { existsSync } from "node:fs";
import { basename, dirname, join, resolve } from "node:path";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import { findRecoveryPoint, type RecoveryTarget } from "../../parts/backup/restore/recovery_points.ts";
import { InterruptedRequests, putFilesLast } from "../../parts/backup/restore/interrupted_requests.ts";
import { installRestored, requireSpaceToInstall, requireUnused } from "../../parts/backup/restore/restore.ts";
import { blame, type DatabaseRecovery, findSiteRecovery } from "../../parts/backup/restore/site_recovery.ts";
import { type Manifest, readManifests } from "../../snapshot/manifest.ts";
import { openAuxiliaryStore } from "../../parts/backup/stores/auxiliary_store.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { formatCount, joinLines } from "../../core/format.ts";
import { extractFiles } from "../../parts/uploads/extract.ts";
import { createDataDirectory } from "../../state/data_directory.ts";
import { filesDatabasePath, readSite, selectStarted, toKind, toLabel } from "../../state/site_file.ts";
import { type CommandContext, openStore } from "../commands/context.ts";
import type { Report } from "../commands/output.ts";
import { type ClusterRestoreRequest, restoreCluster, type RestoredDatabase } from "./restore_cluster.ts";
import { giveContents } from "../../runtime/inherited_owner.ts";
import { type RestoreRequest, stageDatabase } from "./snapshots.ts";
import { parseTimeArgument } from "../commands/timestamps.ts";
import { combineReports, describeFailure, type NamedReport } from "../commands/whole_site.ts";
import { downloadBlocks } from "../../parts/backup/restore/block_restore.ts";
import { describeLaterImports, describeRunningImports } from "../../parts/backup/restore/unimported_files.ts";
import { checkDestination, restoreTempPath } from "../../snapshot/download.ts";

type PlacedRecovery = DatabaseRecovery & { readonly to: string };

/** Restores the main database to `to`, and the others next to it. */
export async function restoreSite(context: CommandContext, given: RestoreRequest): Promise<Report> {
  const { to, at, snapshot: id, clusterId: cluster, force, dryRun } = given;
  const store = await openStore(context);
  const target = { id, ...parseTarget(at), cluster };
  const { databases: [main, ...stored], missing, alignment } = await findSiteRecovery(store, target, context.signal);
  if (stored.length > 0 && !dryRun) checkDestination(resolve(to), force);
  const auxiliaries = stored.map((one) => ({ ...one, to: chooseDestination(one.name, given, main!.point.snapshot) }));
  // Every backup reaches the common time, so none needs a warning that it ends before the requested one.
  const request = alignment.kind === "set back" ? { ...given, at: undefined } : given;
  const reports = await restoreDatabases(context, main!, auxiliaries, request);
  const report = combineReports([...reports, ...missing.map(describeMissingBackup)]);
  if (alignment.kind !== "aligned") context.runtime.log.warn(alignment.message);
  if (alignment.kind !== "mixed") return report;
  const text = `${report.text.trimEnd()}\nThe site is INCOMPLETE, because its databases are from different times.`;
  return { ...report, text, json: { ...report.json, complete: false }, exitCode: report.exitCode || EXIT.incomplete };
}

/** No database is installed before all are downloaded, so that the same command resumes an interrupted restore. */
async function restoreDatabases(
  context: CommandContext,
  main: DatabaseRecovery,
  auxiliaries: readonly PlacedRecovery[],
  request: RestoreRequest,
): Promise<NamedReport[]> {
  const [{ to, dryRun }, { log }] = [request, context.runtime];
  const interrupted = new InterruptedRequests();
  const stage = (database: DatabaseRecovery, own: RestoreRequest, path?: string) => {
    const inspected = { ...database, inspect: (tempPath: string) => interrupted.visit(database.name, tempPath) };
    return stageDatabase(context, inspected, own, path);
  };
  const reports: NamedReport[] = [{ name: basename(to), ...await stage(main, request) }];
  const staged: PlacedRecovery[] = [];
  let stagedFolder: string | undefined;
  for (const auxiliary of putFilesLast(auxiliaries)) {
    const [{ name, point }, own] = [auxiliary, { ...request, to: auxiliary.to }];
    try {
      if (toKind(name) !== "files" || dryRun) {
        reports.push({ name, ...await stage(auxiliary, own) });
        staged.push(auxiliary);
        continue;
      }
      const paths = [request, ...auxiliaries.filter((other) => other !== auxiliary)].map(({ to }) =>
        resolveDatabasePaths(to).dbPath
      );
      stagedFolder = `${restoreTempPath(paths[0]!)}-marmot`;
      createDataDirectory({ folder: stagedFolder });
      const path = filesDatabasePath(stagedFolder);
      const report = await stage(auxiliary, { ...own, force: true }, path);
      await installRestored(path, point.snapshot.id, log);
      const reserved = [...paths, ...paths.map(restoreTempPath)];
      reports.push({ name, ...await writeFiles(report, { ...auxiliary, to: path }, reserved, context) });
    } catch (error) {
      // Another run cannot repair a damaged backup, which must not withhold the other databases.
      if (!(error instanceof MarmotError) || error.exitCode === EXIT.failure) blame(toLabel(name), error);
      reports.push(describeFailure(name, error));
    }
  }
  if (dryRun) return reports;
  for (const path of [to, ...staged.map(({ to }) => to)]) requireSpaceToInstall(path);
  for (const { to, point } of staged) await installRestored(to, point.snapshot.id, log);
  if (stagedFolder !== undefined) giveContents(stagedFolder);
  await installRestored(to, main.point.snapshot.id, log, stagedFolder);
  return reports;
}

/** Writes the files that the restored database of --files contains, and adds them to its report. */
async function writeFiles(
  report: Report,
  backup: PlacedRecovery,
  databases: readonly string[],
  context: CommandContext,
): Promise<Report> {
  const [{ runtime, signal }, { store, to: path }] = [context, backup];
  const unimported = await describeLaterImports(path, backup, context) ?? describeRunningImports(path);
  const missing = await downloadBlocks(path, { ...runtime, store, signal });
  const directories = await extractFiles(path, databases, signal);
  const lines = directories.flatMap(({ path, files, failures }) => [
    files === null
      ? `Left ${path} alone, because it is not empty. Starting the site with --files writes the restored files.`
      : `Wrote ${formatCount(files, "file")} to ${path}.`,
    ...failures.map((failure) => `NOT restored: ${failure}`),
  ]);
  if (missing !== undefined) lines.push(`The uploads are INCOMPLETE: ${missing}.`);
  if (unimported !== undefined) lines.push(`The uploads are INCOMPLETE: ${unimported}. A later backup may have them.`);
  const isIncomplete = (missing ?? unimported) !== undefined || directories.some(({ failures }) => failures.length > 0);
  const text = `${report.text}\n${joinLines(lines)}`.trimEnd();
  return {
    ...report,
    text,
    json: { ...report.json, directories, ...isIncomplete && { complete: false } },
    ...isIncomplete && { exitCode: EXIT.incomplete },
  };
}

function chooseDestination(name: string, { to, force, dryRun }: RestoreRequest, main: Manifest): string {
  if (toKind(name) === "files") return filesDatabasePath(resolveDatabasePaths(to).folder);
  const previous = readSite(to).auxiliaries.find((auxiliary) => auxiliary.name === name)?.dbPath;
  const path = previous ?? join(dirname(to), name);
  if (dryRun) return path;
  // Next to a copy with another name, the file is probably the live database, for which --force was not meant.
  if (name === basename(to) || (previous === undefined && basename(to) !== main.database && existsSync(path))) {
    const remedy = "Choose a path in an empty directory with --to.";
    throw new MarmotError(`Cannot restore the site's database ${name}: ${path} is taken. ${remedy}`, EXIT.refused);
  }
  checkDestination(resolve(path), force);
  requireUnused(resolve(path));
  return path;
}

/**
 * Rolls back the running site. A table, an auxiliary's path or a snapshot selects a single database, except for the snapshot
 * that undoes a rollback of the site.
 */
export async function restoreRunningSite(
  context: CommandContext,
  request: ClusterRestoreRequest & Pick<RestoreRequest, "at" | "snapshot">,
): Promise<Report> {
  const { dbPath, site, signal } = context;
  const { snapshot: id, tables } = request;
  const auxiliaries = tables.length > 0 || site.named !== undefined ? [] : selectStarted(site);
  // The archives of a site end at different times, so its latest state is that of the present.
  const time = request.at ?? (id === undefined && auxiliaries.length > 0 ? "0s" : undefined);
  const target = parseTarget(time);
  const store = await openStore(context);
  const databases: RestoredDatabase[] = [{ name: basename(dbPath), dbPath, target: { id, ...target } }];
  const skipped: NamedReport[] = [];
  const snapshot = id === undefined ? undefined : (await findRecoveryPoint(store, { id }, signal)).snapshot;
  for (const auxiliary of auxiliaries) {
    if (snapshot !== undefined) {
      const companion = snapshot.companions?.find(({ name }) => name === auxiliary.name);
      if (companion !== undefined) databases.push({ ...auxiliary, target: { id: companion.id } });
      continue;
    }
    const { manifests } = await readManifests(openAuxiliaryStore(store, auxiliary.name), signal);
    if (manifests.some(({ time }) => Date.parse(time) <= target.at!)) databases.push({ ...auxiliary, target });
    else skipped.push(describeMissingBackup(auxiliary.name));
  }
  const { reports, undo } = await restoreCluster(context, databases, request);
  const report = combineReports([...reports, ...skipped]);
  if (undo === undefined) return report;
  const text = `${report.text.trimEnd()}\nThe previous state was saved. To return to it, run: ${undo}`;
  return { ...report, text, json: { ...report.json, undo } };
}

/** Parses `--at`, including the suffixes that select among the candidates for an ambiguous time. */
function parseTarget(text: string | undefined): RecoveryTarget {
  const [time, ...choices] = text?.split(/@(?=\w*:\w)/) ?? [];
  return time === undefined ? {} : { at: parseTimeArgument("--at", time), choices };
}

function describeMissingBackup(name: string): NamedReport {
  const message = "NOT restored, because the store has no snapshot of it up to that time.";
  return describeFailure(name, new MarmotError(message, EXIT.incomplete));
}
