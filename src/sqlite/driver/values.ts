/**
 * Converts values between SQLite and `SqlValue` without changing any byte.
 * Drivers truncate TEXT at NUL and replace invalid UTF-8. TEXT is therefore read with CAST(x AS BLOB), along with a bit
 * mask of the columns that were TEXT, and written with CAST(? AS TEXT).
 */
import { SqlText, type SqlValue } from "../../wire/change.ts";
import type { DriverValue, Row } from "../../core/database_interface.ts";

/** Number of columns per mask, chosen so that a mask remains a small integer. */
const MASK_BITS = 30;

/** The database's text encoding, from `PRAGMA encoding`. Messages always use UTF-8. */
export type TextEncoding = "UTF-8" | "UTF-16le" | "UTF-16be";

/** Returns the result columns that read `expressions` exactly: first the masks, then the values. */
export function exactColumns(expressions: readonly string[]): string {
  const masks: string[] = [];
  for (let from = 0; from < expressions.length; from += MASK_BITS) {
    const bits = expressions.slice(from, from + MASK_BITS).map((x, bit) => `(typeof(${x})='text')*${2 ** bit}`);
    masks.push(bits.join("+"));
  }
  const values = expressions.map((x) => `CASE WHEN typeof(${x})='text' THEN CAST(${x} AS BLOB) ELSE ${x} END`);
  return [...masks, ...values].join(",");
}

/** Returns the number of mask columns that `exactColumns` produces for `count` expressions. */
export function maskCount(count: number): number {
  return Math.ceil(count / MASK_BITS);
}

/** Decodes `count` values selected with `exactColumns`. The first mask is at `offset` in the row. */
export function readExact(row: Row, offset: number, count: number, encoding: TextEncoding): SqlValue[] {
  const masks = maskCount(count);
  const values = new Array<SqlValue>(count);
  const start = offset + masks;
  for (let m = 0; m < masks; m++) {
    const mask = Number(row[offset + m]);
    const end = Math.min(count, (m + 1) * MASK_BITS);
    for (let i = m * MASK_BITS; i < end; i++) {
      const value = row[start + i];
      values[i] = mask & (1 << (i - m * MASK_BITS))
        ? decodeStoredText(value as Uint8Array, encoding)
        : value as SqlValue;
    }
  }
  return values;
}

function decodeStoredText(bytes: Uint8Array, encoding: TextEncoding): SqlText {
  return new SqlText(encoding === "UTF-8" ? bytes : utf16ToUtf8(bytes, encoding === "UTF-16be"));
}

/** Returns the value to bind to the parameter produced by `placeholder`. */
export function toDriver(value: SqlValue, encoding: TextEncoding): DriverValue {
  if (!(value instanceof SqlText)) return value;
  return encoding === "UTF-8" ? value.bytes : utf8ToUtf16(value.bytes, encoding === "UTF-16be");
}

/**
 * Returns the SQL parameter expression for a value.
 *
 * The unary plus removes the affinity of CAST from comparisons, because 1 and '1' are different keys in an untyped
 * column. SQLite 3.50 interprets a bound BLOB as UTF-8 when casting it, regardless of the database's encoding. The
 * result of substr() has the database's encoding, but is NULL for an empty BLOB.
 */
export function placeholder(value: SqlValue, encoding: TextEncoding): string {
  if (!(value instanceof SqlText)) return "?";
  return encoding === "UTF-8" ? "+CAST(? AS TEXT)" : "+CAST(coalesce(substr(?, 1), x'') AS TEXT)";
}

/** Converts UTF-16 to UTF-8. Like SQLite, it encodes each lone surrogate as three bytes. */
export function utf16ToUtf8(bytes: Uint8Array, bigEndian: boolean): Uint8Array {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  const out = new Uint8Array(bytes.length * 2);
  let end = 0;
  for (let i = 0; i + 1 < bytes.length; i += 2) {
    let point = view.getUint16(i, !bigEndian);
    if (point >= 0xd800 && point < 0xdc00 && i + 3 < bytes.length) {
      const low = view.getUint16(i + 2, !bigEndian);
      if (low >= 0xdc00 && low < 0xe000) {
        point = 0x10000 + ((point - 0xd800) << 10) + (low - 0xdc00);
        i += 2;
      }
    }
    end = writeUtf8(out, end, point);
  }
  return out.subarray(0, end);
}

function writeUtf8(out: Uint8Array, end: number, point: number): number {
  if (point < 0x80) {
    out[end++] = point;
  } else if (point < 0x800) {
    out[end++] = 0xc0 | (point >> 6);
    out[end++] = 0x80 | (point & 0x3f);
  } else if (point < 0x10000) {
    out[end++] = 0xe0 | (point >> 12);
    out[end++] = 0x80 | ((point >> 6) & 0x3f);
    out[end++] = 0x80 | (point & 0x3f);
  } else {
    out[end++] = 0xf0 | (point >> 18);
    out[end++] = 0x80 | ((point >> 12) & 0x3f);
    out[end++] = 0x80 | ((point >> 6) & 0x3f);
    out[end++] = 0x80 | (point & 0x3f);
  }
  return end;
}

/** Converts UTF-8 to UTF-16. A byte that starts no valid sequence becomes U+FFFD because UTF-16 cannot represent it. */
export function utf8ToUtf16(bytes: Uint8Array, bigEndian: boolean): Uint8Array {
  const out = new DataView(new ArrayBuffer(bytes.length * 2));
  let end = 0;
  for (let i = 0; i < bytes.length;) {
    const [point, length] = readUtf8(bytes, i);
    i += length;
    if (point >= 0x10000) {
      out.setUint16(end, 0xd800 + ((point - 0x10000) >> 10), !bigEndian);
      out.setUint16(end + 2, 0xdc00 + ((point - 0x10000) & 0x3ff), !bigEndian);
      end += 4;
    } else {
      out.setUint16(end, point, !bigEndian);
      end += 2;
    }
  }
  return new Uint8Array(out.buffer, 0, end);
}

const REPLACEMENT_CHARACTER = 0xfffd;

/** Decodes the code point at `i`, which may be a surrogate, and returns it with its length in bytes. */
function readUtf8(bytes: Uint8Array, i: number): [point: number, length: number] {
  const first = bytes[i]!;
  if (first < 0x80) return [first, 1];
  const length = first >= 0xf0 && first < 0xf5 ? 4 : first >= 0xe0 && first < 0xf0 ? 3 : first >= 0xc2 ? 2 : 0;
  if (length === 0 || first >= 0xf5 || i + length > bytes.length) return [REPLACEMENT_CHARACTER, 1];
  let point = first & (0x7f >> length);
  for (let k = 1; k < length; k++) {
    const next = bytes[i + k]!;
    if ((next & 0xc0) !== 0x80) return [REPLACEMENT_CHARACTER, 1];
    point = (point << 6) | (next & 0x3f);
  }
  return [point, length];
}
