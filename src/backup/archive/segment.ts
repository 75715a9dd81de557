/**
 * Defines the name and encoding of an archive segment, which holds the stream messages between two sets of positions.
 * Messages from all shards share one order with non-decreasing timestamps, so a time identifies one set of positions
 * even if the shards' clocks differ.
 */
import { createHash } from "node:crypto";
import { constants, zstdCompressSync, zstdDecompressSync } from "node:zlib";
import type { StreamMessage } from "../../core/change_stream_interface.ts";
import { ByteReader, ByteWriter } from "../../wire/bytes.ts";
import { digestOf } from "../snapshot/manifest.ts";

/** Increment this when older versions can no longer read new segments. */
const FORMAT = 1;
const MOST_BYTES = 2 ** 31 - 1;
const CHECK_BYTES = 32;
const HEAD_BYTES = CHECK_BYTES + 8;
const LEVEL = 3;
/** Length of a truncated SHA-256 message digest, in hex digits. Cursors use the same length. */
const DIGEST_DIGITS = 32;
const MARK_DIGITS = 16;

/**
 * Identifies a message in a shard. The digest detects a stream that was recreated or truncated and has a different
 * message at that sequence. Stored as JSON in the segment header.
 */
export interface Position {
  readonly sequence: number;
  /** Null if the digest is unknown or the position precedes the first message. */
  readonly digest: string | null;
}

/** Positions indexed by shard. */
export type Positions = readonly Position[];

export interface Entry {
  readonly shard: number;
  /** The archive timestamp in milliseconds since the epoch. It is never less than the previous entry's timestamp. */
  readonly time: number;
  readonly message: StreamMessage;
}

export interface Segment {
  readonly from: Positions;
  readonly to: Positions;
  readonly entries: readonly Entry[];
}

/** The metadata in a segment's name, which is enough to order segments without reading them. */
export interface SegmentName {
  readonly name: string;
  /** The segment covers the time after `since` up to `until`, in milliseconds since the epoch. */
  readonly since: number;
  readonly until: number;
  /** The sums of the sequences at the start (`first`) and end (`last`). They increase along a chain. */
  readonly first: number;
  readonly last: number;
  /** Digests of the start and end positions. A segment's `from` equals its predecessor's `to`. */
  readonly from: string;
  readonly to: string;
  /** The number of times that the segment's messages have been merged. */
  readonly level: number;
  /** The total uncompressed size of the messages. */
  readonly bytes: number;
}

export function positionOf({ sequence, data }: StreamMessage): Position {
  return { sequence, digest: createHash("sha256").update(data).digest("hex").slice(0, DIGEST_DIGITS) };
}

export function sumOf(positions: Positions): number {
  return positions.reduce((sum, { sequence }) => sum + sequence, 0);
}

/** Returns whether `positions` is at or before `sequences` on every shard. */
export function isFrom(positions: Positions, sequences: readonly number[]): boolean {
  return positions.every(({ sequence }, shard) => sequence <= (sequences[shard] ?? 0));
}

/** Returns whether `positions` is at or after `sequences` on every shard. */
export function reach(positions: Positions, sequences: readonly number[]): boolean {
  return positions.every(({ sequence }, shard) => sequence >= (sequences[shard] ?? 0));
}

export function bytesOf(entries: readonly Entry[]): number {
  return entries.reduce((sum, { message }) => sum + message.data.length, 0);
}

export function nameOf({ from, to, entries }: Segment, since: number, level: number): SegmentName {
  const [first, last, bytes] = [sumOf(from), sumOf(to), bytesOf(entries)];
  const [begin, end] = [markOf(from), markOf(to)];
  const until = entries.at(-1)?.time ?? since;
  const name = [since, until, first, last, begin, end, level, bytes].join("-");
  return { name, since, until, first, last, from: begin, to: end, level, bytes };
}

/** Parses a segment name. Returns undefined for any other name. */
export function parseName(name: string): SegmentName | undefined {
  const parts = /^(\d+)-(\d+)-(\d+)-(\d+)-([0-9a-f]+)-([0-9a-f]+)-(\d+)-(\d+)$/.exec(name);
  if (parts === null) return undefined;
  const [, since, until, first, last, from = "", to = "", level, bytes] = parts;
  const [begin, end, one, other] = [Number(since), Number(until), Number(first), Number(last)];
  return {
    name,
    since: begin,
    until: end,
    first: one,
    last: other,
    from,
    to,
    level: Number(level),
    bytes: Number(bytes),
  };
}

function markOf(positions: Positions): string {
  const text = positions.map(({ sequence, digest }) => `${sequence} ${digest}`).join();
  return digestOf(new TextEncoder().encode(text)).slice(0, MARK_DIGITS);
}

/** Encodes a segment as a checksum, the uncompressed length and the compressed content. */
export function encodeSegment({ from, to, entries }: Segment): Uint8Array {
  const content = new ByteWriter(MOST_BYTES);
  const head = new TextEncoder().encode(JSON.stringify({ format: FORMAT, from, to }));
  for (const part of [head.length, entries.length]) content.varint(part);
  content.raw(head);
  for (const { shard, time, message: { sequence, time: stored, data } } of entries) {
    for (const value of [shard, time, sequence, Math.max(0, stored), data.length]) content.varint(value);
    content.raw(data);
  }
  const packed = zstdCompressSync(content.written, { params: { [constants.ZSTD_c_compressionLevel]: LEVEL } });
  const whole = new Uint8Array(HEAD_BYTES + packed.length);
  whole.set(createHash("sha256").update(content.written).digest());
  new DataView(whole.buffer).setFloat64(CHECK_BYTES, content.length);
  whole.set(packed, HEAD_BYTES);
  return whole;
}

/** Returns the segment, undefined if it is damaged, or an error message if it requires a newer version. */
export function decodeSegment(data: Uint8Array): Segment | string | undefined {
  if (data.length <= HEAD_BYTES) return undefined;
  const length = new DataView(data.buffer, data.byteOffset).getFloat64(CHECK_BYTES);
  const content = unpacked(data.subarray(HEAD_BYTES), length);
  if (content === undefined) return undefined;
  const check = createHash("sha256").update(content).digest();
  if (content.length !== length || !check.equals(data.subarray(0, CHECK_BYTES))) return undefined;
  const reader = new ByteReader(content);
  const [headLength, count] = [reader.varint(), reader.varint()];
  const { format, from, to } = JSON.parse(new TextDecoder().decode(reader.raw(headLength)));
  if (format !== FORMAT) return `it was written by a newer version (format ${format}), so upgrade Marmot`;
  const entries = Array.from({ length: count }, (): Entry => {
    const [shard, time, sequence, stored] = [reader.varint(), reader.varint(), reader.varint(), reader.varint()];
    return { shard, time, message: { sequence, time: stored, data: reader.raw(reader.varint()) } };
  });
  return { from, to, entries };
}

function unpacked(packed: Uint8Array, length: number): Uint8Array | undefined {
  if (!Number.isSafeInteger(length) || length < 0 || length > MOST_BYTES) return undefined;
  try {
    return zstdDecompressSync(packed, { maxOutputLength: length });
  } catch {
    return undefined;
  }
}
