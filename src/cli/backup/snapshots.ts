/** Implements `marmot snapshots`, and `restore` to a file. */
import { type DatabaseRecovery, listCommonRanges } from "../../parts/backup/restore/site_recovery.ts";
import { readLastSnapshot } from "../../snapshot/scheduler.ts";
import { describeOmissions, type Manifest, readManifests } from "../../snapshot/manifest.ts";
import { listRecoveryRanges, type RecoveryRange } from "../../parts/backup/restore/recovery_points.ts";
import { describeUnarchived, formatIncomplete } from "../../parts/backup/restore/completeness.ts";
import { listStoredAuxiliaries, openAuxiliaryStore } from "../../parts/backup/stores/auxiliary_store.ts";
import { EXIT } from "../../core/errors.ts";
import { formatBytes, quoteShellWord, SHORT_ID_LENGTH } from "../../core/format.ts";
import {
  measureStaged,
  previewRestore,
  type RestoreOptions,
  stageRestore,
} from "../../parts/backup/restore/restore.ts";
import { replayArchive } from "../../parts/backup/restore/replay.ts";
import type { Store } from "../../core/store_interface.ts";
import { connectServer } from "../../app/broker_provider.ts";
import { hasCommandStore } from "../../app/saved_settings.ts";
import { connectNodeBroker } from "../commands/connect.ts";
import { describeMissingPeriod } from "../commands/timestamps.ts";
import type { Report } from "../commands/output.ts";
import { type CommandContext, openStore } from "../commands/context.ts";
import { combineReports, type NamedReport } from "../commands/whole_site.ts";
import { disconnectOnExit } from "../../nats/disposal.ts";

const NO_SNAPSHOTS = "There are no snapshots.";

export interface RestoreRequest {
  readonly to: string;
  readonly at: string | undefined;
  readonly snapshot: string | undefined;
  /** A cluster ID or ID prefix, for a store that contains several clusters. */
  readonly clusterId: string | undefined;
  readonly force: boolean;
  readonly dryRun: boolean;
}

/** `marmot snapshots`: lists the snapshots in the store or, without a store, those kept in the broker. */
export async function snapshots(context: CommandContext): Promise<Report> {
  const inBroker = hasCommandStore(context.effective) ? undefined : await listBrokerSnapshots(context);
  return inBroker ?? combineReports(await listForSite(context, listSnapshots));
}

/** Lists the store, followed by the folder of each of a site's other databases. */
async function listForSite<R extends Report>(
  context: CommandContext,
  list: (store: Store, signal: AbortSignal) => Promise<R>,
): Promise<(R & NamedReport)[]> {
  const [store, { signal }] = [await openStore(context), context];
  const reports = [{ name: "main database", ...await list(store, signal) }];
  for (const name of await listStoredAuxiliaries(store, signal)) {
    reports.push({ name, ...await list(openAuxiliaryStore(store, name), signal) });
  }
  return reports;
}

/** Returns undefined if no broker is known. */
async function listBrokerSnapshots(context: CommandContext): Promise<Report | undefined> {
  const { effective, runtime, signal } = context;
  const { dbPath } = effective.config;
  const broker = dbPath !== undefined
    ? await connectNodeBroker(effective, context.site, signal)
    : effective.config.natsUrl.length > 0
    ? await connectServer(effective, runtime.log, signal)
    : undefined;
  if (broker?.newest === undefined) return undefined;
  await using _connection = disconnectOnExit(broker);
  const { text, json } = await listSnapshots(broker.newest, signal);
  const latestStored = await readLastSnapshot(broker.registry);
  if (latestStored === undefined) return { text, json };
  const storeHint =
    `The nodes store snapshots in ${latestStored.store}, most recently at ${latestStored.time}. Use --store to list them.`;
  return { text: text === NO_SNAPSHOTS ? storeHint : `${text}\n${storeHint}`, json };
}

/** Lists the snapshots in a store, followed by any unreadable manifests. */
async function listSnapshots(store: Store, signal: AbortSignal): Promise<Report> {
  const { manifests, unreadable } = await readManifests(store, signal);
  const clusters = new Set(manifests.map(({ cluster }) => cluster));
  const clusterSuffix = ({ cluster }: Manifest) =>
    clusters.size > 1 ? `  cluster ${cluster?.slice(0, SHORT_ID_LENGTH)}` : "";
  const lines = manifests.map((manifest) =>
    `${manifest.id}  ${manifest.database}  ${formatSnapshotSizes(manifest)}${clusterSuffix(manifest)}`
  );
  const text = [...lines.length === 0 ? [NO_SNAPSHOTS] : lines, ...unreadable].join("\n");
  return { text, json: { snapshots: manifests, unreadable } };
}

/**
 * `marmot restore --to FILE`: prepares the restore of one database, which the caller installs.
 * @param path the destination for now, if its directory is staged too
 */
export async function stageDatabase(
  context: CommandContext,
  database: DatabaseRecovery & Pick<RestoreOptions, "inspect">,
  { to, at, force, dryRun }: RestoreRequest,
  path: string = to,
): Promise<Report> {
  const { runtime, runtime: { log }, signal } = context;
  for (const reason of (await readManifests(database.store, signal)).unreadable) {
    log.warn("passing over a snapshot", { reason });
  }
  const restored = dryRun ? await previewRestore(database, signal) : await stageRestore({
    ...database,
    to: path,
    force,
    replay: (tempPath, messages) => replayArchive(tempPath, messages, runtime),
    runtime,
    signal,
  });
  const { snapshot, time, incomplete, until, cutOff } = restored;
  const missing = at === undefined ? undefined : describeMissingPeriod(database.target.at!, until);
  if (missing !== undefined) log.warn(missing);
  if (cutOff !== undefined) log.warn((restored.isBehind ? describeLaggingStore : describeArchiveGap)(time, cutOff));
  const verb = dryRun ? "Would restore" : "Restored";
  const isComplete = incomplete.length === 0 && cutOff === undefined;
  const extent = isComplete ? "as it was at" : "INCOMPLETELY, up to";
  const size = dryRun ? `its snapshot has ${formatBytes(snapshot.bytes)}` : formatBytes(measureStaged(path));
  const lines = [
    `${verb} ${to} ${extent} ${time} (${snapshot.id}): ${size}.`,
    ...describeOmissions({ ...snapshot, behind: [] }),
    ...describeUnarchived(snapshot),
  ];
  if (incomplete.length > 0) {
    const advice = "For a consistent state, choose another time with --at, or use --snapshot with an ID from " +
      `\`marmot snapshots --store ${quoteShellWord(database.store.description)}\`.`;
    lines.push("These tables are incomplete or stale:", formatIncomplete(incomplete), advice);
  }
  const json = {
    to,
    dryRun,
    time,
    snapshot: snapshot.id,
    complete: isComplete,
    incomplete,
    until,
    cutOff,
    emptied: snapshot.emptied,
    notes: describeUnarchived(snapshot),
  };
  return { text: lines.join("\n"), json, exitCode: isComplete ? EXIT.ok : EXIT.incomplete };
}

function describeArchiveGap(time: string, until: string): string {
  return `the archive has a gap: changes written between ${time} and ${until} are NOT in the restored database, ` +
    "although some of them are in the store. If a node is still available, start it with --store to archive the changes " +
    "that remain in the streams, then restore again";
}

function describeLaggingStore(time: string, until: string): string {
  return `the store lacks changes that the cluster made between ${time} and ${until}, so they are NOT in the ` +
    "restored database. If another node had a different store, or this store's disk was not mounted, restore from the " +
    "directory or bucket that received them. Otherwise, start a remaining node with --store, then restore again";
}

/** `marmot restore --list`: lists the recovery points in a store. */
export async function listRecoveryPoints(context: CommandContext): Promise<Report> {
  const reports = await listForSite(context, async (store, signal) => {
    const spans = await listRecoveryRanges(store, signal);
    return { ...describeRanges(spans), spans };
  });
  const report = combineReports(reports);
  if (reports.length === 1) return report;
  const [store, all] = [await openStore(context), reports.flatMap(({ spans }) => spans)];
  const common: RecoveryRange[] = [];
  for (const cluster of new Set(reports[0]!.spans.flatMap(({ cluster }) => cluster ?? []))) {
    common.push(...await listCommonRanges(store, cluster, all, context.signal));
  }
  const text = common.length === 0 ? "no time is common to all databases" : describeRanges(common).text;
  const whole = combineReports([{ name: "whole site", text, json: {} }, ...reports]);
  return { ...report, text: whole.text, json: { ...report.json, common } };
}

function describeRanges(spans: readonly RecoveryRange[]): Report {
  const clusters = new Set(spans.map(({ cluster }) => cluster));
  const lines = spans.map(({ from, to, cluster, snapshot }) => {
    const clusterSuffix = clusters.size > 1 ? `  cluster ${cluster?.slice(0, SHORT_ID_LENGTH)}` : "";
    if (snapshot !== undefined) return `${from}  --snapshot ${snapshot}${clusterSuffix}`;
    return `any time from ${from} to ${to}${clusterSuffix}`;
  });
  const ranges = spans.map(({ from, to, cluster, snapshot }) => ({ from, to, cluster, snapshot }));
  return { text: lines.length === 0 ? NO_SNAPSHOTS : lines.join("\n"), json: { ranges } };
}

export function formatSnapshotSizes({ bytes, stored }: Manifest): string {
  return `${formatBytes(bytes)}, ${formatBytes(stored)} in the store`;
}
