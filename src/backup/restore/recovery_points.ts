/** Finds the recovery points in a store: its snapshots, and every time reachable by replaying the archive onto one. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { Archive, isDamaged, type Line, SegmentDamagedError, SegmentGoneError } from "../archive/archive.ts";
import { type Manifest, readManifests } from "../snapshot/manifest.ts";
import { type Entry, isFrom, positionOf, type Positions, reach, type Segment } from "../archive/segment.ts";

/** The maximum number of attempts when segments are merged between listing and reading them. */
const TRIES = 10;
/** The number of digits of a cluster or node ID to display. */
export const SHOWN_ID = 8;

/** Selects a recovery point. Defaults to the latest. */
export interface Wanted {
  /** The ID of a snapshot to restore without replay. */
  readonly id?: string | undefined;
  /** The target time, in milliseconds since the epoch. */
  readonly at?: number | undefined;
  /** A cluster ID or a prefix of one. */
  readonly cluster?: string | undefined;
}

/** A state that can be restored. All times in string form are ISO 8601. */
export interface Moment {
  /** The base snapshot. */
  readonly snapshot: Manifest;
  /** The time of the last included change, or the snapshot's time if that is later. */
  readonly time: string;
  /** Whether this is the latest state in the store. Changes made before the target time may still be unarchived. */
  readonly isLast: boolean;
  /** The time up to which the store is known to have every change. Set only for the latest state. */
  readonly until?: string;
  /** The end time of later archived changes that cannot be restored, because a gap precedes them. */
  readonly cutOff?: string;
  /** The archived messages to replay, up to the sequences in `to`. Absent if the snapshot is restored alone. */
  readonly messages?: { readonly archive: Archive; readonly until: number; readonly to: readonly number[] };
}

/** A range of restorable times. If `snapshot` is set, the range is the single time of that snapshot. */
export interface Span {
  readonly from: string;
  readonly to: string;
  readonly cluster: string | null;
  readonly snapshot?: string;
}

/**
 * Finds the recovery point for a target.
 * @throws MarmotError (refused) if there is none, if changes are missing from the archive, or if the target is
 * ambiguous.
 */
export async function findMoment(
  store: Store,
  { id, at = Infinity, cluster }: Wanted,
  signal: AbortSignal,
): Promise<Moment> {
  const { manifests: all, unreadable } = await readManifests(store, signal);
  const manifests = cluster === undefined ? all : all.filter((manifest) => manifest.cluster?.startsWith(cluster));
  const cannot = (state: string) =>
    new MarmotError(`Cannot restore from ${store.description}: ${state}.`, EXIT.refused);
  if (id !== undefined) {
    const found = all.find((manifest) => manifest.id === id);
    if (found !== undefined) return alone(found, false);
    throw cannot(`snapshot ${id} does not exist. Run \`marmot snapshots\` to list the snapshots`);
  }
  const before = manifests.filter(({ time }) => Date.parse(time) <= at);
  const newest = before.at(-1);
  if (newest === undefined) {
    const first = manifests[0];
    const others = first !== undefined
      ? ` before that time; the earliest was taken at ${first.time}`
      : all.length > 0
      ? ` of cluster ${cluster?.slice(0, SHOWN_ID)}, only of ${clustersOf(all)}`
      : "";
    throw cannot(`there is no snapshot${others}${unreadable.map((reason) => `. ${reason}`).join("")}`);
  }
  // Group by cluster ID if there is one, because nodes of one cluster may use different file names.
  const { size } = new Set(before.map(({ cluster, database }) => cluster ?? database));
  if (size > 1) {
    throw cannot(`it contains snapshots of ${size} clusters. Select one with --cluster-id: ${clustersOf(before)}`);
  }
  if (newest.cluster === null) return alone(newest);
  const own = manifests.filter(({ cluster }) => cluster === newest.cluster);
  const archive = new Archive(store, newest.cluster, signal);
  return await unlessGone(async () => {
    const lines = await archive.lines();
    const found = await new Search(archive, lines, own).find(at);
    if ("snapshot" in found) return found.isLast ? { ...found, until: await untilWhen(found, archive) } : found;
    throw cannot(
      `the changes between ${found.after} and ${found.before} are missing. Specify another time with --at; ` +
        "`marmot restore --list` shows the available times",
    );
  }).catch((error) => {
    if (error instanceof SegmentDamagedError) throw cannot(`${error.message}. Specify an earlier time with --at`);
    throw error;
  });
}

/** Lists the clusters, each in the form "3fa94c21 (my.db, latest snapshot 2026-01-31T12:00:05.000Z)". */
function clustersOf(manifests: readonly Manifest[]): string {
  const newest = new Map(manifests.map((manifest) => [manifest.cluster ?? manifest.database, manifest]));
  return [...newest].map(([id, { database, time }]) =>
    `${id.slice(0, SHOWN_ID)} (${database}, latest snapshot ${time})`
  )
    .join(" and ");
}

function alone(snapshot: Manifest, isLast = true): Moment {
  return { snapshot, time: snapshot.time, isLast, ...isLast ? { until: snapshot.time } : {} };
}

async function untilWhen(moment: Moment, archive: Archive): Promise<string> {
  const seen = await archive.readSeen();
  const isSame = seen !== undefined &&
    reachedBy(moment).every((at, shard) => at >= (seen.positions[shard] ?? Infinity));
  return isSame && seen.time > Date.parse(moment.time) ? iso(seen.time) : moment.time;
}

/** Returns the last sequence on each shard that a recovery point includes. */
export function reachedBy({ snapshot, messages }: Moment): readonly number[] {
  return messages?.to ?? snapshot.whole ?? snapshot.positions;
}

/** The positions of a chain at a given time, and the timestamp of the last message up to that time. */
interface Cut {
  readonly positions: Positions;
  readonly time: number;
}

interface Gap {
  readonly after: string;
  readonly before: string;
}

class Search {
  constructor(
    private readonly archive: Archive,
    private readonly lines: readonly Line[],
    private readonly manifests: readonly Manifest[],
  ) {}

  async find(at: number): Promise<Moment | Gap> {
    const newest = this.manifests.findLast(({ time }) => Date.parse(time) <= at)!;
    // There is no archive, for example because no node was ever started with this store.
    if (this.lines.length === 0) return alone(newest);
    const line = this.lines.findLast(([first]) => first!.since <= at);
    const cut = line && await this.cut(line, at);
    if (cut === undefined || !reach(cut.positions, newest.positions)) {
      const corrected = await this.afterClockCorrection(newest, at);
      if (corrected !== undefined) return corrected;
    }
    const base = cut && await this.baseOf(line, cut, at);
    const following = base && this.following(base, cut!, at);
    if (cut !== undefined && at <= line!.at(-1)!.until) {
      return following ?? { after: newest.time, before: iso(await this.first(line!) ?? line!.at(-1)!.until) };
    }
    // The target is after the last message. A snapshot may be more recent, or a later snapshot may reveal a gap.
    const found = await this.last(at, newest);
    const next = this.after(at, reachedBy(found));
    if (next !== undefined) return { after: found.time, before: next };
    const isCutOff = cut !== undefined && base === undefined &&
      cut.positions.some(({ sequence }, shard) => sequence > (reachedBy(found)[shard] ?? 0));
    return { ...found, isLast: true, ...isCutOff ? { cutOff: iso(line!.at(-1)!.until) } : {} };
  }

  /**
   * Archive times never decrease, so they stay in the future after a fast clock is corrected. Starting from a snapshot
   * taken after the correction, this selects changes by the broker's original timestamps instead.
   */
  private async afterClockCorrection(snapshot: Manifest, at: number): Promise<Moment | undefined> {
    const line = this.lines.at(-1)!;
    const { until } = line.at(-1)!;
    const start = until > at ? await this.archive.placeOf(line, snapshot.positions) : -1;
    if (start < 0 || snapshot.whole === undefined) return undefined;
    const positions = snapshot.positions.map((sequence) => ({ sequence, digest: null }));
    let time = 0;
    const result = () =>
      reach(positions, snapshot.whole!) ? this.following(snapshot, { positions, time }, until) : undefined;
    for (const name of line.slice(start)) {
      for (const { shard, message } of (await this.archive.read(name)).entries) {
        if (message.sequence <= positions[shard]!.sequence) continue;
        if (message.time > at) return result();
        positions[shard]!.sequence = message.sequence;
        time = Math.max(time, message.time);
      }
    }
    const last = result();
    return last && { ...last, isLast: true };
  }

  /**
   * Returns the latest restorable state up to `at`. Chains that no snapshot connects to are skipped, because an earlier
   * chain may still extend beyond the newest snapshot.
   */
  private async last(at: number, newest: Manifest): Promise<Moment> {
    for (const line of this.lines.filter(([first]) => first!.since <= at).toReversed()) {
      const until = Math.min(at, line.at(-1)!.until);
      const cut = await this.cut(line, until);
      const base = await this.baseOf(line, cut, at);
      if (base === undefined) continue;
      if (reach(cut.positions, newest.positions)) return this.following(base, cut, until);
      break;
    }
    return alone(newest);
  }

  /** Returns the earliest restorable time in a chain, or undefined if no snapshot connects to the chain. */
  async first(line: Line): Promise<number | undefined> {
    const { from } = await this.archive.read(line[0]!);
    const { to } = await this.archive.read(line.at(-1)!);
    const base = this.manifests.find(({ positions, whole }) =>
      whole !== undefined && isFrom(from, positions) && reach(to, whole)
    );
    if (base === undefined) return undefined;
    const place = await this.archive.placeOf(line, base.whole!);
    const { from: start, entries } = await this.archive.read(line[place]!);
    const at = start.map(({ sequence }) => sequence);
    const isThere = () => base.whole!.every((sequence, shard) => at[shard]! >= sequence);
    let { since: time } = line[place]!;
    for (const entry of entries) {
      if (isThere()) break;
      at[entry.shard] = entry.message.sequence;
      time = entry.time;
    }
    return Math.max(time, Date.parse(base.time));
  }

  private following(snapshot: Manifest, { positions, time }: Cut, until: number): Moment {
    const to = positions.map(({ sequence }) => sequence);
    return {
      isLast: false,
      snapshot,
      time: iso(Math.max(time, Date.parse(snapshot.time))),
      messages: { archive: this.archive, until, to },
    };
  }

  private async cut(line: Line, at: number): Promise<Cut> {
    const name = line.findLast(({ since }) => since <= at)!;
    const { from, entries } = await this.archive.read(name);
    const positions = [...from];
    let time = name.since;
    for (const entry of entries) {
      if (entry.time > at) break;
      positions[entry.shard] = positionOf(entry.message);
      time = entry.time;
    }
    return { positions, time };
  }

  /**
   * Returns the newest snapshot from which the chain reaches the cut. Snapshots after `at` are excluded, because they
   * may have a later schema.
   */
  private async baseOf(line: Line, { positions: cut }: Cut, at: number): Promise<Manifest | undefined> {
    const { from } = await this.archive.read(line[0]!);
    return this.manifests.findLast(({ positions, whole, time }) =>
      Date.parse(time) <= at && whole !== undefined && isFrom(from, positions) && reach(cut, whole)
    );
  }

  /** Returns the time of the first snapshot or chain after `at` that indicates missing changes, if there is one. */
  private after(at: number, known: readonly number[]): string | undefined {
    const isNew = ({ positions }: Manifest) => positions.some((sequence, shard) => sequence > (known[shard] ?? 0));
    const snapshot = this.manifests.find((manifest) => Date.parse(manifest.time) > at && isNew(manifest))?.time;
    const line = this.lines.find(([first]) => first!.since > at);
    return snapshot ?? (line === undefined ? undefined : iso(line[0]!.since));
  }
}

function iso(time: number): string {
  return new Date(time).toISOString();
}

/** Retries `read` if a concurrent merge removes a segment that it needs. */
async function unlessGone<T>(look: () => Promise<T>): Promise<T> {
  for (let tries = 1;; tries++) {
    try {
      return await look();
    } catch (error) {
      if (!(error instanceof SegmentGoneError) || tries === TRIES) throw error;
    }
  }
}

/**
 * Yields the archived messages between a snapshot and a recovery point, in order.
 * @param from The cursors of the snapshot's database.
 * @throws SegmentDamagedError if segments are damaged or missing, or belong to different streams than the snapshot.
 */
export async function* messagesOf(
  { archive, until, to }: NonNullable<Moment["messages"]>,
  from: Positions,
): AsyncGenerator<readonly Entry[]> {
  const at = from.map(({ sequence }) => sequence);
  const isThere = () => to.every((sequence, shard) => at[shard]! >= sequence);
  let isFirst = true;
  while (!isThere()) {
    let isNew = false;
    for await (const segment of segmentsFrom(archive, until, at)) {
      if (isFirst && !isSame(from, segment)) {
        throw new SegmentDamagedError("the streams were truncated or recreated after the snapshot was taken");
      }
      isFirst = false;
      const some = segment.entries.filter(({ shard, message: { sequence } }) =>
        sequence > at[shard]! && sequence <= to[shard]!
      );
      // A snapshot that is far ahead on one shard may already include whole segments.
      if (some.length === 0) continue;
      isNew = true;
      for (const { shard, message } of some) at[shard] = message.sequence;
      yield some;
      if (isThere()) return;
    }
    if (!isNew) throw new SegmentDamagedError("the changes after the snapshot are missing");
  }
}

/**
 * Yields a chain's segments from `sequences` onward. Ends early if a segment is merged concurrently, in which case the
 * caller must call it again.
 */
async function* segmentsFrom(archive: Archive, until: number, at: readonly number[]): AsyncGenerator<Segment> {
  const following = await unlessGone(async () => {
    const line = (await archive.lines()).findLast(([first]) => first!.since <= until);
    const place = line === undefined ? -1 : await archive.placeOf(line, at);
    return place < 0 ? [] : line!.slice(place);
  });
  if (following.length === 0) {
    throw new SegmentDamagedError("the changes after the snapshot were removed during the restore");
  }
  for (const name of following) {
    const segment = await archive.read(name).catch((error) => {
      if (!(error instanceof SegmentGoneError)) throw error;
    });
    if (segment === undefined) return;
    yield segment;
  }
}

/** Returns false if the segment has a different message at any of the positions. */
function isSame(positions: Positions, { from, entries }: Segment): boolean {
  return positions.every(({ sequence, digest }, shard) => {
    const known = from[shard]!.sequence === sequence
      ? from[shard]
      : entries.filter((entry) => entry.shard === shard && entry.message.sequence === sequence).map(({ message }) =>
        positionOf(message)
      )[0];
    return digest === null || (known?.digest ?? digest) === digest;
  });
}

/** Lists the restorable time ranges of each cluster, oldest first. */
export async function listMoments(store: Store, signal: AbortSignal): Promise<Span[]> {
  const { manifests } = await readManifests(store, signal);
  const spans: Span[] = [];
  for (const cluster of new Set(manifests.map(({ cluster }) => cluster))) {
    const own = manifests.filter((manifest) => manifest.cluster === cluster);
    const found = cluster === null ? [] : await unlessGone(async () => {
      const archive = new Archive(store, cluster, signal);
      const lines = await archive.lines();
      const search = new Search(archive, lines, own);
      // Omit damaged chains, which cannot be restored.
      const unlessDamaged = (error: unknown) => {
        if (!isDamaged(error)) throw error;
        return undefined;
      };
      const firsts = await Promise.all(lines.map((line) => search.first(line).catch(unlessDamaged)));
      return lines.flatMap((line, place): Span[] => {
        const [from, to] = [firsts[place], line.at(-1)!.until];
        return from === undefined ? [] : [{ from: iso(Math.min(from, to)), to: iso(to), cluster }];
      });
    });
    const isOutside = ({ time }: Manifest) => !found.some(({ from, to }) => from <= time && time <= to);
    const single = own.filter(isOutside).map(({ id, time }) => ({ from: time, to: time, cluster, snapshot: id }));
    spans.push(...[...found, ...single].sort((one, other) => one.from < other.from ? -1 : 1));
  }
  return spans;
}
