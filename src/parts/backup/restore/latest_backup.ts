/** Selects the backup to restore automatically. A store can hold several, because every restore starts a new cluster. */
import { EXIT, MarmotError } from "../../../core/errors.ts";
import { quoteShellWord, SHORT_ID_LENGTH } from "../../../core/format.ts";
import type { Store } from "../../../core/store_interface.ts";
import { type Manifest, readManifests } from "../../../snapshot/manifest.ts";
import { readWriter } from "../stores/writer_record.ts";
import type { RecoveryTarget } from "./recovery_points.ts";
import type { Log, LogFields } from "../../../core/runtime_interface.ts";
import { openAuxiliaryStore } from "../stores/auxiliary_store.ts";

const ADVICE = "To choose a backup, run `marmot restore --cluster-id ID --to FILE` before starting.";
/** Only the operator may give up the writes of a cluster that has run for longer. */
const MAX_UNFINISHED_MS = 600_000;
const UNFINISHED_WARNING = "passing over a newer backup, because its cluster stopped before it had stored the whole " +
  "site; the remedy recovers the rows that it has";
const WHOLE_WARNING = "the newest backup lacks a part of the site, but has run too long to be passed over; " +
  "the remedy can restore this older, whole one instead";

interface Backup {
  readonly target: RecoveryTarget;
  readonly start: number;
  readonly end: number;
}

/** The other databases that the backup must have. */
interface WantedSite {
  readonly auxiliaries: readonly { readonly name: string }[];
  readonly runtime: { readonly log: Log };
}

/**
 * Selects the cluster that started after all other clusters with this database had stopped.
 * @param manifests in the order of their creation, which also orders the clusters
 * @param database file name of the database
 * @throws MarmotError (refused) if there is no such cluster
 */
export async function latestBackup(
  store: Store,
  manifests: readonly Manifest[],
  database: string,
  signal: AbortSignal,
  site?: WantedSite,
): Promise<RecoveryTarget> {
  const backups: Backup[] = [];
  for (const [cluster, snapshots] of Map.groupBy(manifests, ({ cluster }) => cluster)) {
    const newest = snapshots.findLast((snapshot) => snapshot.database === database);
    if (newest === undefined) continue;
    const writer = cluster === null ? undefined : await readWriter(store, cluster, signal);
    const times = [...snapshots.map(({ time }) => Date.parse(time)), ...writer ? [writer.since, writer.time] : []];
    const target = cluster === null ? { id: newest.id } : { cluster };
    backups.push({ target, start: Math.min(...times), end: Math.max(...times) });
  }
  const ambiguous = (reason: string) =>
    new MarmotError(`Cannot select a backup in ${store.description}: ${reason}. ${ADVICE}`, EXIT.refused);
  for (const { target } of site === undefined ? [] : await findUnfinished(store, backups, site, signal)) {
    site!.runtime.log.warn(UNFINISHED_WARNING, describeBackup(store, target));
    backups.pop();
  }
  const latest = backups.at(-1);
  if (latest === undefined) {
    const names = new Set(manifests.map((manifest) => manifest.database));
    throw ambiguous(`it has backups of ${[...names].join(", ")}, but not of ${database}`);
  }
  const concurrent = backups.filter(({ end }) => end >= latest.start);
  if (concurrent.length === 1) return latest.target;
  const ids = concurrent.map(({ target }) => target.cluster?.slice(0, SHORT_ID_LENGTH) ?? target.id);
  throw ambiguous(`the clusters ${ids.join(" and ")} used it at the same time`);
}

/** Returns the log fields for a backup that the operator may want to restore. */
function describeBackup({ description }: Store, { cluster, id }: RecoveryTarget): LogFields {
  const backup = cluster === undefined ? `--snapshot ${id}` : `--cluster-id ${cluster}`;
  return { cluster, remedy: `marmot restore --store ${quoteShellWord(description)} ${backup} --to FILE` };
}

/** Returns the short-lived backups that follow the last one with all of the site's stored databases. */
async function findUnfinished(
  store: Store,
  backups: readonly Backup[],
  { auxiliaries, runtime }: WantedSite,
  signal: AbortSignal,
): Promise<Backup[]> {
  const stored = await Promise.all(
    auxiliaries.map(({ name }) => readManifests(openAuxiliaryStore(store, name), signal)),
  );
  const whole = backups.findLastIndex(({ target }) =>
    stored.every(({ manifests }) => manifests.length === 0 || manifests.some(({ site }) => site === target.cluster))
  );
  const later = whole < 0 ? [] : backups.slice(whole + 1);
  if (later.reduce((sum, { start, end }) => sum + end - start, 0) <= MAX_UNFINISHED_MS) return later;
  runtime.log.warn(WHOLE_WARNING, describeBackup(store, backups[whole]!.target));
  return [];
}
