/** Encodes the frames of "image" messages, which carry a migration's compressed image. See docs/internals/migrations.md. */
import type { Delivery } from "./acceptance.ts";
import { ByteReader, ByteWriter, malformedMessage } from "./bytes.ts";

/** An upper bound for a frame's size without its data. */
export const MAX_CHUNK_HEADER_BYTES = 32;

export interface ImageHeader {
  /** A random integer that tells this image from others. */
  readonly id: number;
  readonly packedBytes: number;
  readonly unpackedBytes: number;
}

export interface ImageChunk extends ImageHeader {
  readonly offset: number;
  readonly data: Uint8Array;
}

export function encodeChunk({ id, packedBytes, unpackedBytes, offset, data }: ImageChunk): Uint8Array {
  const writer = new ByteWriter(MAX_CHUNK_HEADER_BYTES + data.length);
  for (const value of [id, packedBytes, unpackedBytes, offset]) writer.varint(value);
  writer.raw(data);
  return writer.written;
}

/** @throws MessageFormatError */
export function decodeChunk(frame: Uint8Array): ImageChunk {
  const reader = new ByteReader(frame);
  const header = { id: reader.varint(), packedBytes: reader.varint(), unpackedBytes: reader.varint() };
  const offset = reader.varint();
  if (offset + reader.remaining > header.packedBytes) throw malformedMessage("a chunk exceeds its image");
  return { ...header, offset, data: reader.raw(reader.remaining) };
}

/** Returns true for the message at which a migration takes effect. */
export function commitsMigration({ message, verdict }: Delivery): boolean {
  return verdict.accepted && message.kind === "image" && message.lease?.kind === "migrated";
}
