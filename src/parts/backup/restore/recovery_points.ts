/** Finds the recovery points in a store: its snapshots, and every time reachable by replaying the archive onto one. */
import { EXIT, MarmotError } from "../../../core/errors.ts";
import { formatTime, SHORT_ID_LENGTH } from "../../../core/format.ts";
import type { Store } from "../../../core/store_interface.ts";
import { Archive, isDamaged, type SegmentChain, SegmentDamagedError, SegmentMissingError } from "../archive/archive.ts";
import { type Manifest, readManifests, type SiteMark } from "../../../snapshot/manifest.ts";
import {
  type ArchiveEntry,
  computePosition,
  isAtOrAfter,
  isAtOrBefore,
  type Positions,
  type Segment,
} from "../archive/segment.ts";
import { retry, type RetryPolicy } from "../../../core/retry.ts";
import { systemClock } from "../../../runtime/system_runtime.ts";

/** The maximum number of attempts when segments are merged between listing and reading them. */
const MAX_ATTEMPTS = 10;

/** Selects a recovery point. Defaults to the latest. */
export interface RecoveryTarget {
  /** The ID of a snapshot to restore without replay. */
  readonly id?: string | undefined;
  /** The target time, in milliseconds since the epoch. */
  readonly at?: number | undefined;
  /** A cluster ID or a prefix of one. */
  readonly cluster?: string | undefined;
  /** The IDs of damaged snapshots to pass over. */
  readonly without?: readonly string[];
}

/** A state that can be restored. All times in string form are ISO 8601. */
export interface RecoveryPoint {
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
export interface RecoveryRange {
  readonly from: string;
  readonly to: string;
  readonly cluster: string | null;
  readonly snapshot?: string;
}

/** The target lies in a gap of the archive. */
export class ArchiveGapError extends MarmotError {
  /** @param after when the gap starts, in milliseconds since the epoch */
  constructor(message: string, readonly after: number) {
    super(message, EXIT.refused);
  }
}

/**
 * Finds the recovery point for a target.
 * @throws MarmotError (refused) if there is none, if changes are missing from the archive, or if the target is
 * ambiguous.
 */
export async function findRecoveryPoint(
  store: Store,
  { id, at = Infinity, cluster, without = [] }: RecoveryTarget,
  signal: AbortSignal,
): Promise<RecoveryPoint> {
  const { manifests: readable, unreadable } = await readManifests(store, signal);
  const all = readable.filter(({ id }) => !without.includes(id));
  const manifests = cluster === undefined ? all : all.filter((manifest) => manifest.cluster?.startsWith(cluster));
  const restoreError = (reason: string) =>
    new MarmotError(`Cannot restore from ${store.description}: ${reason}.`, EXIT.refused);
  if (id !== undefined) {
    const found = all.find((manifest) => manifest.id === id);
    if (found !== undefined) return snapshotOnly(found, false);
    throw restoreError(`snapshot ${id} does not exist. Run \`marmot snapshots\` to list the snapshots`);
  }
  const before = manifests.filter(({ time }) => Date.parse(time) <= at);
  const newest = before.at(-1);
  if (newest === undefined) {
    const first = manifests[0];
    const detail = first !== undefined
      ? ` before that time; the earliest was taken at ${first.time}`
      : all.length > 0
      ? ` of cluster ${cluster?.slice(0, SHORT_ID_LENGTH)}, only of ${formatClusters(all)}`
      : "";
    throw restoreError(`there is no snapshot${detail}${unreadable.map((reason) => `. ${reason}`).join("")}`);
  }
  // Group by cluster ID if there is one, because nodes of one cluster may use different file names.
  const { size } = new Set(before.map(({ cluster, database }) => cluster ?? database));
  if (size > 1) {
    throw restoreError(
      `it contains snapshots of ${size} clusters. Select one with --cluster-id: ${formatClusters(before)}`,
    );
  }
  if (newest.cluster === null) return snapshotOnly(newest);
  const clusterManifests = manifests.filter(({ cluster }) => cluster === newest.cluster);
  const archive = new Archive(store, newest.cluster, signal);
  return await retryIfMerged(async () => {
    const chains = await archive.listChains();
    const found = await new RecoveryPointSearch(archive, chains, clusterManifests).find(at);
    if ("snapshot" in found) return found.isLast ? { ...found, until: await findCompleteUntil(found, archive) } : found;
    const { message } = restoreError(
      `the changes between ${found.after} and ${found.before} are missing. Specify another time with --at; ` +
        "`marmot restore --list` shows the available times",
    );
    throw new ArchiveGapError(message, Date.parse(found.after));
  }).catch((error) => {
    if (error instanceof SegmentDamagedError) throw restoreError(`${error.message}. Specify an earlier time with --at`);
    throw error;
  });
}

/** Lists the clusters, each in the form "3fa94c21 (my.db, latest snapshot 2026-01-31T12:00:05.000Z)". */
function formatClusters(manifests: readonly Manifest[]): string {
  const newest = new Map(manifests.map((manifest) => [manifest.cluster ?? manifest.database, manifest]));
  return [...newest].map(([id, { database, time }]) =>
    `${id.slice(0, SHORT_ID_LENGTH)} (${database}, latest snapshot ${time})`
  )
    .join(" and ");
}

function snapshotOnly(snapshot: Manifest, isLast = true): RecoveryPoint {
  return { snapshot, time: snapshot.time, isLast, ...isLast ? { until: snapshot.time } : {} };
}

async function findCompleteUntil(point: RecoveryPoint, archive: Archive): Promise<string> {
  const watermark = await archive.readWatermark();
  const coversWatermark = watermark !== undefined &&
    finalSequences(point).every((sequence, shard) => sequence >= (watermark.positions[shard] ?? Infinity));
  return coversWatermark && watermark.time > Date.parse(point.time) ? formatTime(watermark.time) : point.time;
}

/** Returns the last sequence on each shard that a recovery point includes. */
export function finalSequences({ snapshot, messages }: RecoveryPoint): readonly number[] {
  return messages?.to ?? snapshot.whole ?? snapshot.positions;
}

/** Returns the marks of a recovery point's last `count` segments, or that of its snapshot if nothing is replayed. */
export async function readSiteMarks({ snapshot, messages }: RecoveryPoint, count: number): Promise<SiteMark[]> {
  if (messages === undefined) return snapshot.mark === undefined ? [] : [snapshot.mark];
  const { archive, until, to } = messages;
  const end = to.reduce((sum, sequence) => sum + sequence, 0);
  return await retryIfMerged(async () => {
    const chain = (await archive.listChains()).findLast(([head]) => head!.since <= until) ?? [];
    const names = chain.filter(({ first }) => first < end).slice(-count);
    const marks = names.length < count ? [snapshot.mark] : [];
    for (const name of names) {
      // The replay reports a damaged segment if it needs it.
      const segment = await archive.read(name).catch((error) => isDamaged(error) ? undefined : Promise.reject(error));
      marks.push(segment?.mark);
    }
    return marks.filter((mark) => mark !== undefined);
  });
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

class RecoveryPointSearch {
  constructor(
    private readonly archive: Archive,
    private readonly chains: readonly SegmentChain[],
    private readonly manifests: readonly Manifest[],
  ) {}

  async find(at: number): Promise<RecoveryPoint | Gap> {
    const newest = this.manifests.findLast(({ time }) => Date.parse(time) <= at)!;
    // There is no archive, for example because no node was ever started with this store.
    if (this.chains.length === 0) return snapshotOnly(newest);
    const chain = this.chains.findLast(([head]) => head!.since <= at);
    const cut = chain && await this.findCut(chain, at);
    if (cut === undefined || !isAtOrAfter(cut.positions, newest.positions)) {
      const corrected = await this.afterClockCorrection(newest, at);
      if (corrected !== undefined) return corrected;
    }
    const base = cut && await this.findBaseSnapshot(chain, cut, at);
    const replayed = base && this.withReplay(base, cut!, at);
    if (cut !== undefined && at <= chain!.at(-1)!.until) {
      return replayed ??
        { after: newest.time, before: formatTime(await this.findEarliestTime(chain!) ?? chain!.at(-1)!.until) };
    }
    // The target is after the last message. A snapshot may be more recent, or a later snapshot may reveal a gap.
    const found = await this.findLatest(at, newest);
    const next = this.findGapEnd(at, finalSequences(found));
    // The time at which a gap starts can be restored, and so can the idle time before the streams were reinitialized.
    if (next !== undefined && (Date.parse(found.time) === at || at <= await this.findIdleEnd(finalSequences(found)))) {
      return { ...found, isLast: false, until: undefined };
    }
    if (next !== undefined) return { after: found.time, before: next };
    const isCutOff = cut !== undefined && base === undefined &&
      cut.positions.some(({ sequence }, shard) => sequence > (finalSequences(found)[shard] ?? 0));
    return { ...found, isLast: true, ...isCutOff ? { cutOff: formatTime(chain!.at(-1)!.until) } : {} };
  }

  /**
   * Archive times never decrease, so they stay in the future after a fast clock is corrected. Starting from a snapshot
   * taken after the correction, this selects changes by the broker's original timestamps instead.
   */
  private async afterClockCorrection(snapshot: Manifest, at: number): Promise<RecoveryPoint | undefined> {
    const chain = this.chains.at(-1)!;
    const { until } = chain.at(-1)!;
    const start = until > at ? await this.archive.findStartIndex(chain, snapshot.positions) : -1;
    if (start < 0 || snapshot.whole === undefined) return undefined;
    const positions = snapshot.positions.map((sequence) => ({ sequence, digest: null }));
    let time = 0;
    const result = () =>
      isAtOrAfter(positions, snapshot.whole!) ? this.withReplay(snapshot, { positions, time }, until) : undefined;
    for (const name of chain.slice(start)) {
      for (const { shard, message } of (await this.archive.read(name)).entries) {
        if (message.sequence <= positions[shard]!.sequence) continue;
        if (message.time > at) return result();
        positions[shard]!.sequence = message.sequence;
        time = Math.max(time, message.time);
      }
    }
    const point = result();
    return point && { ...point, isLast: true };
  }

  /**
   * Returns the latest restorable state up to `at`. Chains that no snapshot connects to are skipped, because an earlier
   * chain may still extend beyond the newest snapshot.
   */
  private async findLatest(at: number, newest: Manifest): Promise<RecoveryPoint> {
    for (const chain of this.chains.filter(([head]) => head!.since <= at).toReversed()) {
      const until = Math.min(at, chain.at(-1)!.until);
      const cut = await this.findCut(chain, until);
      const base = await this.findBaseSnapshot(chain, cut, at);
      if (base === undefined) continue;
      if (isAtOrAfter(cut.positions, newest.positions)) return this.withReplay(base, cut, until);
      break;
    }
    return snapshotOnly(newest);
  }

  /** Returns the earliest restorable time in a chain, or undefined if no snapshot connects to the chain. */
  async findEarliestTime(chain: SegmentChain): Promise<number | undefined> {
    const { from } = await this.archive.read(chain[0]!);
    const { to } = await this.archive.read(chain.at(-1)!);
    const base = this.manifests.find(({ positions, whole }) =>
      whole !== undefined && isAtOrBefore(from, positions) && isAtOrAfter(to, whole)
    );
    if (base === undefined) return undefined;
    const index = await this.archive.findStartIndex(chain, base.whole!);
    const { from: start, entries } = await this.archive.read(chain[index]!);
    const sequences = start.map(({ sequence }) => sequence);
    const isReached = () => base.whole!.every((sequence, shard) => sequences[shard]! >= sequence);
    let { since: time } = chain[index]!;
    for (const entry of entries) {
      if (isReached()) break;
      sequences[entry.shard] = entry.message.sequence;
      time = entry.time;
    }
    return Math.max(time, Date.parse(base.time));
  }

  private withReplay(snapshot: Manifest, { positions, time }: Cut, until: number): RecoveryPoint {
    const to = positions.map(({ sequence }) => sequence);
    return {
      isLast: false,
      snapshot,
      time: formatTime(Math.max(time, Date.parse(snapshot.time))),
      messages: { archive: this.archive, until, to },
    };
  }

  private async findCut(chain: SegmentChain, at: number): Promise<Cut> {
    const name = chain.findLast(({ since }) => since <= at)!;
    const { from, entries } = await this.archive.read(name);
    const positions = [...from];
    let time = name.since;
    for (const entry of entries) {
      if (entry.time > at) break;
      positions[entry.shard] = computePosition(entry.message);
      time = entry.time;
    }
    return { positions, time };
  }

  /**
   * Returns the newest snapshot from which the chain reaches the cut. Snapshots after `at` are excluded, because they
   * may have a later schema.
   */
  private async findBaseSnapshot(
    chain: SegmentChain,
    cut: Cut,
    at: number,
  ): Promise<Manifest | undefined> {
    try {
      const { from } = await this.archive.read(chain[0]!);
      return this.manifests.findLast(({ positions, whole, time }) =>
        Date.parse(time) <= at && whole !== undefined && isAtOrBefore(from, positions) &&
        isAtOrAfter(cut.positions, whole)
      );
    } catch (error) {
      // A later snapshot does not need the damaged segment.
      const later = isDamaged(error) && chain.length > 1 && await this.findBaseSnapshot(chain.slice(1), cut, at);
      if (!later) throw error;
      return later;
    }
  }

  /** Returns the latest time at which reinitialized streams are known to have had no message after these sequences. */
  async findIdleEnd(reached: readonly number[]): Promise<number> {
    const ends = await this.archive.readStreamEnds();
    const covered = ends.filter(({ positions }) => positions.every((sequence, shard) => sequence <= reached[shard]!));
    return Math.max(0, ...covered.map(({ time }) => time));
  }

  /** Returns the time of the first snapshot or chain after `at` that indicates missing changes, if there is one. */
  private findGapEnd(at: number, reached: readonly number[]): string | undefined {
    const isNew = ({ positions }: Manifest) => positions.some((sequence, shard) => sequence > (reached[shard] ?? 0));
    const snapshot = this.manifests.find((manifest) => Date.parse(manifest.time) > at && isNew(manifest))?.time;
    const chain = this.chains.find(([head]) => head!.since > at);
    return snapshot ?? (chain === undefined ? undefined : formatTime(chain[0]!.since));
  }
}

/** Retries `read` if a concurrent merge removes a segment that it needs. */
function retryIfMerged<T>(read: () => Promise<T>): Promise<T> {
  const policy: RetryPolicy = (error, attempt) =>
    error instanceof SegmentMissingError && attempt + 1 < MAX_ATTEMPTS ? 0 : undefined;
  return retry(read, policy, systemClock);
}

/**
 * Yields the archived messages between a snapshot and a recovery point, in order.
 * @param from The cursors of the snapshot's database.
 * @throws SegmentDamagedError if segments are damaged or missing, or belong to different streams than the snapshot.
 */
export async function* readArchivedMessages(
  { archive, until, to }: NonNullable<RecoveryPoint["messages"]>,
  from: Positions,
): AsyncGenerator<readonly ArchiveEntry[]> {
  const sequences = from.map(({ sequence }) => sequence);
  const isReached = () => to.every((sequence, shard) => sequences[shard]! >= sequence);
  let isFirst = true;
  while (!isReached()) {
    let madeProgress = false;
    for await (const segment of readSegments(archive, until, sequences)) {
      if (isFirst && !matchesSegment(from, segment)) {
        throw new SegmentDamagedError("the streams were truncated or recreated after the snapshot was taken");
      }
      isFirst = false;
      const needed = segment.entries.filter(({ shard, message: { sequence } }) =>
        sequence > sequences[shard]! && sequence <= to[shard]!
      );
      // A snapshot that is far ahead on one shard may already include whole segments.
      if (needed.length === 0) continue;
      madeProgress = true;
      for (const { shard, message } of needed) sequences[shard] = message.sequence;
      yield needed;
      if (isReached()) return;
    }
    if (!madeProgress) throw new SegmentDamagedError("the changes after the snapshot are missing");
  }
}

/**
 * Yields a chain's segments from `sequences` onward. Ends early if a segment is merged concurrently, in which case the
 * caller must call it again.
 */
async function* readSegments(archive: Archive, until: number, sequences: readonly number[]): AsyncGenerator<Segment> {
  const following = await retryIfMerged(async () => {
    const chain = (await archive.listChains()).findLast(([first]) => first!.since <= until);
    const index = chain === undefined ? -1 : await archive.findStartIndex(chain, sequences);
    return index < 0 ? [] : chain!.slice(index);
  });
  if (following.length === 0) {
    throw new SegmentDamagedError("the changes after the snapshot were removed during the restore");
  }
  for (const name of following) {
    const segment = await archive.read(name).catch((error) => {
      if (!(error instanceof SegmentMissingError)) throw error;
    });
    if (segment === undefined) return;
    yield segment;
  }
}

/** Returns false if the segment has a different message at any of the positions. */
function matchesSegment(positions: Positions, { from, entries }: Segment): boolean {
  return positions.every(({ sequence, digest }, shard) => {
    const archived = from[shard]!.sequence === sequence
      ? from[shard]
      : entries.filter((entry) => entry.shard === shard && entry.message.sequence === sequence).map(({ message }) =>
        computePosition(message)
      )[0];
    return digest === null || (archived?.digest ?? digest) === digest;
  });
}

/** Lists the restorable time ranges of each cluster, oldest first. */
export async function listRecoveryRanges(store: Store, signal: AbortSignal): Promise<RecoveryRange[]> {
  const { manifests } = await readManifests(store, signal);
  const ranges: RecoveryRange[] = [];
  for (const cluster of new Set(manifests.map(({ cluster }) => cluster))) {
    const clusterManifests = manifests.filter((manifest) => manifest.cluster === cluster);
    const found = cluster === null ? [] : await retryIfMerged(async () => {
      const archive = new Archive(store, cluster, signal);
      const chains = await archive.listChains();
      const search = new RecoveryPointSearch(archive, chains, clusterManifests);
      // Omit damaged chains, which cannot be restored.
      const unlessDamaged = (error: unknown) => {
        if (!isDamaged(error)) throw error;
        return undefined;
      };
      const startTimes = await Promise.all(chains.map((chain) => search.findEarliestTime(chain).catch(unlessDamaged)));
      const idleEnds = await Promise.all(chains.map(async (chain, index) => {
        if (startTimes[index] === undefined) return 0;
        return await search.findIdleEnd((await archive.read(chain.at(-1)!)).to.map(({ sequence }) => sequence));
      }));
      return chains.flatMap((chain, index): RecoveryRange[] => {
        const [from, to] = [startTimes[index], Math.max(chain.at(-1)!.until, idleEnds[index]!)];
        return from === undefined ? [] : [{ from: formatTime(Math.min(from, to)), to: formatTime(to), cluster }];
      });
    });
    const isOutside = ({ time }: Manifest) => !found.some(({ from, to }) => from <= time && time <= to);
    const single = clusterManifests.filter(isOutside).map(({ id, time }) => ({
      from: time,
      to: time,
      cluster,
      snapshot: id,
    }));
    ranges.push(...[...found, ...single].sort((a, b) => a.from < b.from ? -1 : 1));
  }
  return ranges;
}
