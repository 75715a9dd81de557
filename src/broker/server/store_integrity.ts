/**
 * Verifies a clustered broker's message blocks before it starts. nats-server reads a block only on demand and does not
 * repair a corrupt one from other replicas. A broker with an empty store, however, fetches everything from its peers
 * and does not become a leader until it has caught up.
 */
import { Buffer } from "node:buffer";
import { createHash } from "node:crypto";
import { existsSync } from "node:fs";
import { open, readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import type { Log } from "../../core/runtime_interface.ts";
import { hasValidChecksum } from "../../wire/message_codec.ts";
import type { BrokerCertificate } from "./certificate.ts";
import type { ClusterOptions } from "./server_config.ts";
import { highwayHash } from "./highway_hash.ts";
import { findUnreachablePeers } from "./cluster_view.ts";
import { collectBuffers } from "../../runtime/buffer_collector.ts";
import { rm } from "../../runtime/file_entries.ts";

const STORE_RESET_MESSAGE = "embedded broker store was corrupt and has been deleted; resyncing from the other brokers";
const STORE_CORRUPT_MESSAGE =
  "embedded broker store is corrupt and cannot be repaired yet; restart this node once the other brokers are available";

/**
 * A record consists of its length with a headers flag (4 bytes), sequence (8), timestamp (8), subject length (2),
 * subject, header length (4) and headers if the flag is set, message, and a hash of all fields except the lengths (8).
 */
const RECORD_HEADER_BYTES = 22;
const SEQUENCE_OFFSET = 4;
const TIME_OFFSET = 12;
const SUBJECT_LENGTH_OFFSET = 20;
const LENGTH_BYTES = 4;
const HASH_BYTES = 8;
const HEADERS_FLAG = 0x8000_0000;
/** The size at which nats-server starts a new block. */
const BLOCK_BYTES = 8 * 1024 * 1024;
/** The time budget for HighwayHash. After it, Marmot's own message checksum is accepted, which is ten times faster. */
const HASH_BUDGET_MS = 5_000;
/** Object stores are skipped. They hold many snapshot chunks, whose digests are verified when they are downloaded. */
const OBJECT_STORE_PREFIX = "OBJ_";
const MAX_LATEST_SUBJECTS = 32;

export interface StoredMessage {
  readonly subject: string;
  readonly sequence: number;
  readonly time: number;
}

/** Deletes a corrupt store if the other brokers can replace all of its streams. The broker must not be running. */
export async function resetStoreIfCorrupt(
  store: string,
  cluster: ClusterOptions,
  certificate: BrokerCertificate | undefined,
  log: Log,
): Promise<void> {
  const { corrupt, unreplicated } = await scanStreams(join(store, "$G", "streams"));
  if (corrupt.length === 0) return;
  const streams = corrupt.join(", ");
  const unreachable = unreplicated.length > 0 ? [] : await findUnreachablePeers(cluster, certificate);
  if (unreplicated.length > 0) {
    log.error(STORE_CORRUPT_MESSAGE, { streams, reason: `no other broker stores ${unreplicated.join(", ")}` });
  } else if (unreachable.length > 0) {
    log.error(STORE_CORRUPT_MESSAGE, { streams, reason: `cannot reach ${unreachable.join(" and ")}` });
  } else {
    await rm(store, { recursive: true });
    log.warn(STORE_RESET_MESSAGE, { streams });
  }
}

/** Returns, for each stream, the last messages of the subjects that were written most recently. */
export async function readLatestMessages(store: string): Promise<Map<string, StoredMessage[]>> {
  const folder = join(store, "$G", "streams");
  const streams = new Map<string, StoredMessage[]>();
  for (const name of existsSync(folder) ? await readdir(folder) : []) {
    const blocksPath = join(folder, name, "msgs");
    if (name.startsWith(OBJECT_STORE_PREFIX) || !existsSync(blocksPath)) continue;
    const numbers = (await readdir(blocksPath)).filter((file) => file.endsWith(".blk")).map((file) => parseInt(file));
    if (numbers.length === 0) continue;
    const latest = listLatestMessages(await readFile(join(blocksPath, `${Math.max(...numbers)}.blk`)));
    streams.set(name, latest.sort((a, b) => b.sequence - a.sequence).slice(0, MAX_LATEST_SUBJECTS));
  }
  return streams;
}

/** Stops at an incomplete record, which a crash can leave. */
export function listLatestMessages(block: Buffer): StoredMessage[] {
  const latest = new Map<string, StoredMessage>();
  for (let rest = block; rest.length >= RECORD_HEADER_BYTES;) {
    const length = rest.readUInt32LE() % HEADERS_FLAG;
    const subjectEnd = RECORD_HEADER_BYTES + rest.readUInt16LE(SUBJECT_LENGTH_OFFSET);
    if (length < subjectEnd || length > rest.length) break;
    const subject = rest.toString("utf8", RECORD_HEADER_BYTES, subjectEnd);
    const sequence = Number(rest.readBigUInt64LE(SEQUENCE_OFFSET));
    const time = Number(rest.readBigUInt64LE(TIME_OFFSET) / 1_000_000n);
    // The highest bits of a sequence mark erased messages and tombstones.
    if (sequence > 0 && Number.isSafeInteger(sequence)) latest.set(subject, { subject, sequence, time });
    rest = rest.subarray(length);
  }
  return [...latest.values()];
}

/** Returns the names of the streams that contain a corrupt message, and of the streams that have no other replica. */
async function scanStreams(folder: string): Promise<{ corrupt: string[]; unreplicated: string[] }> {
  const [corrupt, unreplicated]: [string[], string[]] = [[], []];
  const hashDeadline = performance.now() + HASH_BUDGET_MS;
  for (const name of existsSync(folder) ? await readdir(folder) : []) {
    const [metadataPath, blocksPath] = [join(folder, name, "meta.inf"), join(folder, name, "msgs")];
    if (!existsSync(metadataPath) || !existsSync(blocksPath)) continue;
    // This pattern relies on nats-server writing compact JSON.
    if (/"num_replicas":1\b/.test(await readFile(metadataPath, "utf8"))) unreplicated.push(name);
    if (!name.startsWith(OBJECT_STORE_PREFIX) && !await isStreamIntact(blocksPath, name, hashDeadline)) {
      corrupt.push(name);
    }
  }
  return { corrupt, unreplicated };
}

/**
 * Verifies all blocks of a stream. A truncated block counts as corrupt, because nats-server has been observed to fail
 * leader elections with such a replica.
 */
async function isStreamIntact(folder: string, stream: string, hashDeadline: number): Promise<boolean> {
  let block = Buffer.from(new ArrayBuffer(0));
  for (const name of await readdir(folder)) {
    const number = /^(\d+)\.blk$/.exec(name)?.[1];
    if (number === undefined) continue;
    const key = createHash("sha256").update(`${stream}-${number}`).digest();
    block = await readBlock(join(folder, name), block.buffer);
    if (!isBlockIntact(block, key, hashDeadline)) return false;
  }
  return true;
}

/** Reads a file into `spare` if it fits. A new buffer for each block would leave about 100 MB of garbage. */
async function readBlock(path: string, spare: ArrayBuffer): Promise<Buffer<ArrayBuffer>> {
  await using file = await open(path);
  const { size } = await file.stat();
  const block = Buffer.from(size <= spare.byteLength ? spare : new ArrayBuffer(Math.max(size, BLOCK_BYTES)), 0, size);
  for (let offset = 0; offset < size;) {
    const { bytesRead } = await file.read(block, offset, size - offset, offset);
    if (bytesRead === 0) return block.subarray(0, offset);
    offset += bytesRead;
  }
  return block;
}

function isBlockIntact(block: Buffer, key: Uint8Array, hashDeadline: number): boolean {
  for (let offset = 0; offset < block.length;) {
    if (offset + RECORD_HEADER_BYTES > block.length) return false;
    const length = block.readUInt32LE(offset);
    const record = block.subarray(offset, offset + length % HEADERS_FLAG);
    if (record.length < length % HEADERS_FLAG) return false;
    const parts = splitRecord(record, length >= HEADERS_FLAG);
    if (parts === undefined) return false;
    const passesFastCheck = performance.now() > hashDeadline && hasValidChecksum(parts.message);
    if (!passesFastCheck && !record.subarray(-HASH_BYTES).equals(highwayHash(Buffer.concat(parts.hashed), key))) {
      return false;
    }
    if (!passesFastCheck) collectBuffers(record.length);
    offset += record.length;
  }
  return true;
}

/** Splits a record into its hashed fields and its message. Returns undefined if its lengths are inconsistent. */
function splitRecord(
  record: Buffer,
  hasHeaders: boolean,
): { hashed: readonly Uint8Array[]; message: Uint8Array } | undefined {
  const end = record.length - HASH_BYTES;
  if (end < RECORD_HEADER_BYTES) return undefined;
  const subjectEnd = RECORD_HEADER_BYTES + record.readUInt16LE(RECORD_HEADER_BYTES - 2);
  const headersStart = hasHeaders ? subjectEnd + LENGTH_BYTES : subjectEnd;
  if (headersStart > end) return undefined;
  const message = hasHeaders ? headersStart + record.readUInt32LE(subjectEnd) : headersStart;
  const hashed = [
    record.subarray(SEQUENCE_OFFSET, SUBJECT_LENGTH_OFFSET),
    record.subarray(RECORD_HEADER_BYTES, subjectEnd),
    record.subarray(headersStart, end),
  ];
  return { hashed, message: record.subarray(Math.min(message, end), end) };
}
