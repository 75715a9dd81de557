/**
 * Caches ranges of change log entries, partitioned by shard. All shards read the same ranges, so without the cache each
 * row would be read and hashed once per shard.
 */
import { bytesOf, type Change } from "../../wire/change.ts";

/** A range that is longer than this, or would exceed the total cache size, is read separately by each shard. */
const RANGE_ENTRIES = 20_000;
const HELD_BYTES = 8 * 1024 * 1024;
/** The approximate size of an entry without its values. */
const ENTRY_BYTES = 200;
/** Shards whose acknowledgements arrive later read one range behind the others. */
const TABLE_RANGES = 2;

interface Range {
  readonly after: number;
  readonly to: number;
  /** The changes by shard, or undefined if the range is too large to cache. */
  readonly changes: ReadonlyMap<number, readonly Change[]> | undefined;
  readonly bytes: number;
}

const NONE: readonly Change[] = [];
const TOO_MUCH = { changes: undefined, bytes: 0 } as const;

export class EntryCache {
  /** The cached ranges of each table, oldest first. */
  private readonly ranges = new Map<string, Range[]>();
  private bytes = 0;

  /** Empties the cache. Call this when a shard rewinds or entries have changed. */
  clear(): void {
    this.ranges.clear();
    this.bytes = 0;
  }

  /**
   * Returns a shard's changes with a `seq` greater than `after` and up to `to`.
   * @param read Reads the range from the change log on a cache miss.
   * @returns undefined if the range is too large to cache, in which case the caller must read it.
   */
  of(
    shard: number,
    table: string,
    after: number,
    to: number,
    read: () => Iterable<Change>,
    shardOf: (change: Change) => number,
  ): readonly Change[] | undefined {
    const ranges = this.ranges.get(table) ?? [];
    let range = ranges.find((one) => one.after <= after && one.to === to);
    if (range === undefined) {
      this.keep(table, ranges.slice(1 - TABLE_RANGES));
      range = { after, to, ...to - after > RANGE_ENTRIES ? TOO_MUCH : this.divide(read(), shardOf) };
      this.keep(table, [...this.ranges.get(table)!, range]);
    }
    const changes = range.changes && (range.changes.get(shard) ?? NONE);
    // A shard that stopped at a full frame resumes inside the range.
    return range.after === after ? changes : changes?.filter(({ seq }) => seq > after);
  }

  private keep(table: string, ranges: Range[]): void {
    const bytesOfAll = (some: readonly Range[]) => some.reduce((sum, { bytes }) => sum + bytes, 0);
    this.bytes += bytesOfAll(ranges) - bytesOfAll(this.ranges.get(table) ?? []);
    this.ranges.set(table, ranges);
  }

  private divide(changes: Iterable<Change>, shardOf: (change: Change) => number): Pick<Range, "changes" | "bytes"> {
    const divided = new Map<number, Change[]>();
    let bytes = 0;
    for (const change of changes) {
      bytes += ENTRY_BYTES + bytesOf(change.values);
      if (this.bytes + bytes > HELD_BYTES) return TOO_MUCH;
      const shard = shardOf(change);
      const some = divided.get(shard);
      if (some === undefined) divided.set(shard, [change]);
      else some.push(change);
    }
    return { changes: divided, bytes };
  }
}
