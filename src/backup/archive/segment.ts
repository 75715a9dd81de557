/**
 * A segment: what the streams said between two sets of positions, as a store keeps it. Its messages are in one order for all
 * shards, each with a time that never goes back, so that a time means one set of positions, whatever the shards' clocks say.
 */
import { createHash } from "node:crypto";
import { constants, zstdCompressSync, zstdDecompressSync } from "node:zlib";
import type { StreamMessage } from "../../core/change_stream_interface.ts";
import { ByteReader, ByteWriter } from "../../wire/bytes.ts";
import { digestOf } from "../snapshot/manifest.ts";

/** Raised when an older Marmot could not read what this one stores */
const FORMAT = 1;
const MOST_BYTES = 2 ** 31 - 1;
const CHECK_BYTES = 32;
const HEAD_BYTES = CHECK_BYTES + 8;
const LEVEL = 3;
/** of the sha256 of a message, as cursors have it, hex digits */
const DIGEST_DIGITS = 32;
const MARK_DIGITS = 16;

/** The last message of a shard, and who it is: a stream that was made anew, or lost its end, has another one there. */
export interface Position {
  readonly sequence: number;
  /** null where nobody knows, or before the first message */
  readonly digest: string | null;
}

/** One for each shard, in order. */
export type Positions = readonly Position[];

export interface Entry {
  readonly shard: number;
  /** never less than that of the entry in front of it, ms since 1970 */
  readonly time: number;
  readonly message: StreamMessage;
}

export interface Segment {
  readonly from: Positions;
  readonly to: Positions;
  readonly entries: readonly Entry[];
}

/** What the name of a segment says: enough to put all of them in order without reading any. */
export interface SegmentName {
  readonly name: string;
  /** it holds what was said after `since`, up to `until`, ms since 1970 */
  readonly since: number;
  readonly until: number;
  /** all sequences of its first, and of its last, positions together: they only grow */
  readonly first: number;
  readonly last: number;
  /** marks of its first, and of its last, positions: the next segment begins where this one ends */
  readonly from: string;
  readonly to: string;
  /** how often it was merged */
  readonly level: number;
  /** of its messages */
  readonly bytes: number;
}

export function positionOf({ sequence, data }: StreamMessage): Position {
  return { sequence, digest: createHash("sha256").update(data).digest("hex").slice(0, DIGEST_DIGITS) };
}

export function sumOf(positions: Positions): number {
  return positions.reduce((sum, { sequence }) => sum + sequence, 0);
}

/** Do these come after those in no shard? */
export function isFrom(positions: Positions, sequences: readonly number[]): boolean {
  return positions.every(({ sequence }, shard) => sequence <= (sequences[shard] ?? 0));
}

/** Are these behind those in no shard? */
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

/** @returns undefined for what is no segment */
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

/** Compressed, behind its checksum and its length. */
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

/** @returns undefined for what is damaged; a text for what only a newer Marmot reads */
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
  if (format !== FORMAT) return `a newer Marmot made it (format ${format}), so update this one`;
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
