/**
 * Encodes and decodes a SQLite value losslessly, as a tag byte followed by a payload:
 *
 * | Tag | Value |
 * |---|---|
 * | 0x00 | NULL |
 * | 0x01 … 0x08 | INTEGER in that many bytes of two's complement (only 1, 2, 4, 6 and 8 are valid) |
 * | 0x09 | REAL in 8 bytes |
 * | 0x0a, 0x0b | TEXT or BLOB with a varint length |
 * | 0x40 … 0x7f | TEXT of 0 to 63 bytes |
 * | 0x80 … 0xff | INTEGER from -16 to 111, without a payload |
 */
import { type ByteReader, type ByteWriter, malformedMessage } from "./bytes.ts";
import { SqlText, type SqlValue } from "./change.ts";

const TAG_NULL = 0x00;
const TAG_REAL = 0x09;
const TAG_TEXT = 0x0a;
const TAG_BLOB = 0x0b;
const TAG_SHORT_TEXT = 0x40;
const TAG_SMALL_INTEGER = 0x80;

const MAX_SHORT_TEXT_BYTES = 0x3f;
const SMALL_INTEGER_MIN = -16;
const SMALL_INTEGER_MAX = 111;
const INT16_MAX = 0x7fff;
const INT32_MAX = 0x7fffffff;
const INT48_MAX = 0x7fffffffffff;
const TWO_32 = 0x100000000;

/** Preallocated bigints for the most common values, indexed by `tag - TAG_SMALL_INTEGER`. */
const SMALL_INTEGERS = Array.from({ length: 128 }, (_, index) => BigInt(index + SMALL_INTEGER_MIN));

/** Writes a value. Throws RangeError for NaN and for integers wider than 64 bits, which SQLite cannot store. */
export function writeValue(writer: ByteWriter, value: SqlValue): void {
  if (value === null) writer.byte(TAG_NULL);
  else if (typeof value === "bigint") writeInteger(writer, value);
  else if (typeof value === "number") writeReal(writer, value);
  else if (value instanceof SqlText) writeText(writer, value.bytes);
  else {
    writer.byte(TAG_BLOB);
    writer.varint(value.length);
    writer.raw(value);
  }
}

function writeText(writer: ByteWriter, bytes: Uint8Array): void {
  if (bytes.length <= MAX_SHORT_TEXT_BYTES) writer.byte(TAG_SHORT_TEXT + bytes.length);
  else {
    writer.byte(TAG_TEXT);
    writer.varint(bytes.length);
  }
  writer.raw(bytes);
}

function writeReal(writer: ByteWriter, value: number): void {
  if (Number.isNaN(value)) throw new RangeError("Cannot encode NaN: SQLite cannot store it");
  writer.reserve(9);
  writer.bytes[writer.length] = TAG_REAL;
  writer.view.setFloat64(writer.length + 1, value, true);
  writer.length += 9;
}

function writeInteger(writer: ByteWriter, value: bigint): void {
  writer.reserve(9);
  const offset = writer.length;
  const asNumber = Number(value);
  if (asNumber >= SMALL_INTEGER_MIN && asNumber <= SMALL_INTEGER_MAX) {
    writer.bytes[offset] = TAG_SMALL_INTEGER + asNumber - SMALL_INTEGER_MIN;
    writer.length = offset + 1;
    return;
  }
  const magnitude = asNumber < 0 ? -asNumber - 1 : asNumber;
  let size = 8;
  if (magnitude <= 0x7f) writer.bytes[offset + 1] = asNumber, size = 1;
  else if (magnitude <= INT16_MAX) writer.view.setInt16(offset + 1, asNumber, true), size = 2;
  else if (magnitude <= INT32_MAX) writer.view.setInt32(offset + 1, asNumber, true), size = 4;
  else if (magnitude <= INT48_MAX) {
    writer.view.setInt32(offset + 1, asNumber | 0, true);
    writer.view.setInt16(offset + 5, Math.floor(asNumber / TWO_32), true);
    size = 6;
  } else {
    if (BigInt.asIntN(64, value) !== value) throw new RangeError(`Cannot encode ${value}: more than 64 bits`);
    writer.view.setBigInt64(offset + 1, value, true);
  }
  writer.bytes[offset] = size;
  writer.length = offset + 1 + size;
}

/**
 * Reads a value. Text and blobs are views of the reader's bytes. Throws MessageFormatError for an unknown tag or a
 * truncated value.
 */
export function readValue(reader: ByteReader): SqlValue {
  const tag = reader.byte();
  if (tag >= TAG_SMALL_INTEGER) return SMALL_INTEGERS[tag - TAG_SMALL_INTEGER] as bigint;
  if (tag >= TAG_SHORT_TEXT) return new SqlText(reader.raw(tag - TAG_SHORT_TEXT));
  switch (tag) {
    case TAG_NULL:
      return null;
    case 1:
      return BigInt(reader.view.getInt8(reader.advance(1)));
    case 2:
      return BigInt(reader.view.getInt16(reader.advance(2), true));
    case 4:
      return BigInt(reader.view.getInt32(reader.advance(4), true));
    case 6: {
      const offset = reader.advance(6);
      return BigInt(reader.view.getInt16(offset + 4, true) * TWO_32 + reader.view.getUint32(offset, true));
    }
    case 8:
      return reader.view.getBigInt64(reader.advance(8), true);
    case TAG_REAL:
      return readReal(reader);
    case TAG_TEXT:
      return new SqlText(reader.raw(reader.varint()));
    case TAG_BLOB:
      return reader.raw(reader.varint());
    default:
      throw malformedMessage(`unknown value tag ${tag}`);
  }
}

function readReal(reader: ByteReader): number {
  const value = reader.view.getFloat64(reader.advance(8), true);
  if (Number.isNaN(value)) throw malformedMessage("a value is NaN, which SQLite cannot store");
  return value;
}
