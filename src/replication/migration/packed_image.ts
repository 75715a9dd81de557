/**
 * Stores a migration's image in the data directory. It travels packed: as blocks that each have a 4-byte length, a 4-byte
 * CRC-32 of the image's ID and their zstd frame, and that frame.
 */
import { Buffer } from "node:buffer";
import { constants as flags, openSync, readSync, writeSync } from "node:fs";
import { join } from "node:path";
import { constants, crc32, zstdCompressSync, zstdDecompressSync } from "node:zlib";
import type { Clock } from "../../core/runtime_interface.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { closeOnExit, PRIVATE_FILE_MODE } from "../../runtime/files.ts";
import { removeDatabaseGradually } from "../../state/data_directory.ts";
import type { ImageHeader } from "../../wire/image_codec.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";

const BLOCK_BYTES = 1024 * 1024;
const BLOCK_HEADER_BYTES = 8;
const COMPRESSION = { params: { [constants.ZSTD_c_compressionLevel]: 1 }, chunkSize: BLOCK_BYTES };

export interface ImagePaths {
  readonly unpacked: string;
  readonly outgoing: string;
  readonly incoming: string;
}

export function locateImage(folder: string): ImagePaths {
  const locate = (extension: string) => join(folder, `migration.${extension}`);
  return { unpacked: locate("image"), outgoing: locate("out"), incoming: locate("in") };
}

/** The names are free at once. Large files give back their space gradually, so that the main thread does not stall. */
export async function removeImage(paths: ImagePaths, clock: Clock, signal: AbortSignal): Promise<void> {
  await Promise.all(Object.values(paths).map((path) => removeDatabaseGradually(path, clock, signal)));
}

/** Returns fewer bytes at the end of the file, and none if it is missing. */
export function readRange(path: string, offset: number, length: number): Buffer {
  using file = closeOnExit(openSync(path, flags.O_RDONLY | flags.O_CREAT, PRIVATE_FILE_MODE));
  collectBuffers(length);
  const data = Buffer.alloc(length);
  return data.subarray(0, readSync(file.descriptor, data, 0, length, offset));
}

/** Offset 0 starts a new file. Nothing is synced here, and `unpackImage` detects what a power failure has damaged. */
export function writeRange(path: string, offset: number, data: Uint8Array): void {
  collectBuffers(data.length);
  if (offset === 0) rmSync(path, { force: true });
  using file = closeOnExit(openSync(path, flags.O_WRONLY | flags.O_CREAT, PRIVATE_FILE_MODE));
  for (let done = 0; done < data.length;) {
    done += writeSync(file.descriptor, data, done, data.length - done, offset + done);
  }
}

export function packImage(from: string, to: string, id: number): ImageHeader {
  let [packedBytes, unpackedBytes] = [0, 0];
  for (;;) {
    const content = readRange(from, unpackedBytes, BLOCK_BYTES);
    if (content.length === 0) return { id, packedBytes, unpackedBytes };
    const block = Buffer.concat([Buffer.alloc(BLOCK_HEADER_BYTES), zstdCompressSync(content, COMPRESSION)]);
    block.writeUInt32LE(block.length - BLOCK_HEADER_BYTES, 0);
    block.writeUInt32LE(computeChecksum(id, block.subarray(BLOCK_HEADER_BYTES)), 4);
    writeRange(to, packedBytes, block);
    packedBytes += block.length;
    unpackedBytes += content.length;
  }
}

/** Returns false if the file is incomplete, is damaged or has another image. */
export function unpackImage(from: string, to: string, { id, packedBytes, unpackedBytes }: ImageHeader): boolean {
  let written = 0;
  for (let offset = 0; offset < packedBytes;) {
    const header = readRange(from, offset, BLOCK_HEADER_BYTES);
    if (header.length < BLOCK_HEADER_BYTES) return false;
    const frame = readRange(from, offset + header.length, Math.min(2 * BLOCK_BYTES, header.readUInt32LE(0)));
    if (frame.length !== header.readUInt32LE(0) || computeChecksum(id, frame) !== header.readUInt32LE(4)) return false;
    const content = zstdDecompressSync(frame, { maxOutputLength: BLOCK_BYTES, chunkSize: BLOCK_BYTES });
    writeRange(to, written, content);
    offset += header.length + frame.length;
    written += content.length;
  }
  return written === unpackedBytes;
}

function computeChecksum(id: number, frame: Uint8Array): number {
  return crc32(frame, crc32(String(id)));
}
