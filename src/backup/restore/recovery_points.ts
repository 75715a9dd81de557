/** Which moments a store can bring back: those of its snapshots, and any that its messages lead to from one of them. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import type { Store } from "../../core/store_interface.ts";
import { Archive, isDamaged, type Line, SegmentDamagedError, SegmentGoneError } from "../archive/archive.ts";
import { type Manifest, readManifests } from "../snapshot/manifest.ts";
import { type Entry, isFrom, positionOf, type Positions, reach, type Segment } from "../archive/segment.ts";

/** The names are read again when segments were merged meanwhile, so often at most */
const TRIES = 10;
/** Digits of a cluster's id, as lists show it */
export const SHOWN_ID = 8;

/** Which moment: the newest, when nothing is given. */
export interface Wanted {
  /** a snapshot as it is */
  readonly id?: string | undefined;
  /** ms since 1970 */
  readonly at?: number | undefined;
  /** of this cluster: its id, or how that begins */
  readonly cluster?: string | undefined;
}

export interface Moment {
  /** what it begins with */
  readonly snapshot: Manifest;
  /** ISO 8601: the last change in it was made then, or right before; of a snapshot alone, its own time */
  readonly time: string;
  /** the store knows of nothing later: changes that were made before that time may still come */
  readonly isLast: boolean;
  /** ISO 8601: the store has all that was written until then; unset where it goes on behind the moment */
  readonly until?: string;
  /** ISO 8601: the store has changes from up to then, and lacks some in front of them: they can't be restored */
  readonly cutOff?: string;
  /** the changes that are laid on the snapshot, up to these sequences; none where it is the moment itself */
  readonly messages?: { readonly archive: Archive; readonly until: number; readonly to: readonly number[] };
}

/** A time that can be given, and all up to another one; `snapshot` is set for a single one. */
export interface Span {
  readonly from: string;
  readonly to: string;
  readonly cluster: string | null;
  readonly snapshot?: string;
}

/** @throws MarmotError (refused) when there is none, when changes of it are missing, or nobody can tell which is meant */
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
    throw cannot(`there is no snapshot ${id}. \`marmot snapshots\` lists them`);
  }
  const before = manifests.filter(({ time }) => Date.parse(time) <= at);
  const newest = before.at(-1);
  if (newest === undefined) {
    const first = manifests[0];
    const others = first !== undefined
      ? ` from before that time: the first is of ${first.time}`
      : all.length > 0
      ? ` of the cluster ${cluster?.slice(0, SHOWN_ID)}, but of ${clustersOf(all)}`
      : "";
    throw cannot(`there is no snapshot${others}${unreadable.map((reason) => `. ${reason}`).join("")}`);
  }
  // nodes of one cluster may have other names for the file
  const { size } = new Set(before.map(({ cluster, database }) => cluster ?? database));
  if (size > 1) {
    throw cannot(`it has snapshots of ${size} clusters. Name one with --cluster-id: ${clustersOf(before)}`);
  }
  if (newest.cluster === null) return alone(newest);
  const own = manifests.filter(({ cluster }) => cluster === newest.cluster);
  const archive = new Archive(store, newest.cluster, signal);
  return await unlessGone(async () => {
    const lines = await archive.lines();
    const found = await new Search(archive, lines, own).find(at);
    if ("snapshot" in found) return found.isLast ? { ...found, until: await untilWhen(found, archive) } : found;
    throw cannot(
      `what was written between ${found.after} and ${found.before} is not in it. Give --at with another time, which ` +
        "`marmot restore --list` shows",
    );
  }).catch((error) => {
    if (error instanceof SegmentDamagedError) throw cannot(`${error.message}. Give --at with an earlier time`);
    throw error;
  });
}

/** Such as "3fa94c21 (my.db, the newest of 2026-01-31T12:00:05.000Z)". */
function clustersOf(manifests: readonly Manifest[]): string {
  const newest = new Map(manifests.map((manifest) => [manifest.cluster ?? manifest.database, manifest]));
  return [...newest].map(([id, { database, time }]) => `${id.slice(0, SHOWN_ID)} (${database}, the newest of ${time})`)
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

/** How far the streams had come, of each shard. */
export function reachedBy({ snapshot, messages }: Moment): readonly number[] {
  return messages?.to ?? snapshot.whole ?? snapshot.positions;
}

/** The last change before a time, of a line. */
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
    // snapshots alone, such as those of a store that no node was started with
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
    // behind the last message: a snapshot may know more, or there may be changes that only a later one knows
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

  /** The newest state of before a time. No snapshot leads to a line that is behind a gap: then an earlier one may go further. */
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

  /** Where a line can first be entered. */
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

  /** The newest snapshot that the line leads on from, to there. A snapshot after `at` may have a later schema. */
  private async baseOf(line: Line, { positions: cut }: Cut, at: number): Promise<Manifest | undefined> {
    const { from } = await this.archive.read(line[0]!);
    return this.manifests.findLast(({ positions, whole, time }) =>
      Date.parse(time) <= at && whole !== undefined && isFrom(from, positions) && reach(cut, whole)
    );
  }

  /** @returns when the first change that the store knows of, but not what led to it, was there */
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

/** Merging takes segments away that somebody is about to read. */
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
 * The messages that lead from a snapshot to a moment, in order.
 * @param from where the snapshot's database stands
 * @throws SegmentDamagedError, also where the streams are others than those that the snapshot is of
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
        throw new SegmentDamagedError("the snapshot is of streams that have lost messages since, or were made anew");
      }
      isFirst = false;
      const some = segment.entries.filter(({ shard, message: { sequence } }) =>
        sequence > at[shard]! && sequence <= to[shard]!
      );
      // a snapshot may be far ahead in one shard: then it has all of some segments that follow
      if (some.length === 0) continue;
      isNew = true;
      for (const { shard, message } of some) at[shard] = message.sequence;
      yield some;
      if (isThere()) return;
    }
    if (!isNew) throw new SegmentDamagedError("changes that follow the snapshot are missing");
  }
}

/** Those of a line from a place on. It ends early where one was merged meanwhile: then the place is to be looked up again. */
async function* segmentsFrom(archive: Archive, until: number, at: readonly number[]): AsyncGenerator<Segment> {
  const following = await unlessGone(async () => {
    const line = (await archive.lines()).findLast(([first]) => first!.since <= until);
    const place = line === undefined ? -1 : await archive.placeOf(line, at);
    return place < 0 ? [] : line!.slice(place);
  });
  if (following.length === 0) {
    throw new SegmentDamagedError("the changes that follow the snapshot were removed meanwhile");
  }
  for (const name of following) {
    const segment = await archive.read(name).catch((error) => {
      if (!(error instanceof SegmentGoneError)) throw error;
    });
    if (segment === undefined) return;
    yield segment;
  }
}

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

/** What can be given as a time, the oldest first. */
export async function listMoments(store: Store, signal: AbortSignal): Promise<Span[]> {
  const { manifests } = await readManifests(store, signal);
  const spans: Span[] = [];
  for (const cluster of new Set(manifests.map(({ cluster }) => cluster))) {
    const own = manifests.filter((manifest) => manifest.cluster === cluster);
    const found = cluster === null ? [] : await unlessGone(async () => {
      const archive = new Archive(store, cluster, signal);
      const lines = await archive.lines();
      const search = new Search(archive, lines, own);
      // nothing can be restored from what is damaged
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
