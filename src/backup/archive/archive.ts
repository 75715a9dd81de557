/**
 * Reads, writes and merges a cluster's archive segments. Consecutive segments form a chain, and a new chain starts
 * after each gap.
 */
import type { Store } from "../../core/store_interface.ts";
import { decodeSegment, encodeSegment, nameOf, parseName, type Segment, type SegmentName } from "./segment.ts";

const MESSAGES = "messages";
const SEEN = "seen";
/** Runs of this many segments at one level are merged, up to MAX_MERGED_BYTES and MAX_MERGE_LEVEL. */
const MERGED_AT_ONCE = 16;
const MERGED_BYTES = 4 * 1024 * 1024;
const MERGED_LEVEL = 3;

/**
 * Records that the streams ended at `positions` at `time`, and that all their messages were archived. Stored as JSON.
 */
export interface Seen {
  /** Milliseconds since the epoch. */
  readonly time: number;
  readonly positions: readonly number[];
}

/** Consecutive segments without a gap, oldest first. A chain read from the store is never empty. */
export type Line = readonly SegmentName[];

/** A segment was merged or removed after it was listed. */
export class SegmentGoneError extends Error {}

/** A segment cannot be read, and retrying will not help. */
export class SegmentDamagedError extends Error {}
/** A segment is intact but requires a newer version of Marmot. */
class SegmentTooNewError extends SegmentDamagedError {}

/** Returns whether the error indicates actual damage, as opposed to a newer format. */
export function isDamaged(error: unknown): error is SegmentDamagedError {
  return error instanceof SegmentDamagedError && !(error instanceof SegmentTooNewError);
}

export class Archive {
  /** Recently read or written segments. Merging and searching read the same segments repeatedly. */
  private readonly known = new Map<string, Segment>();
  private knownBytes = 0;

  constructor(private readonly store: Store, private readonly cluster: string, private readonly signal: AbortSignal) {}

  /** Lists the chains, oldest first. Segments left over from an interrupted merge are omitted. */
  async lines(): Promise<Line[]> {
    const names = await this.store.list(`${MESSAGES}/${this.cluster}`, this.signal);
    const all = names.map(parseName).filter((name) => name !== undefined);
    const byEnd = Map.groupBy(all, ({ to }) => to);
    const placed = new Set<SegmentName>();
    const lines: Line[] = [];
    let since = Infinity;
    for (const end of all.toSorted((one, other) => other.until - one.until || other.last - one.last)) {
      if (end.until > since || placed.has(end)) continue;
      const line = lineTo(end, byEnd, placed);
      lines.push(line);
      since = line[0]!.since;
    }
    return lines.reverse();
  }

  async read({ name }: SegmentName): Promise<Segment> {
    const known = this.known.get(name);
    if (known !== undefined) return known;
    const path = this.pathOf(name);
    const data = await this.store.get(path, this.signal);
    if (data === undefined) throw new SegmentGoneError(`${path} is missing`);
    const segment = decodeSegment(data);
    if (typeof segment === "object") return this.remember(name, segment);
    if (segment !== undefined) throw new SegmentTooNewError(`${path} cannot be read: ${segment}`);
    throw new SegmentDamagedError(`${path} is damaged`);
  }

  /** Returns the chain's last undamaged segment and its index, or undefined if all segments are damaged. */
  async readEnd(line: Line): Promise<{ readonly place: number; readonly segment: Segment } | undefined> {
    for (let place = line.length - 1; place >= 0; place--) {
      try {
        return { place, segment: await this.read(line[place]!) };
      } catch (error) {
        if (!isDamaged(error)) throw error;
      }
    }
    return undefined;
  }

  /**
   * Stores a segment and returns its name.
   * @param since The time of the preceding message, or of the snapshot at which the chain starts.
   */
  async write(segment: Segment, since: number, level = 0): Promise<SegmentName> {
    const name = nameOf(segment, since, level);
    await this.store.put(this.pathOf(name.name), encodeSegment(segment), this.signal);
    this.remember(name.name, segment);
    return name;
  }

  /** Returns whether the segment is still in the store, bypassing the cache. */
  async has({ name }: SegmentName): Promise<boolean> {
    return await this.store.has(this.pathOf(name), this.signal);
  }

  async remove({ name }: SegmentName): Promise<void> {
    this.forget(name);
    await this.store.remove(this.pathOf(name), this.signal);
  }

  /** Returns the index of the first segment needed to replay from `sequences`, or -1 if the chain starts later. */
  async placeOf(line: Line, sequences: readonly number[]): Promise<number> {
    const sum = sequences.reduce((sum, sequence) => sum + sequence, 0);
    // With several shards, the sum is only an upper bound for the index, so check each shard.
    for (let place = line.findLastIndex(({ first }) => first <= sum); place >= 0; place--) {
      const { from } = await this.read(line[place]!);
      if (from.every(({ sequence }, shard) => sequence <= (sequences[shard] ?? 0))) return place;
    }
    return -1;
  }

  /**
   * Merges one run of segments if possible, and returns the resulting chain. The last segment is never merged, because
   * an archiver may be continuing from it.
   */
  async merge(line: Line): Promise<Line> {
    const run = toMerge(line.slice(0, -1));
    if (run.length < 2) return line;
    const segments: Segment[] = [];
    for (const name of run) segments.push(await this.read(name));
    const [first, last] = [segments[0]!, segments.at(-1)!];
    const whole = { from: first.from, to: last.to, entries: segments.flatMap(({ entries }) => entries) };
    const merged = await this.write(whole, run[0]!.since, run[0]!.level + 1);
    for (const name of run) await this.remove(name);
    return line.toSpliced(line.indexOf(run[0]!), run.length, merged);
  }

  /** Records that the archive is up to date. In an idle cluster there are no new segments to show this. */
  async writeSeen(seen: Seen): Promise<void> {
    await this.store.put(`${SEEN}/${this.cluster}`, new TextEncoder().encode(JSON.stringify(seen)), this.signal);
  }

  /** Returns the watermark, or undefined if none has been written. Older versions do not write one. */
  async readSeen(): Promise<Seen | undefined> {
    const data = await this.store.get(`${SEEN}/${this.cluster}`, this.signal);
    return data === undefined ? undefined : JSON.parse(new TextDecoder().decode(data));
  }

  private pathOf(name: string): string {
    return `${MESSAGES}/${this.cluster}/${name}`;
  }

  private remember(name: string, segment: Segment): Segment {
    this.forget(name);
    this.known.set(name, segment);
    this.knownBytes += parseName(name)!.bytes;
    for (const oldest of this.known.keys()) {
      if (this.knownBytes <= MERGED_BYTES || oldest === name) break;
      this.forget(oldest);
    }
    return segment;
  }

  private forget(name: string): void {
    if (this.known.delete(name)) this.knownBytes -= parseName(name)!.bytes;
  }
}

/**
 * Builds the chain that ends at `end`.
 * @param assigned The segments that already belong to a chain. This chain's segments are added to it.
 */
function lineTo(end: SegmentName, byEnd: ReadonlyMap<string, Line>, placed: Set<SegmentName>): Line {
  const line: SegmentName[] = [];
  for (let next: SegmentName | undefined = end; next !== undefined;) {
    line.push(next);
    placed.add(next);
    const { from, since }: SegmentName = next;
    // A merged segment and its last input have the same end. Prefer the merged segment, which starts earlier.
    next = byEnd.get(from)?.filter((other) => other.until <= since && !placed.has(other))
      .sort((one, other) => one.first - other.first)[0];
  }
  return line.reverse();
}

/** Selects a run of segments to merge, starting with the lowest level, which has the most segments. */
function toMerge(line: Line): Line {
  for (let level = 0; level < MERGED_LEVEL; level++) {
    for (let at = 0; at + MERGED_AT_ONCE <= line.length; at++) {
      const run = line.slice(at, at + MERGED_AT_ONCE);
      if (run.some((name) => name.level !== level)) continue;
      let bytes = 0;
      const fitting = run.findIndex((name) => (bytes += name.bytes) > MERGED_BYTES);
      const some = fitting < 0 ? run : run.slice(0, fitting);
      if (some.length > 1) return some;
    }
  }
  return [];
}
