/**
 * Encodes and decodes frames. A frame holds complete change log entries for one or more tables:
 *
 *     kind (1: raw values, 2: zstd values) · entries size · values size · compressed values size (zstd only) ·
 *     entries section · values section
 *
 * For each table, the entries section holds its shape (table_shape_codec.ts) and number of changes (4 bytes). For each
 * change, it holds the op and the seq delta (usually 1 byte together) and the stamp (8 bytes). This section is separate
 * so that acknowledgements need not read the values. It is never compressed, because stamps are random.
 *
 * Frames that contain patches or withdrawn updates have kind 3 (raw) or 4 (zstd). Such a change has op 0, and its stamp
 * is followed by one byte: 0 for a withdrawn whole row, 1 for the table's previous patch, 2 and a new patch (patch.ts),
 * or 3 for a withdrawn patch. If a patch omits values, the frame has kind 5 or 6.
 *
 * The values section holds the values of all changes in the same order (value_codec.ts). The layout is row-oriented
 * because both ends work with rows, and a columnar layout saves little after zstd compression.
 */
import { constants, zstdCompressSync, zstdDecompressSync } from "node:zlib";
import { ByteReader, ByteWriter, concatBytes, malformedMessage } from "./bytes.ts";
import {
  type Change,
  type Op,
  OP_DELETE,
  OP_UPDATE,
  replacesRow,
  type SqlValue,
  type TableChanges,
  type TableShape,
} from "./change.ts";
import { KEEP, markOmitted, readPatch, writePatch } from "./patch.ts";
import { attachDeltas, encodeDeltas } from "./schema_deltas.ts";
import { readShape, writeShape } from "./table_shape_codec.ts";
import { readValue, writeValue } from "./value_codec.ts";

/**
 * The maximum size of a frame section, and therefore of a row. SQLite limits rows to 10^9 bytes by default and to 2^31
 * - 1 bytes in custom builds.
 */
export const MAX_SECTION_BYTES = 0x7fffffff;
/** A smaller values section is not worth the compressor's startup cost. */
export const COMPRESS_MIN_BYTES = 2048;
/**
 * A larger values section is sent uncompressed. This limits how far a small frame can expand and how long one zstd call
 * blocks.
 */
export const COMPRESS_MAX_BYTES = 64 * 1024 * 1024;
/** The compressed form is used only if it is at most this fraction of the original size. */
const COMPRESS_MAX_RATIO = 0.9;
/** A futile attempt takes twice the section's size in memory, so a large one is compressed only if a sample shrinks. */
const SAMPLED_MIN_BYTES = 8 * 1024 * 1024;
const SAMPLE_SLICES = 32;
const SAMPLE_SLICE_BYTES = 32 * 1024;
/** The smallest output buffer that zlib accepts. */
const MIN_CHUNK_BYTES = 64;
/** Up to this size, the compressor writes to a single buffer, which needs no concatenation. */
const MAX_CHUNK_BYTES = 1024 * 1024;

/** The maximum size of the frame header: the kind and three varints of up to 8 bytes. */
const MAX_FRAME_HEADER_BYTES = 25;
const KIND_RAW = 1;
const KIND_ZSTD = 2;
/** Added to the kind of a frame that contains a patch or a withdrawn update. */
const KIND_PATCHES_OFFSET = 2;
/** Added instead if a patch omits values. */
const KIND_OMISSIONS_OFFSET = 4;
/** The op of a patch or a withdrawn update, and the values of the byte that tells them apart. */
const OP_EXTENDED = 0;
const EXTENSION_WITHDRAWN = 0;
const EXTENSION_SAME_PATCH = 1;
const EXTENSION_NEW_PATCH = 2;
const EXTENSION_WITHDRAWN_PATCH = 3;
/** Starts a table in a version 1 message, which has no affinities. */
const TABLE_WITHOUT_AFFINITIES = 1;
const TABLE_WITH_AFFINITIES = 2;
const TABLES_END = 0;
/** The minimum size of a change in the entries section: 1 byte for op and seq, and 8 for the stamp. */
const MIN_ENTRY_BYTES = 9;
const COMPRESSION = {
  params: { [constants.ZSTD_c_compressionLevel]: 1, [constants.ZSTD_c_checksumFlag]: 1 },
};

/** Identifies the entries of one table in a frame, for acknowledgement. `seqs` and `stamps` are parallel arrays. */
export interface TableSeqs {
  readonly table: string;
  readonly fingerprint: string;
  readonly seqs: number[];
  readonly stamps: bigint[];
  /** The numbers of the withdrawn updates, if there are any. */
  readonly withdrawn?: number[];
}

/** The properties that distinguish a patch or a withdrawn update from a whole-row update. */
type Extension = Pick<Change, "patch" | "omitted" | "isWithdrawn">;

const WITHDRAWN: Extension = { isWithdrawn: true };

/**
 * Builds frames one at a time in reusable buffers.
 *
 * Methods throw RangeError for input that exceeds the limits of the format or of SQLite. The current frame is then
 * invalid and `finish` also throws. Calling `finish` or `reset` makes the encoder usable again.
 */
export class FrameEncoder {
  private readonly entries = new ByteWriter(MAX_SECTION_BYTES);
  private readonly values = new ByteWriter(MAX_SECTION_BYTES);
  private readonly header = new ByteWriter(MAX_FRAME_HEADER_BYTES);
  private shape: TableShape | undefined;
  /** False during a write. It remains false until `reset` if the write throws. */
  private isValid = true;
  private count = 0;
  private countOffset = 0;
  private previousSeq = 0;
  private previousPatch: string | undefined;
  private kindOffset = 0;

  /** The uncompressed size so far, in bytes. It excludes a few bytes of framing. */
  get size(): number {
    return this.entries.length + this.values.length;
  }

  /** Starts the table that subsequent changes belong to. A table may have no changes and may appear more than once. */
  begin(shape: TableShape): void {
    this.endTable();
    const isValid = this.isValid;
    this.isValid = false;
    const { entries } = this;
    entries.byte(TABLE_WITH_AFFINITIES);
    writeShape(entries, shape);
    entries.reserve(4);
    this.countOffset = entries.length;
    entries.length += 4;
    this.shape = shape;
    this.count = 0;
    this.previousSeq = 0;
    this.previousPatch = undefined;
    this.isValid = isValid;
  }

  /** Appends a change to the current table. `values` is laid out as in Change and is copied. */
  add(op: Op, seq: number, stamp: bigint, values: readonly SqlValue[], extension?: Extension): void {
    const { shape } = this;
    const isValid = this.isValid;
    this.isValid = false;
    if (shape === undefined) throw new RangeError("Cannot add a change: no table has been started");
    const width = countValues(shape, op);
    if (values.length !== width) {
      throw new RangeError(`Cannot encode a change of ${shape.table}: ${values.length} values, expected ${width}`);
    }
    if (!(seq >= 0 && Number.isSafeInteger(seq))) {
      throw new RangeError(`Cannot encode seq ${seq}: not an integer from 0 to 2^53 - 1`);
    }
    if (BigInt.asIntN(64, stamp) !== stamp) throw new RangeError(`Cannot encode stamp ${stamp}: more than 64 bits`);
    const isExtended = extension !== undefined && !replacesRow(extension);
    writeEntry(this.entries, isExtended ? OP_EXTENDED : op, seq - this.previousSeq, stamp);
    if (isExtended) this.writeExtension(extension, op, shape);
    this.previousSeq = seq;
    for (let i = 0; i < width; i++) writeValue(this.values, values[i] as SqlValue);
    this.count++;
    this.isValid = isValid;
  }

  /**
   * Returns the frame, which is empty if no table was started, and resets the encoder.
   * @param mayCompress Pass false if the values are themselves frames.
   */
  finish(mayCompress = true): Uint8Array {
    try {
      if (!this.isValid) throw new RangeError("Cannot finish a frame: an earlier table or change could not be encoded");
      if (this.shape === undefined) return new Uint8Array(0);
      this.endTable();
      this.entries.byte(TABLES_END);
      return assembleFrame(this.header, this.entries, this.values, mayCompress, this.kindOffset);
    } finally {
      this.reset();
    }
  }

  /** Discards the current frame. */
  reset(): void {
    this.shape = undefined;
    this.kindOffset = 0;
    this.isValid = true;
    this.entries.clear();
    this.values.clear();
  }

  private writeExtension({ patch, omitted, isWithdrawn }: Extension, op: Op, { table, columns }: TableShape): void {
    if (op !== OP_UPDATE || (patch !== undefined && patch.length !== columns.length)) {
      throw new RangeError(`Cannot encode a change of ${table}: a patch must be an update with one action per column`);
    }
    this.kindOffset = Math.max(this.kindOffset, omitted === undefined ? KIND_PATCHES_OFFSET : KIND_OMISSIONS_OFFSET);
    if (patch === undefined) return this.entries.byte(EXTENSION_WITHDRAWN);
    if (isWithdrawn) return this.entries.byte(EXTENSION_WITHDRAWN_PATCH);
    const actions = omitted === undefined ? patch : markOmitted(patch, omitted);
    if (actions === this.previousPatch) return this.entries.byte(EXTENSION_SAME_PATCH);
    this.entries.byte(EXTENSION_NEW_PATCH);
    writePatch(this.entries, this.previousPatch = actions);
  }

  private endTable(): void {
    if (this.shape !== undefined) this.entries.view.setUint32(this.countOffset, this.count, true);
  }
}

function countValues(shape: TableShape, op: Op): number {
  return op === OP_DELETE ? shape.key.length : shape.columns.length;
}

/**
 * Writes a change's op, seq delta and stamp. From the high bit down, the first byte holds a continuation flag, the
 * delta's sign, the op (2 bits) and the low 4 bits of the delta's magnitude. Any higher bits follow as a varint.
 */
function writeEntry(writer: ByteWriter, op: number, delta: number, stamp: bigint): void {
  const magnitude = Math.abs(delta);
  const firstByte = (op << 4) | (delta < 0 ? 0x40 : 0);
  if (magnitude < 16) writer.byte(firstByte | magnitude);
  else {
    writer.byte(firstByte | 0x80 | magnitude % 16);
    writer.varint(Math.floor(magnitude / 16));
  }
  writer.int64(stamp);
}

function assembleFrame(
  header: ByteWriter,
  entries: ByteWriter,
  values: ByteWriter,
  mayCompress: boolean,
  kindOffset: number,
): Uint8Array {
  const rows = values.written;
  const packed = mayCompress ? compress(rows) : undefined;
  header.clear();
  header.byte((packed === undefined ? KIND_RAW : KIND_ZSTD) + kindOffset);
  header.varint(entries.length);
  header.varint(rows.length);
  if (packed !== undefined) header.varint(packed.length);
  const body = packed ?? rows;
  const frame = new Uint8Array(header.length + entries.length + body.length);
  frame.set(header.written);
  frame.set(entries.written, header.length);
  frame.set(body, header.length + entries.length);
  return frame;
}

/** Compresses a values section. Returns undefined if it is outside the size limits or compresses poorly. */
function compress(rows: Uint8Array): Uint8Array | undefined {
  if (rows.length < COMPRESS_MIN_BYTES || rows.length > COMPRESS_MAX_BYTES) return undefined;
  if (rows.length >= SAMPLED_MIN_BYTES && compress(takeSample(rows)) === undefined) return undefined;
  const packed = zstdCompressSync(rows, { ...COMPRESSION, chunkSize: Math.min(rows.length, MAX_CHUNK_BYTES) });
  return packed.length <= rows.length * COMPRESS_MAX_RATIO ? packed : undefined;
}

function takeSample(rows: Uint8Array): Uint8Array {
  const stride = Math.floor(rows.length / SAMPLE_SLICES);
  const slice = (_: unknown, index: number) => rows.subarray(index * stride, index * stride + SAMPLE_SLICE_BYTES);
  return concatBytes(Array.from({ length: SAMPLE_SLICES }, slice));
}

/**
 * Encodes tables as one frame. An empty list gives the empty frame of an epoch marker. Throws RangeError like
 * FrameEncoder.
 */
export function encodeFrame(tables: readonly TableChanges[]): Uint8Array {
  const encoder = new FrameEncoder();
  for (const table of tables) {
    if (table.committedWith !== undefined) encoder.begin(encodeDeltas(table.committedWith));
    encoder.begin(table);
    for (const change of table.changes) encoder.add(change.op, change.seq, change.stamp, change.values, change);
  }
  return encoder.finish();
}

/**
 * Decodes the tables of a frame in their original order. Text and blob values may be views of `frame`, so the caller
 * must not modify it, and retaining one value keeps the whole frame in memory.
 * @throws MessageFormatError if the frame is incomplete or malformed.
 */
export function decodeFrame(frame: Uint8Array): TableChanges[] {
  if (frame.length === 0) return [];
  const { entries, values } = splitSections(frame);
  const reader = new ByteReader(decompressValues(values));
  const tables = readTables(entries, (shape, ops, seqs, stamps, extensions) => {
    const changes = ops.map((op, index): Change => {
      const seq = seqs[index] as number;
      const stamp = stamps[index] as bigint;
      const values = readValues(reader, countValues(shape, op));
      const extension = extensions[index];
      if (extension === undefined) return { op, seq, stamp, values };
      const { patch, omitted, isWithdrawn } = extension;
      return isWithdrawn || omitted
        ? { op, seq, stamp, values, ...extension }
        : { op, seq, stamp, values, patch: patch! };
    });
    return { ...shape, changes };
  });
  if (reader.remaining > 0) throw malformedMessage("the values section has trailing bytes");
  return attachDeltas(tables);
}

/**
 * Reads the entry identifiers needed for acknowledgement, without decompressing or decoding values. A table that
 * appears more than once in the frame is returned more than once. Throws MessageFormatError like decodeFrame.
 */
export function readFrameSeqs(frame: Uint8Array): TableSeqs[] {
  if (frame.length === 0) return [];
  return readTables(splitSections(frame).entries, ({ table, fingerprint }, _ops, seqs, stamps, extensions) => {
    if (!extensions.some(({ isWithdrawn }) => isWithdrawn)) return { table, fingerprint, seqs, stamps };
    return { table, fingerprint, seqs, stamps, withdrawn: seqs.filter((_, index) => extensions[index]?.isWithdrawn) };
  });
}

/** Returns true if a complete frame contains a patch or a withdrawn update. */
export function hasPatches(frame: Uint8Array): boolean {
  return frame.length > 0 && frame[0]! > KIND_ZSTD;
}

/** Returns true if a complete frame contains a patch that omits values. */
export function omitsValues(frame: Uint8Array): boolean {
  return frame.length > 0 && frame[0]! > KIND_ZSTD + KIND_PATCHES_OFFSET;
}

function readKindOffset(frame: Uint8Array): number {
  return omitsValues(frame) ? KIND_OMISSIONS_OFFSET : hasPatches(frame) ? KIND_PATCHES_OFFSET : 0;
}

/** Returns the frame without its values section. The result is sufficient for readFrameSeqs. */
export function stripFrameValues(frame: Uint8Array): Uint8Array {
  if (frame.length === 0) return frame;
  const { entries } = splitSections(frame);
  const section = entries.raw(entries.remaining);
  const header = new ByteWriter(MAX_FRAME_HEADER_BYTES);
  header.byte(KIND_RAW + readKindOffset(frame));
  header.varint(section.length);
  header.varint(0);
  const stripped = new Uint8Array(header.length + section.length);
  stripped.set(header.written);
  stripped.set(section, header.length);
  return stripped;
}

/**
 * Reads each table's shape and number of changes without decoding values. Throws MessageFormatError like decodeFrame.
 */
export function readFrameShapes(frame: Uint8Array): (TableShape & { readonly changes: ArrayLike<unknown> })[] {
  if (frame.length === 0) return [];
  return readTables(splitSections(frame).entries, (shape, ops) => ({ ...shape, changes: ops }));
}

/** Returns the number of values in a frame, without decoding them. Throws MessageFormatError like decodeFrame. */
export function countFrameValues(frame: Uint8Array): number {
  if (frame.length === 0) return 0;
  const countTable = (shape: TableShape, ops: Op[]) => ops.reduce((sum, op) => sum + countValues(shape, op), 0);
  return readTables(splitSections(frame).entries, countTable).reduce((sum, count) => sum + count, 0);
}

/** Returns the uncompressed size of a frame's values, in bytes. Throws MessageFormatError like decodeFrame. */
export function readUncompressedSize(frame: Uint8Array): number {
  return frame.length === 0 ? 0 : splitSections(frame).values.size;
}

/** The two sections of a frame. The values have not been decompressed. */
interface Sections {
  readonly entries: ByteReader;
  readonly values: PackedValues;
}

interface PackedValues {
  readonly kind: number;
  /** The uncompressed size, in bytes. */
  readonly size: number;
  readonly packed: Uint8Array;
}

function splitSections(frame: Uint8Array): Sections {
  const reader = new ByteReader(frame);
  const kind = reader.byte() - readKindOffset(frame);
  if (kind !== KIND_RAW && kind !== KIND_ZSTD) {
    throw malformedMessage(`unknown frame kind ${frame[0]}. Upgrade this node.`);
  }
  const entriesSize = reader.varint();
  const size = reader.varint();
  if (size > (kind === KIND_RAW ? MAX_SECTION_BYTES : COMPRESS_MAX_BYTES)) {
    throw malformedMessage("the values section is too large");
  }
  const packedSize = kind === KIND_RAW ? size : reader.varint();
  const start = reader.advance(entriesSize);
  const packed = reader.raw(packedSize);
  if (reader.remaining > 0) throw malformedMessage("the frame has trailing bytes");
  return { entries: new ByteReader(frame, start, start + entriesSize), values: { kind, size, packed } };
}

function decompressValues({ kind, size, packed }: PackedValues): Uint8Array {
  if (kind === KIND_RAW) return packed;
  // Limit the output and check its length, because a truncated zstd frame decompresses without an error.
  // A single chunk with a spare byte needs no concatenation, which would copy the values.
  const options = { maxOutputLength: size, chunkSize: Math.max(MIN_CHUNK_BYTES, size + 1) };
  let values: Uint8Array;
  try {
    values = zstdDecompressSync(packed, options);
  } catch (cause) {
    throw malformedMessage("the values section cannot be decompressed", { cause });
  }
  if (values.length !== size) throw malformedMessage("the values section has the wrong size after decompression");
  return values;
}

/** `extensions` is sparse. It has an element only for a patch or a withdrawn update. */
type TableReader<T> = (shape: TableShape, ops: Op[], seqs: number[], stamps: bigint[], extensions: Extension[]) => T;

function readTables<T>(reader: ByteReader, readTable: TableReader<T>): T[] {
  const tables: T[] = [];
  for (;;) {
    const marker = reader.byte();
    if (marker === TABLES_END && reader.remaining === 0) return tables;
    if (marker !== TABLE_WITH_AFFINITIES && marker !== TABLE_WITHOUT_AFFINITIES) {
      throw malformedMessage("the entries section has an invalid table marker");
    }
    const shape = readShape(reader, marker === TABLE_WITH_AFFINITIES);
    const count = reader.view.getUint32(reader.advance(4), true);
    if (count * MIN_ENTRY_BYTES > reader.remaining) throw malformedMessage("the data is truncated");
    const ops: Op[] = [];
    const seqs: number[] = [];
    const stamps: bigint[] = [];
    const extensions: Extension[] = [];
    let previousPatch: Extension | undefined;
    let seq = 0;
    for (let i = 0; i < count; i++) {
      const firstByte = reader.byte();
      const magnitude = (firstByte & 0x0f) + (firstByte & 0x80 ? reader.varint() * 16 : 0);
      seq += firstByte & 0x40 ? -magnitude : magnitude;
      if (!(seq >= 0 && seq <= Number.MAX_SAFE_INTEGER)) throw malformedMessage("a seq is out of range");
      const op = firstByte >> 4 & 3;
      ops.push(op === OP_EXTENDED ? OP_UPDATE : op as Op);
      seqs.push(seq);
      stamps.push(reader.int64());
      if (op !== OP_EXTENDED) continue;
      const extension = extensions[i] = readExtension(reader, shape, previousPatch);
      if (!extension.isWithdrawn) previousPatch = extension;
    }
    tables.push(readTable(shape, ops, seqs, stamps, extensions));
  }
}

function readExtension(reader: ByteReader, { columns }: TableShape, previousPatch: Extension | undefined): Extension {
  const code = reader.byte();
  if (code === EXTENSION_WITHDRAWN) return WITHDRAWN;
  if (code === EXTENSION_WITHDRAWN_PATCH) return { patch: KEEP.repeat(columns.length), isWithdrawn: true };
  if (code === EXTENSION_NEW_PATCH) return readPatch(reader, columns.length);
  if (code === EXTENSION_SAME_PATCH && previousPatch !== undefined) return previousPatch;
  throw malformedMessage("unknown op");
}

function readValues(reader: ByteReader, count: number): SqlValue[] {
  const values = new Array<SqlValue>(count);
  for (let i = 0; i < count; i++) values[i] = readValue(reader);
  return values;
}
