/**
 * Encodes and decodes a table's shape within a frame: table and column names, key column indexes, fingerprint (8 bytes)
 * and affinities (2 bits each, absent in version 1 messages).
 */
import { type ByteReader, type ByteWriter, malformedMessage } from "./bytes.ts";
import { AFFINITIES, type TableShape } from "./change.ts";

/** The highest column limit that SQLite can be compiled with. */
const MAX_COLUMNS = 32_767;
/**
 * The maximum length of a table or column name, in UTF-16 code units. It matches SQLite's default limit on statement
 * length.
 */
const MAX_NAME_LENGTH = 1_000_000;

const FINGERPRINT = /^[0-9a-f]{16}$/;

/** Caches encoded shapes, because a node sends the same shapes in every message. */
const encodedShapes = new WeakMap<TableShape, Uint8Array>();

/** Writes a shape. Throws RangeError if it exceeds the limits above or is not a valid SQLite table. */
export function writeShape(writer: ByteWriter, shape: TableShape): void {
  const cached = encodedShapes.get(shape);
  if (cached !== undefined) return writer.raw(cached);
  const start = writer.length;
  encodeShape(writer, shape);
  encodedShapes.set(shape, writer.written.slice(start));
}

function encodeShape(writer: ByteWriter, shape: TableShape): void {
  const { table, columns, key, fingerprint } = shape;
  if (columns.length > MAX_COLUMNS) throw new RangeError(`Cannot encode ${table}: more than ${MAX_COLUMNS} columns`);
  if (key.length > columns.length) {
    throw new RangeError(`Cannot encode ${table}: the key has ${key.length} columns, more than the table`);
  }
  if (!FINGERPRINT.test(fingerprint)) {
    throw new RangeError(`Cannot encode ${table}: invalid fingerprint ${fingerprint}`);
  }
  const names = [table, ...columns];
  for (const name of names) {
    if (name.length > MAX_NAME_LENGTH || !name.isWellFormed()) {
      throw new RangeError(`Cannot encode ${table.slice(0, 100)}: a name is too long or is not valid Unicode`);
    }
  }
  writer.names(names);
  writer.varint(key.length);
  for (const index of key) {
    if (columns[index] === undefined) {
      throw new RangeError(`Cannot encode ${table}: key column ${index} does not exist`);
    }
    writer.varint(index);
  }
  writer.int64(BigInt.asIntN(64, BigInt(`0x${fingerprint}`)));
  writeAffinities(writer, shape);
}

/**
 * Writes the affinity history of each column. The leading varint is 0 if every column has exactly one affinity.
 * Otherwise it is the total count plus 1, followed by the count for each column. The codes follow, packed four per byte
 * from the low bits up.
 */
function writeAffinities(writer: ByteWriter, { table, columns, affinities }: TableShape): void {
  if (affinities.length !== columns.length) {
    throw new RangeError(`Cannot encode ${table}: ${affinities.length} affinities for ${columns.length} columns`);
  }
  const codes = affinities.join("");
  const isOneEach = affinities.every((history) => history.length === 1);
  writer.varint(isOneEach ? 0 : codes.length + 1);
  if (!isOneEach) { for (const history of affinities) writer.varint(history.length); }
  for (let offset = 0; offset < codes.length; offset += 4) {
    let byte = 0;
    for (let i = 0; i < 4 && offset + i < codes.length; i++) {
      const code = AFFINITIES.indexOf(codes[offset + i]!);
      if (code < 0) throw new RangeError(`Cannot encode ${table}: unknown affinity ${codes[offset + i]}`);
      byte |= code << 2 * i;
    }
    writer.byte(byte);
  }
}

/** Caches the most recently decoded shape and its encoding, because the next shape is usually the same. */
let lastDecoded: { readonly bytes: Uint8Array; readonly shape: TableShape } | undefined;

/** Reads a shape. `hasAffinities` is false for version 1 messages. */
export function readShape(reader: ByteReader, hasAffinities: boolean): TableShape {
  if (hasAffinities && lastDecoded !== undefined && startsWith(reader, lastDecoded.bytes)) {
    reader.advance(lastDecoded.bytes.length);
    return lastDecoded.shape;
  }
  const start = reader.offset;
  const shape = decodeShape(reader, hasAffinities);
  if (hasAffinities) lastDecoded = { bytes: reader.bytes.slice(start, reader.offset), shape };
  return shape;
}

function startsWith(reader: ByteReader, bytes: Uint8Array): boolean {
  if (reader.remaining < bytes.length) return false;
  for (let i = 0; i < bytes.length; i++) if (reader.bytes[reader.offset + i] !== bytes[i]) return false;
  return true;
}

function decodeShape(reader: ByteReader, hasAffinities: boolean): TableShape {
  const [table, ...columns] = reader.names(MAX_COLUMNS + 1, MAX_NAME_LENGTH);
  if (table === undefined) throw malformedMessage("a table has no name");
  const keySize = reader.varint();
  if (keySize > columns.length) throw malformedMessage("the key has more columns than the table");
  const key: number[] = [];
  for (let i = 0; i < keySize; i++) key.push(reader.varint());
  for (const index of key) if (index >= columns.length) throw malformedMessage("a key column does not exist");
  const fingerprint = BigInt.asUintN(64, reader.int64()).toString(16).padStart(16, "0");
  const affinities = hasAffinities ? readAffinities(reader, columns.length) : columns.map(() => "");
  return { table, columns, key, fingerprint, affinities };
}

function readAffinities(reader: ByteReader, columns: number): string[] {
  const prefix = reader.varint();
  const size = prefix === 0 ? columns : prefix - 1;
  const sizes = new Array<number>(columns).fill(1);
  if (prefix > 0) { for (let i = 0; i < columns; i++) sizes[i] = reader.varint(); }
  if (sizes.reduce((sum, length) => sum + length, 0) !== size) {
    throw malformedMessage("the affinity counts do not match the columns");
  }
  let codes = "";
  for (const byte of reader.raw(Math.ceil(size / 4))) {
    for (let i = 0; i < 4; i++) codes += AFFINITIES[byte >> 2 * i & 3];
  }
  let offset = 0;
  return sizes.map((length) => codes.slice(offset, offset += length));
}
