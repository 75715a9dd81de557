/** The streams' messages in a store: segments that follow each other are a line, and a new line begins where messages are missing. */
import type { Store } from "../../core/store_interface.ts";
import { decodeSegment, encodeSegment, nameOf, parseName, type Segment, type SegmentName } from "./segment.ts";

const MESSAGES = "messages";
const SEEN = "seen";
/** So many segments in a row become one, unless that were larger; and so many of these again, up to a level */
const MERGED_AT_ONCE = 16;
const MERGED_BYTES = 4 * 1024 * 1024;
const MERGED_LEVEL = 3;

/** What the streams had said by then, the last sequence of each shard: all of it is in the store. */
export interface Seen {
  /** ms since 1970 */
  readonly time: number;
  readonly positions: readonly number[];
}

/** In order, without a gap; at least one. */
export type Line = readonly SegmentName[];

/** A segment was merged into another one, or removed, since the names were read. */
export class SegmentGoneError extends Error {}

/** Can't be read, and never will. */
export class SegmentDamagedError extends Error {}
/** It is whole, and this Marmot is too old for it. */
class SegmentTooNewError extends SegmentDamagedError {}

/** Is a file damaged, so that nobody will ever read it? */
export function isDamaged(error: unknown): error is SegmentDamagedError {
  return error instanceof SegmentDamagedError && !(error instanceof SegmentTooNewError);
}

export class Archive {
  /** those read or written last: merging and looking for a place read some again */
  private readonly known = new Map<string, Segment>();
  private knownBytes = 0;

  constructor(private readonly store: Store, private readonly cluster: string, private readonly signal: AbortSignal) {}

  /** The oldest first. What is left of segments that were merged is in none. */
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
    if (segment !== undefined) throw new SegmentTooNewError(`${path} can't be read: ${segment}`);
    throw new SegmentDamagedError(`${path} is damaged`);
  }

  /** @returns the last place of a line that is not damaged, and what is there; undefined when all of it is */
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

  /** @param since time of the last message in front of it, or of the snapshot that it begins at */
  async write(segment: Segment, since: number, level = 0): Promise<SegmentName> {
    const name = nameOf(segment, since, level);
    await this.store.put(this.pathOf(name.name), encodeSegment(segment), this.signal);
    this.remember(name.name, segment);
    return name;
  }

  /** Is it still in the store? */
  async has({ name }: SegmentName): Promise<boolean> {
    return await this.store.has(this.pathOf(name), this.signal);
  }

  async remove({ name }: SegmentName): Promise<void> {
    this.forget(name);
    await this.store.remove(this.pathOf(name), this.signal);
  }

  /** @returns the place in a line from which on whoever stands there needs it; -1 if the line begins later */
  async placeOf(line: Line, sequences: readonly number[]): Promise<number> {
    const sum = sequences.reduce((sum, sequence) => sum + sequence, 0);
    // with several shards the sum may be reached before each of them is
    for (let place = line.findLastIndex(({ first }) => first <= sum); place >= 0; place--) {
      const { from } = await this.read(line[place]!);
      if (from.every(({ sequence }, shard) => sequence <= (sequences[shard] ?? 0))) return place;
    }
    return -1;
  }

  /** Merges some segments of a line, if there are enough of them. The last one stays: somebody may be going on from it. */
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

  /** Says that the store is up to date, which nothing else does while nobody writes. */
  async writeSeen(seen: Seen): Promise<void> {
    await this.store.put(`${SEEN}/${this.cluster}`, new TextEncoder().encode(JSON.stringify(seen)), this.signal);
  }

  /** @returns undefined where nobody has said it, or an older Marmot stores the messages */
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

/** @param placed those that are in a line already; gets the ones of this line */
function lineTo(end: SegmentName, byEnd: ReadonlyMap<string, Line>, placed: Set<SegmentName>): Line {
  const line: SegmentName[] = [];
  for (let next: SegmentName | undefined = end; next !== undefined;) {
    line.push(next);
    placed.add(next);
    const { from, since }: SegmentName = next;
    // one that was merged, and those that it was made of, end at the same place
    next = byEnd.get(from)?.filter((other) => other.until <= since && !placed.has(other))
      .sort((one, other) => one.first - other.first)[0];
  }
  return line.reverse();
}

/** Of the lowest level there are the most. */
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
