/** Selects the snapshots to keep. */
import { findExpiredTime } from "../core/expiry.ts";
import type { Manifest } from "./manifest.ts";
import { diffTables } from "./table_changes.ts";

/** Bounds the store of an application that migrates all the time, unless `keep` is larger. */
const MAX_MIGRATION_SNAPSHOTS = 48;

export interface Retention {
  /** The number of snapshots to retain. Unscheduled snapshots are counted separately. */
  readonly keep: number;
  /** Limits the window. The last snapshot before the window stays, because the window's start is restored from it. */
  readonly maxAgeMs?: number | undefined;
  /** Skips the snapshots that the archive can stand in for. They count toward `keep`, so the history is as long. */
  readonly maySkip?: boolean;
}

type Candidate = Pick<Manifest, "id" | "time" | "unscheduled" | "followsGap" | "skipped" | "tables" | "migrations">;

/** @param snapshots those of one cluster, oldest first */
export function selectRetained(
  snapshots: readonly Candidate[],
  newest: Candidate,
  { keep, maxAgeMs = Infinity, maySkip = false }: Retention,
  now: number = Date.parse(newest.time),
): Candidate[] {
  // For each scheduled time, the snapshot from which it is restored.
  const bases = snapshots.flatMap(({ id, unscheduled, skipped }) => [
    ...maySkip && skipped !== undefined ? Array<string>(skipped.count).fill(skipped.base) : [],
    ...unscheduled ? [] : [id],
  ]).sort().slice(-keep);
  const scheduled = snapshots.filter(({ id }) => bases.includes(id));
  // Until there are enough scheduled snapshots, the window starts at the oldest of any kind.
  const first = bases.length < keep ? "" : bases[0]!;
  // Each kind is counted separately, so that none shortens the window or leaves a hole in it.
  const isExtra = ({ id, unscheduled }: Candidate) => unscheduled && id > first;
  const needed = snapshots.filter((one, index) => isExtra(one) && startsHistory(one, snapshots[index - 1]));
  const others = snapshots.filter((one) => isExtra(one) && !needed.includes(one));
  const kept = [
    newest,
    ...scheduled,
    ...needed.slice(-Math.max(keep, MAX_MIGRATION_SNAPSHOTS)),
    ...others.slice(-keep),
  ];
  const past = snapshots.filter(({ time }) => Date.parse(time) <= now);
  const expiredTime = findExpiredTime([now, ...past.map(({ time }) => Date.parse(time))], maxAgeMs);
  // No snapshot is older than one that was taken before it, whatever its date.
  const recent = past.find(({ time }) => Date.parse(time) > expiredTime);
  const start = past.findLast((one) => kept.includes(one) && (recent === undefined || one.id < recent.id))?.id ?? "";
  return kept.filter((one) => one === newest || one.id >= start);
}

/** Returns true if the archive may be unable to reach the snapshot from the previous one. */
function startsHistory({ tables = [], migrations, followsGap }: Candidate, previous: Candidate | undefined): boolean {
  return previous === undefined || followsGap || migrations !== previous.migrations ||
    diffTables(previous.tables ?? [], tables).some(({ cause }) => cause !== "uncaptured");
}
