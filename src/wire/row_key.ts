/**
 * Hashes and canonicalizes primary keys according to SQLite's equality rules. The results determine a row's shard, so
 * they must be identical on every node and runtime.
 */
import { Buffer } from "node:buffer";
import { SqlText, type SqlValue } from "./change.ts";
import { EXACT_COLLATION } from "./counted_rows.ts";

/** The cache of table name hashes is cleared when it reaches this size. */
const MAX_CACHED_TABLE_HASHES = 10_000;
/** The scratch buffer shrinks back to this size after a larger key. */
const MAX_RETAINED_SCRATCH_BYTES = 1024 * 1024;
/** Up to this size, a loop is faster than the built-in copy and conversion functions. */
const MAX_LOOP_BYTES = 24;

const FORM_NULL = 0;
const FORM_INTEGER = 1;
const FORM_REAL = 2;
const FORM_TEXT = 3;
const FORM_BLOB = 4;
/** The maximum size of a canonical form, excluding text or blob content: a tag and 8 bytes. */
const MAX_FORM_BYTES = 9;

const TWO_32 = 2 ** 32;
const TWO_63 = 2 ** 63;
const SPACE = 0x20;
const UPPER_A = 0x41;
const UPPER_Z = 0x5a;

const tableHashes = new Map<string, number>();
const textEncoder = new TextEncoder();
let scratch = new Uint8Array(1024);
let scratchView = new DataView(scratch.buffer);

/**
 * Returns the unsigned 32-bit MurmurHash3 of a key's canonical form, seeded with the hash of the table name. Table
 * names are ASCII case-insensitive. Keys that SQLite considers equal have the same hash, and NULL equals NULL.
 * @param collations One per key column. A missing or application-defined collation is treated as BINARY.
 */
export function hashKey(table: string, key: readonly SqlValue[], collations: readonly string[]): number {
  let size = key.length * MAX_FORM_BYTES;
  for (const value of key) {
    if (value instanceof SqlText) size += value.bytes.length;
    else if (value instanceof Uint8Array) size += value.length;
  }
  if (size > scratch.length) resizeScratch(size);
  let offset = 0;
  for (let i = 0; i < key.length; i++) {
    offset = writeCanonicalForm(offset, key[i] as SqlValue, collations[i] ?? "BINARY");
  }
  const hash = murmur3(scratch, offset, hashTable(table));
  if (scratch.length > MAX_RETAINED_SCRATCH_BYTES) resizeScratch(MAX_RETAINED_SCRATCH_BYTES);
  return hash;
}

/** Maps a key hash to a zero-based shard number. `shards` must be at least 1. */
export function shardForHash(hash: number, shards: number): number {
  return hash % shards;
}

/**
 * Converts a key to a string for use in a per-table Map. Two strings are equal exactly when SQLite considers the keys
 * equal, except that NULL equals NULL. Collations are handled as in hashKey.
 */
export function canonicalKey(key: readonly SqlValue[], collations: readonly string[]): string {
  if (key.length === 1) return canonicalValue(key[0] as SqlValue, collations[0] ?? "BINARY");
  let text = "";
  for (let i = 0; i < key.length; i++) text += canonicalValue(key[i] as SqlValue, collations[i] ?? "BINARY") + ",";
  return text;
}

function resizeScratch(size: number): void {
  scratch = new Uint8Array(size);
  scratchView = new DataView(scratch.buffer);
}

function hashTable(table: string): number {
  const cached = tableHashes.get(table);
  if (cached !== undefined) return cached;
  const name = textEncoder.encode(table.replace(/[A-Z]+/g, (upper) => upper.toLowerCase()));
  const hash = murmur3(name, name.length, 0);
  if (tableHashes.size >= MAX_CACHED_TABLE_HASHES) tableHashes.clear();
  tableHashes.set(table, hash);
  return hash;
}

/**
 * Writes a value's canonical form to `scratch` and returns the end offset. The form is a tag byte followed by an 8-byte
 * integer, an 8-byte real, or a 4-byte length and the content of a text or blob.
 */
function writeCanonicalForm(offset: number, value: SqlValue, collation: string): number {
  if (value === null) {
    scratch[offset] = FORM_NULL;
    return offset + 1;
  }
  if (typeof value === "bigint") return writeInteger(offset, value);
  if (typeof value === "number") {
    if (isInteger64(value)) return writeInteger(offset, BigInt(value));
    scratch[offset] = FORM_REAL;
    scratchView.setFloat64(offset + 1, value, true);
    return offset + 9;
  }
  if (value instanceof SqlText) return writeText(offset, value.bytes, collation);
  scratch[offset] = FORM_BLOB;
  scratchView.setUint32(offset + 1, value.length, true);
  scratch.set(value, offset + 5);
  return offset + 5 + value.length;
}

/**
 * Returns true if a real equals a 64-bit integer. SQLite compares integers and reals exactly, so such a real is
 * canonicalized as that integer, and -0.0 as 0.
 */
function isInteger64(value: number): boolean {
  return Number.isInteger(value) && value >= -TWO_63 && value < TWO_63;
}

function writeInteger(offset: number, value: bigint): number {
  scratch[offset] = FORM_INTEGER;
  const asNumber = Number(value);
  if (Number.isSafeInteger(asNumber)) {
    scratchView.setInt32(offset + 1, asNumber | 0, true);
    scratchView.setInt32(offset + 5, Math.floor(asNumber / TWO_32), true);
  } else scratchView.setBigInt64(offset + 1, value, true);
  return offset + 9;
}

function writeText(offset: number, bytes: Uint8Array, collation: string): number {
  const form = getTextForm(bytes, collation);
  scratch[offset] = FORM_TEXT;
  scratchView.setUint32(offset + 1, form.size, true);
  const start = offset + 5;
  if (!form.fold && form.compared > MAX_LOOP_BYTES) {
    scratch.set(bytes.subarray(0, form.compared), start);
    return start + form.compared;
  }
  for (let i = 0; i < form.compared; i++) {
    const byte = bytes[i] as number;
    scratch[start + i] = form.fold ? foldAscii(byte) : byte;
  }
  return start + form.compared;
}

/**
 * Describes how a collation compares a text: the first `compared` bytes must match, ignoring ASCII case if `fold` is
 * set, and `size` must be equal.
 */
interface TextForm {
  readonly compared: number;
  readonly size: number;
  readonly fold: boolean;
}

function getTextForm(bytes: Uint8Array, collation: string): TextForm {
  const size = bytes.length;
  if (collation === "BINARY" || collation === EXACT_COLLATION) return { compared: size, size, fold: false };
  const name = collation.toUpperCase();
  if (name === "RTRIM") {
    let end = size;
    while (end > 0 && bytes[end - 1] === SPACE) end--;
    return { compared: end, size: end, fold: false };
  }
  if (name === "NOCASE") {
    // NOCASE stops comparing at a NUL that both texts share and then compares their lengths.
    const nul = bytes.indexOf(0);
    return { compared: nul < 0 ? size : nul + 1, size, fold: true };
  }
  return { compared: size, size, fold: false };
}

function foldAscii(byte: number): number {
  return byte >= UPPER_A && byte <= UPPER_Z ? byte + 32 : byte;
}

function canonicalValue(value: SqlValue, collation: string): string {
  if (value === null) return "n";
  if (typeof value === "bigint") return canonicalInteger(value);
  if (typeof value === "number") {
    return isInteger64(value) && collation !== EXACT_COLLATION ? canonicalInteger(BigInt(value)) : `r${value}`;
  }
  if (value instanceof Uint8Array) return `b${value.length}:${decodeLatin1(value, false)}`;
  const { bytes } = value;
  const { compared, size, fold } = getTextForm(bytes, collation);
  return `t${size}:${decodeLatin1(compared === bytes.length ? bytes : bytes.subarray(0, compared), fold)}`;
}

/** Formats an integer in decimal. Safe integers are formatted as numbers, which is faster than as bigints. */
function canonicalInteger(value: bigint): string {
  const asNumber = Number(value);
  return Number.isSafeInteger(asNumber) ? `${asNumber}` : `${value}`;
}

/** Maps each byte to one character. Unlike UTF-8 decoding, this keeps distinct invalid byte sequences distinct. */
function decodeLatin1(bytes: Uint8Array, fold: boolean): string {
  if (bytes.length > MAX_LOOP_BYTES) {
    const source = fold ? foldedCopy(bytes) : bytes;
    return Buffer.from(source.buffer, source.byteOffset, source.byteLength).toString("latin1");
  }
  let text = "";
  for (let i = 0; i < bytes.length; i++) {
    const byte = bytes[i] as number;
    text += String.fromCharCode(fold ? foldAscii(byte) : byte);
  }
  return text;
}

function foldedCopy(bytes: Uint8Array): Uint8Array {
  const folded = new Uint8Array(bytes.length);
  for (let i = 0; i < bytes.length; i++) folded[i] = foldAscii(bytes[i] as number);
  return folded;
}

/** Returns the unsigned 32-bit MurmurHash3 of the bytes. */
export function hashBytes(bytes: Uint8Array, seed: number): number {
  return murmur3(bytes, bytes.length, seed);
}

/** Computes MurmurHash3_x86_32 over the first `size` bytes. */
function murmur3(bytes: Uint8Array, size: number, seed: number): number {
  let hash = seed | 0;
  const blocks = size & ~3;
  for (let i = 0; i < blocks; i += 4) {
    const word = (bytes[i] as number) | (bytes[i + 1] as number) << 8 | (bytes[i + 2] as number) << 16 |
      (bytes[i + 3] as number) << 24;
    hash ^= mixWord(word);
    hash = hash << 13 | hash >>> 19;
    hash = (Math.imul(hash, 5) + 0xe6546b64) | 0;
  }
  let tail = 0;
  for (let i = size - 1; i >= blocks; i--) tail = tail << 8 | (bytes[i] as number);
  if (blocks < size) hash ^= mixWord(tail);
  hash ^= size;
  hash = Math.imul(hash ^ hash >>> 16, 0x85ebca6b);
  hash = Math.imul(hash ^ hash >>> 13, 0xc2b2ae35);
  return (hash ^ hash >>> 16) >>> 0;
}

function mixWord(word: number): number {
  const mixed = Math.imul(word, 0xcc9e2d51);
  return Math.imul(mixed << 15 | mixed >>> 17, 0x1b873593);
}

/** Returns the canonical key escaped as a JSON string, so that every driver can store it without truncation. */
export function serializeKey(key: readonly SqlValue[], collations: readonly string[]): string {
  return JSON.stringify(canonicalKey(key, collations));
}
