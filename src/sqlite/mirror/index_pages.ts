/**
 * Extracts rowids from the pages of SQLite's full-text indexes and R-trees, whose layouts are part of its file format.
 * See sqlite.org/fts5.html#fts5_data_structures and sqlite.org/fts3.html#data_structures.
 * Every function throws a RangeError if a page is truncated.
 */

/** Reads variable-length integers. FTS5 writes the most significant byte first, and FTS3 the least significant. */
export class PageReader {
  readonly view: DataView;

  constructor(bytes: Uint8Array, public offset = 0) {
    this.view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  }

  get isAtEnd(): boolean {
    return this.offset >= this.view.byteLength;
  }

  readFts5(): bigint {
    for (let value = 0n, length = 1;; length++) {
      const byte = this.view.getUint8(this.offset++);
      if (length === 9) return value << 8n | BigInt(byte);
      value = value << 7n | BigInt(byte & 0x7f);
      if (byte < 0x80) return value;
    }
  }

  readFts3(): bigint {
    for (let value = 0n, shift = 0n;; shift += 7n) {
      const byte = this.view.getUint8(this.offset++);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
  }

  skip(bytes: bigint): void {
    this.offset += Number(bytes);
  }
}

export interface Fts5Structure {
  /** The number of leaves that transactions have written, not counting merges. */
  readonly writtenLeaves: bigint;
  /** The range of each segment's leaves in the data table, oldest segment first. */
  readonly segments: readonly { readonly first: bigint; readonly last: bigint }[];
}

const FTS5_COOKIE_BYTES = 4;
const FTS5_SEGMENT_SHIFT = 37n;

export function parseFts5Structure(record: Uint8Array): Fts5Structure {
  const page = new PageReader(record, FTS5_COOKIE_BYTES);
  const [levelCount, _segmentCount, writtenLeaves] = [page.readFts5(), page.readFts5(), page.readFts5()];
  const segments: Fts5Structure["segments"][number][] = [];
  for (let level = 0; level < levelCount; level++) {
    const [_merging, count] = [page.readFts5(), page.readFts5()];
    for (let index = 0; index < count; index++) {
      const base = page.readFts5() << FTS5_SEGMENT_SHIFT;
      segments.splice(index, 0, { first: base + page.readFts5(), last: base + page.readFts5() });
    }
  }
  return { writtenLeaves, segments };
}

/** Yields the rowid of each entry and deletion marker. Tables with `detail=none` have no position lists. */
export function* listFts5Rowids(leaf: Uint8Array, hasPositions: boolean): Generator<bigint> {
  const page = new PageReader(leaf);
  const [continuation, end] = [page.view.getUint16(0), page.view.getUint16(2)];
  const terms: number[] = [];
  for (page.offset = end; !page.isAtEnd;) terms.push((terms.at(-1) ?? 0) + Number(page.readFts5()));
  // The list of the previous leaf's last term may continue before this leaf's first term.
  for (let term = continuation === 0 ? 0 : -1; term < terms.length; term++) {
    page.offset = terms[term] ?? continuation;
    if (term > 0) page.readFts5();
    if (term >= 0) page.skip(page.readFts5());
    for (let rowid = 0n; page.offset < (terms[term + 1] ?? end);) {
      // Without positions, a deletion marker is a zero, which only repeats the rowid here.
      yield rowid = BigInt.asIntN(64, rowid + page.readFts5());
      if (hasPositions) page.skip(page.readFts5() >> 1n);
    }
  }
}

/** Yields the rowid of each entry and deletion marker. */
export function* listFts3Rowids(leaf: Uint8Array, isDescending: boolean): Generator<bigint> {
  for (const page = new PageReader(leaf); !page.isAtEnd;) {
    // The leaf's height takes the place of the first term's prefix length.
    page.readFts3();
    page.skip(page.readFts3());
    const end = Number(page.readFts3()) + page.offset;
    for (let rowid = 0n, sign = 1n; page.offset < end; sign = isDescending ? -1n : 1n) {
      yield rowid = BigInt.asIntN(64, rowid + sign * page.readFts3());
      while (page.readFts3() !== 0n) { /* Skip the positions. */ }
    }
  }
}

/** Yields the ID in each cell, which is a rowid if the node is a leaf. */
export function* listRtreeIds(node: Uint8Array, coordinates: number): Generator<bigint> {
  const { view } = new PageReader(node);
  for (let cell = 0; cell < view.getUint16(2); cell++) yield view.getBigInt64(4 + cell * (8 + 4 * coordinates));
}
