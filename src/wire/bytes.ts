/** Provides the growable buffer and bounds-checked reader that the codecs use. All numbers are little-endian. */
import { Buffer } from "node:buffer";
import { MessageFormatError, unlessFailing } from "../core/errors.ts";

const INITIAL_CAPACITY_BYTES = 16 * 1024;
/** `clear` releases the buffer if it has grown beyond this size. */
const MAX_RETAINED_BYTES = 4 * 1024 * 1024;
/** A buffer doubles when it is full, but grows by at most this much unless a single write needs more. */
const MAX_GROWTH_BYTES = 256 * 1024 * 1024;
/** The spare room after such a write, relative to the total. Without it, the next value would cause another copy. */
const SPARE_SHARE = 1 / 8;
/** Up to this size, a loop copies faster than `TypedArray.set`. */
const MAX_LOOP_COPY_BYTES = 48;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Appends binary values to a buffer that grows up to `maxBytes`. */
export class ByteWriter {
  bytes: Uint8Array<ArrayBuffer>;
  view: DataView;
  length = 0;

  constructor(readonly maxBytes: number) {
    this.bytes = new Uint8Array(Math.min(maxBytes, INITIAL_CAPACITY_BYTES));
    this.view = new DataView(this.bytes.buffer);
  }

  /** Ensures capacity for `count` more bytes. Throws RangeError if the total would exceed `maxBytes`. */
  reserve(count: number): void {
    if (this.length + count > this.bytes.length) this.grow(this.length + count);
  }

  private grow(needed: number): void {
    if (needed > this.maxBytes) throw new RangeError(`Cannot encode changes: they exceed ${this.maxBytes} bytes`);
    const nextCapacity = this.bytes.length + Math.min(this.bytes.length, MAX_GROWTH_BYTES);
    const withSpare = Math.ceil(needed * (1 + SPARE_SHARE));
    const grown = new Uint8Array(Math.min(this.maxBytes, Math.max(withSpare, nextCapacity)));
    grown.set(this.written);
    this.bytes = grown;
    this.view = new DataView(grown.buffer);
  }

  clear(): void {
    this.length = 0;
    if (this.bytes.length <= MAX_RETAINED_BYTES) return;
    this.bytes = new Uint8Array(INITIAL_CAPACITY_BYTES);
    this.view = new DataView(this.bytes.buffer);
  }

  /** A view of the bytes written so far. It is valid until the next write. */
  get written(): Uint8Array {
    return this.bytes.subarray(0, this.length);
  }

  byte(value: number): void {
    this.reserve(1);
    this.bytes[this.length++] = value;
  }

  /** Writes an unsigned LEB128 integer in the range 0 to 2^53 - 1. */
  varint(value: number): void {
    this.reserve(8);
    let rest = value;
    while (rest > 0x7f) {
      this.bytes[this.length++] = (rest % 128) | 0x80;
      rest = rest > 0x7fffffff ? Math.floor(rest / 128) : rest >>> 7;
    }
    this.bytes[this.length++] = rest;
  }

  int64(value: bigint): void {
    this.reserve(8);
    this.view.setBigInt64(this.length, value, true);
    this.length += 8;
  }

  raw(source: Uint8Array): void {
    const size = source.length;
    this.reserve(size);
    const target = this.bytes;
    const offset = this.length;
    if (size <= MAX_LOOP_COPY_BYTES) { for (let i = 0; i < size; i++) target[offset + i] = source[i] as number; }
    else target.set(source, offset);
    this.length = offset + size;
  }

  /**
   * Writes a list of names: their count, the length of each in UTF-16 code units, and their concatenation as UTF-8.
   * Concatenating them saves one encoder call per name.
   */
  names(names: readonly string[]): void {
    this.varint(names.length);
    for (const name of names) this.varint(name.length);
    const encoded = encoder.encode(names.join(""));
    this.varint(encoded.length);
    this.raw(encoded);
  }
}

/** Reads binary values sequentially from a byte range. Reading past the end throws MessageFormatError. */
export class ByteReader {
  readonly view: DataView;
  offset: number;
  readonly end: number;

  constructor(readonly bytes: Uint8Array, start = 0, end = bytes.length) {
    this.view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
    this.offset = start;
    this.end = end;
  }

  get remaining(): number {
    return this.end - this.offset;
  }

  /** Advances by `count` bytes and returns the offset at which they start. */
  advance(count: number): number {
    const offset = this.offset;
    if (count > this.end - offset) throw malformedMessage("the data is truncated");
    this.offset = offset + count;
    return offset;
  }

  byte(): number {
    return this.bytes[this.advance(1)] as number;
  }

  varint(): number {
    let value = 0;
    let scale = 1;
    for (let i = 0; i < 8; i++) {
      const byte = this.byte();
      value += (byte & 0x7f) * scale;
      if (byte < 0x80) {
        if (value > Number.MAX_SAFE_INTEGER) break;
        return value;
      }
      scale *= 128;
    }
    throw malformedMessage("a number is out of range");
  }

  int64(): bigint {
    return this.view.getBigInt64(this.advance(8), true);
  }

  /** Returns the next `count` bytes as a view, without copying them. */
  raw(count: number): Uint8Array {
    return new Uint8Array(this.bytes.buffer, this.bytes.byteOffset + this.advance(count), count);
  }

  /** Reads a list written by `ByteWriter.names`. */
  names(maxCount: number, maxLength: number): string[] {
    const count = this.varint();
    if (count > maxCount) throw malformedMessage("it has too many names");
    const lengths: number[] = [];
    for (let i = 0; i < count; i++) lengths.push(this.varint());
    const encoded = this.raw(this.varint());
    const text = decodeText(encoded);
    let offset = 0;
    const names = lengths.map((length) => text.slice(offset, offset += length));
    if (offset !== text.length) throw malformedMessage("the name lengths do not match the encoded text");
    if (!names.every((name) => name.length <= maxLength && name.isWellFormed())) {
      throw malformedMessage("a name is too long or is not valid Unicode");
    }
    return names;
  }
}

function decodeText(encoded: Uint8Array): string {
  try {
    return decoder.decode(encoded);
  } catch (cause) {
    throw malformedMessage("a name is not valid UTF-8", { cause });
  }
}

/** Concatenates byte arrays. A single array is returned without being copied. */
export function concatBytes(chunks: readonly Uint8Array[]): Uint8Array {
  if (chunks.length === 1) return chunks[0]!;
  const result = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let offset = 0;
  for (const chunk of chunks) {
    result.set(chunk, offset);
    offset += chunk.length;
  }
  return result;
}

/** Creates the error for a message that cannot be decoded. */
export function malformedMessage(reason: string, options?: ErrorOptions): MessageFormatError {
  return new MessageFormatError(`Cannot read a message: ${reason}`, options);
}

export function encodeJson(value: unknown): Uint8Array {
  return encoder.encode(JSON.stringify(value));
}

/** Returns undefined if the data is not JSON. */
export function decodeJson<T>(data: Uint8Array): T | undefined {
  return unlessFailing(() => JSON.parse(new TextDecoder().decode(data)));
}

/** Returns the fields of a JSON object, for the caller to check. Malformed data has none. */
export function decodeJsonFields(data: Uint8Array): Record<string, unknown> {
  return Object(decodeJson(data));
}

export function bytesToHex(bytes: Uint8Array): string {
  // Node 24 lacks `toHex`, and Buffer is many times slower on Deno 2.6.
  return bytes.toHex?.() ?? Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("hex");
}
