/** Selects the snapshots to keep. */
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
  const start = Math.max(...kept.map(({ time }) => Date.parse(time)).filter((time) => time <= now - maxAgeMs));
  return kept.filter((one) => one === newest || Date.parse(one.time) >= start);
}

/** Returns true if the archive may be unable to reach the snapshot from the previous one. */
function startsHistory({ tables = [], migrations, followsGap }: Candidate, previous: Candidate | undefined): boolean {
  return previous === undefined || followsGap || migrations !== previous.migrations ||
    diffTables(previous.tables ?? [], tables).some(({ cause }) => cause !== "uncaptured");
}
