/**
 * Reads, writes and merges a cluster's archive segments. Consecutive segments form a chain, and a new chain starts
 * after each gap.
 */
import { decodeJson, encodeJson } from "../../../wire/bytes.ts";
import { sum } from "../../../core/numbers.ts";
import type { Store } from "../../../core/store_interface.ts";
import {
  buildSegmentName,
  chooseSegmentBytes,
  decodeSegment,
  encodeSegment,
  parseSegmentName,
  type Segment,
  type SegmentName,
} from "./segment.ts";
import { buildChains, type SegmentChain } from "./chains.ts";
import { readWriter } from "../stores/writer_record.ts";
import { type Watermark, WATERMARK_DIRECTORY } from "../../../cluster/archive_progress.ts";

const ARCHIVE_DIRECTORY = "messages";
/** Runs of this many segments at one level are merged, up to the size of a full segment and MAX_MERGE_LEVEL. */
const MERGE_RUN_LENGTH = 16;
const MAX_MERGE_LEVEL = 3;

/** A segment was merged or removed after it was listed. */
export class SegmentMissingError extends Error {}

/** A segment cannot be read, and retrying will not help. */
export class SegmentDamagedError extends Error {}
/** A segment is intact but requires a newer version of Marmot. */
class SegmentTooNewError extends SegmentDamagedError {}

/** Returns whether the error indicates actual damage, as opposed to a newer format. */
export function isDamaged(error: unknown): error is SegmentDamagedError {
  return error instanceof SegmentDamagedError && !(error instanceof SegmentTooNewError);
}

export function unlessDamaged<T>(reading: Promise<T>): Promise<T | undefined> {
  return reading.catch((error) => isDamaged(error) ? undefined : Promise.reject(error));
}

export class Archive {
  /** Recently read or written segments. Merging and searching read the same segments repeatedly. */
  private readonly cache = new Map<string, Segment>();
  private cacheBytes = 0;

  constructor(private readonly store: Store, private readonly cluster: string, private readonly signal: AbortSignal) {}

  /** Lists all segments, including the inputs of recent merges. */
  async listSegments(): Promise<SegmentName[]> {
    const names = await this.store.list(`${ARCHIVE_DIRECTORY}/${this.cluster}`, this.signal);
    return names.map(parseSegmentName).filter((name) => name !== undefined);
  }

  /** Lists the chains, oldest first. */
  async listChains(): Promise<SegmentChain[]> {
    return buildChains(await this.listSegments());
  }

  async read({ name }: SegmentName): Promise<Segment> {
    const cached = this.cache.get(name);
    if (cached !== undefined) return cached;
    const path = this.segmentPath(name);
    const data = await this.store.get(path, this.signal);
    if (data === undefined) throw new SegmentMissingError(`${path} is missing`);
    const segment = decodeSegment(data);
    if (typeof segment === "object") return this.addToCache(name, segment);
    if (segment !== undefined) throw new SegmentTooNewError(`${path} cannot be read: ${segment}`);
    throw new SegmentDamagedError(`${path} is damaged`);
  }

  /** Returns the chain's last undamaged segment and its index, or undefined if all segments are damaged. */
  async readLastIntact(
    chain: SegmentChain,
  ): Promise<{ readonly index: number; readonly segment: Segment } | undefined> {
    for (let index = chain.length - 1; index >= 0; index--) {
      const segment = await unlessDamaged(this.read(chain[index]!));
      if (segment !== undefined) return { index, segment };
    }
    return undefined;
  }

  /**
   * Stores a segment and returns its name.
   * @param since The time of the preceding message, or of the snapshot at which the chain starts.
   */
  async write(segment: Segment, since: number, level = 0): Promise<SegmentName> {
    const name = buildSegmentName(segment, since, level);
    await this.store.put(this.segmentPath(name.name), encodeSegment(segment), this.signal);
    this.addToCache(name.name, segment);
    return name;
  }

  /** Returns whether the segment is still in the store, bypassing the cache. */
  async has({ name }: SegmentName): Promise<boolean> {
    return await this.store.has(this.segmentPath(name), this.signal);
  }

  async remove({ name }: SegmentName): Promise<void> {
    this.evict(name);
    await this.store.remove(this.segmentPath(name), this.signal);
  }

  /** Returns the index of the first segment needed to replay from `sequences`, or -1 if the chain starts later. */
  async findStartIndex(chain: SegmentChain, sequences: readonly number[]): Promise<number> {
    // With several shards, the sum is only an upper bound for the index, so check each shard.
    for (let index = chain.findLastIndex(({ first }) => first <= sum(sequences)); index >= 0; index--) {
      const { from } = await this.read(chain[index]!);
      if (from.every(({ sequence }, shard) => sequence <= (sequences[shard] ?? 0))) return index;
    }
    return -1;
  }

  /**
   * Merges runs of segments if possible, and returns the resulting chain. The last segment is never merged, because an
   * archiver may be continuing from it. The inputs stay in the store; see `selectSuperseded`.
   */
  async merge(chain: SegmentChain): Promise<SegmentChain> {
    const run = selectMergeRun(chain.slice(0, -1));
    if (run.length < 2) return chain;
    const segments: Segment[] = [];
    for (const name of run) segments.push(await this.read(name));
    const [first, last] = [segments[0]!, segments.at(-1)!];
    const combined = { ...last, from: first.from, entries: segments.flatMap(({ entries }) => entries) };
    const merged = await this.write(combined, run[0]!.since, run[0]!.level + 1);
    for (const { name } of run) this.evict(name);
    return await this.merge(chain.toSpliced(chain.indexOf(run[0]!), run.length, merged));
  }

  /** Records that the archive is up to date. In an idle cluster there are no new segments to show this. */
  async writeWatermark({ time, positions }: Watermark): Promise<void> {
    await this.store.put(this.watermarkName, encodeJson({ time, positions }), this.signal);
  }

  /** Records that a node has seen this store lack the watermark's changes. Only such a record names a store. */
  async writeLag({ time, positions, store = "" }: Watermark): Promise<void> {
    await this.store.put(this.watermarkName, encodeJson({ time, positions, store }), this.signal);
  }

  async readLag(): Promise<Watermark | undefined> {
    return (await this.readWatermarks(this.watermarkName)).find(({ store }) => store !== undefined);
  }

  /**
   * Returns the newest intact watermark. While the cluster is idle, that is the one in its writer record. Without any,
   * the archive counts as complete only up to its last message.
   */
  async readWatermark(): Promise<Watermark | undefined> {
    const own = (await this.readWatermarks(this.watermarkName))[0];
    const renewed = (await readWriter(this.store, this.cluster, this.signal))?.watermark;
    return (renewed?.time ?? 0) > (own?.time ?? 0) ? renewed : own;
  }

  /**
   * Records where streams that were reinitialized had ended, with their last watermark. Otherwise the idle time after a
   * chain's last message could not be told from missing changes.
   */
  async recordStreamEnd(end: Watermark): Promise<void> {
    const known = await this.readStreamEnds();
    if (known.some(({ time }) => time === end.time)) return;
    const ends = known.concat(await this.readWatermark() ?? [], end);
    await this.store.put(this.streamEndsName, encodeJson(ends), this.signal);
  }

  readStreamEnds(): Promise<Watermark[]> {
    return this.readWatermarks(this.streamEndsName);
  }

  private get watermarkName(): string {
    return `${WATERMARK_DIRECTORY}/${this.cluster}`;
  }

  private get streamEndsName(): string {
    return `${this.watermarkName}.ends`;
  }

  /** Returns the intact watermarks of an object that has one or a list. */
  private async readWatermarks(name: string): Promise<Watermark[]> {
    const data = await this.store.get(name, this.signal);
    if (data === undefined) return [];
    const watermarks = [decodeJson<Watermark | Watermark[]>(data) ?? []].flat();
    return watermarks.filter((one) =>
      Array.isArray(one?.positions) && [one.time, ...one.positions].every(Number.isFinite)
    );
  }

  private segmentPath(name: string): string {
    return `${ARCHIVE_DIRECTORY}/${this.cluster}/${name}`;
  }

  private addToCache(name: string, segment: Segment): Segment {
    this.evict(name);
    this.cache.set(name, segment);
    this.cacheBytes += parseSegmentName(name)!.bytes;
    for (const oldest of this.cache.keys()) {
      if (this.cacheBytes <= chooseSegmentBytes() || oldest === name) break;
      this.evict(oldest);
    }
    return segment;
  }

  private evict(name: string): void {
    if (this.cache.delete(name)) this.cacheBytes -= parseSegmentName(name)!.bytes;
  }
}

/** Selects a run of segments to merge, starting with the lowest level, which has the most segments. */
function selectMergeRun(chain: SegmentChain): SegmentChain {
  for (let level = 0; level < MAX_MERGE_LEVEL; level++) {
    for (let start = 0; start + MERGE_RUN_LENGTH <= chain.length; start++) {
      const run = chain.slice(start, start + MERGE_RUN_LENGTH);
      if (run.some((name) => name.level !== level)) continue;
      let bytes = 0;
      const overflowIndex = run.findIndex((name) => (bytes += name.bytes) > chooseSegmentBytes());
      const selected = overflowIndex < 0 ? run : run.slice(0, overflowIndex);
      if (selected.length > 1) return selected;
    }
  }
  return [];
}
