/** Selects the snapshots to keep. */
import type { Manifest } from "./manifest.ts";

export interface Retention {
  /** The number of snapshots to retain. Unscheduled snapshots are counted separately. */
  readonly keep: number;
  readonly maxAgeMs?: number | undefined;
  /** Skips the snapshots that the archive can stand in for. They count toward `keep`, so the history is as long. */
  readonly maySkip?: boolean;
}

type Candidate = Pick<Manifest, "id" | "time" | "unscheduled" | "skipped">;

/** @param snapshots those of one cluster, oldest first */
export function selectRetained(
  snapshots: readonly Candidate[],
  newest: Candidate,
  { keep, maxAgeMs = Infinity, maySkip = false }: Retention,
): Candidate[] {
  // For each scheduled time, the snapshot from which it is restored.
  const bases = snapshots.flatMap(({ id, unscheduled, skipped }) => [
    ...maySkip && skipped !== undefined ? Array<string>(skipped.count).fill(skipped.base) : [],
    ...unscheduled ? [] : [id],
  ]).sort().slice(-keep);
  const scheduled = snapshots.filter(({ id }) => bases.includes(id));
  // Unscheduled snapshots are counted separately, so that migrations do not shorten the history.
  const unscheduled = snapshots.filter(({ id, unscheduled }) => unscheduled && id > (bases[0] ?? "")).slice(-keep);
  const cutoff = Date.parse(newest.time) - maxAgeMs;
  return [newest, ...scheduled, ...unscheduled].filter(({ time }) => Date.parse(time) >= cutoff);
}
