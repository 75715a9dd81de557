/** Selects the backup to restore automatically. A store can hold several, because every restore starts a new cluster. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { SHORT_ID_LENGTH } from "../../core/format.ts";
import type { Store } from "../../core/store_interface.ts";
import type { Manifest } from "../snapshot/manifest.ts";
import { readWriter } from "../stores/writer_record.ts";
import type { RecoveryTarget } from "./recovery_points.ts";

const ADVICE = "To choose a backup, run `marmot restore --cluster-id ID --to FILE` before starting.";

/**
 * Selects the cluster that started after all other clusters with this database had stopped.
 * @param database file name of the database
 * @throws MarmotError (refused) if there is no such cluster
 */
export async function latestBackup(
  store: Store,
  manifests: readonly Manifest[],
  database: string,
  signal: AbortSignal,
): Promise<RecoveryTarget> {
  const backups: { readonly target: RecoveryTarget; readonly start: number; readonly end: number }[] = [];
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
  const latest = backups.toSorted((a, b) => a.start - b.start).at(-1);
  if (latest === undefined) {
    const names = new Set(manifests.map((manifest) => manifest.database));
    throw ambiguous(`it has backups of ${[...names].join(", ")}, but not of ${database}`);
  }
  const concurrent = backups.filter(({ end }) => end >= latest.start);
  if (concurrent.length === 1) return latest.target;
  const ids = concurrent.map(({ target }) => target.cluster?.slice(0, SHORT_ID_LENGTH) ?? target.id);
  throw ambiguous(`the clusters ${ids.join(" and ")} used it at the same time`);
}
