/** Reads a table through and adds up the digests of its rows, bucket by bucket, so that nodes can tell where they differ. */
import type { SqlValue } from "../../wire/change.ts";
import { hashKey } from "../../wire/row_key.ts";
import { rowDigest } from "../../wire/row_digest.ts";
import type { RowSource } from "./context.ts";

/** Rows read in one step */
export const STEP_ROWS = 500;
/** As many as a question may have; halved while there are fewer rows than this for each */
const MOST_BUCKETS = 4096;
const LEAST_ROWS = 16;
/** Not fewer than this: another node may have many rows where here are few, and tells all of a bucket at once */
const LEAST_BUCKETS = 256;

export interface RowPlace {
  /** of the shape that is compared: its key, and its values */
  readonly keyOf: (row: readonly SqlValue[]) => SqlValue[];
  readonly valuesOf: (row: readonly SqlValue[]) => SqlValue[];
  readonly collations: readonly string[];
  /** does a row belong to the shard that is compared? */
  readonly isHere: (key: readonly SqlValue[]) => boolean;
}

/** @param buckets a power of two */
export function bucketOf(key: readonly SqlValue[], collations: readonly string[], buckets: number): number {
  return hashKey("bucket", key, collations) & (buckets - 1);
}

/** Sums row digests per bucket. The sums are modulo 2^64, because BigUint64Array wraps on assignment. */
export class BucketSums {
  sums: BigUint64Array;
  /** Number of rows in each bucket. */
  rows: Uint32Array;
  /** Number of rows in all buckets. */
  count = 0;

  /** @param buckets a power of two */
  constructor(buckets: number, private readonly collations: readonly string[]) {
    this.sums = new BigUint64Array(buckets);
    this.rows = new Uint32Array(buckets);
  }

  get buckets(): number {
    return this.sums.length;
  }

  add(key: readonly SqlValue[], digest: bigint): void {
    const bucket = bucketOf(key, this.collations, this.buckets);
    this.sums[bucket]! += digest;
    this.rows[bucket]!++;
    this.count++;
  }

  /** Merges the sums into fewer buckets. */
  foldTo(buckets: number): void {
    const [sums, rows] = [new BigUint64Array(buckets), new Uint32Array(buckets)];
    this.sums.forEach((sum, at) => sums[at & (buckets - 1)]! += sum);
    this.rows.forEach((count, at) => rows[at & (buckets - 1)]! += count);
    [this.sums, this.rows] = [sums, rows];
  }
}

/** Computes the bucket sums of a whole table incrementally. */
export class BucketDigests extends BucketSums {
  constructor(private readonly reader: RowSource, private readonly place: RowPlace) {
    super(MOST_BUCKETS, place.collations);
  }

  /** Reads on. @returns whether that was all */
  step(): boolean {
    const rows = this.reader.next(STEP_ROWS);
    const { keyOf, valuesOf, isHere } = this.place;
    for (const row of rows) {
      const key = keyOf(row);
      if (isHere(key)) this.add(key, rowDigest(valuesOf(row)));
    }
    return rows.length === 0;
  }

  /** As few buckets as the rows need. */
  fold(): void {
    let buckets = MOST_BUCKETS;
    while (buckets > LEAST_BUCKETS && this.count < buckets * LEAST_ROWS) buckets /= 2;
    this.foldTo(buckets);
  }
}
