/**
 * Verifies a clustered broker's message blocks before it starts. nats-server reads a block only on demand and does not
 * repair a corrupt one from other replicas. A broker with an empty store, however, fetches everything from its peers
 * and does not become a leader until it has caught up.
 */
import { Buffer } from "node:buffer";
import { createHash } from "node:crypto";
import { existsSync } from "node:fs";
import { readdir, readFile, rm } from "node:fs/promises";
import { join } from "node:path";
import type { Log } from "../../core/runtime_interface.ts";
import { isWhole } from "../../wire/message_codec.ts";
import type { OwnCertificate } from "./certificate.ts";
import type { ClusterOptions } from "./server_config.ts";
import { highwayHash } from "./highway_hash.ts";
import { silentPeers } from "./cluster_view.ts";

const MENDED = "embedded broker store was corrupt and has been deleted; resyncing from the other brokers";
const LEFT =
  "embedded broker store is corrupt and cannot be repaired yet; restart this node once the other brokers are available";

/**
 * A record consists of its length with a headers flag (4 bytes), sequence (8), timestamp (8), subject length (2),
 * subject, header length (4) and headers if the flag is set, message, and a hash of all fields except the lengths (8).
 */
const HEAD_BYTES = 22;
const HASHED_FROM = 4;
const HASHED_TO = 20;
const LENGTH_BYTES = 4;
const HASH_BYTES = 8;
const HAS_HEADERS = 0x8000_0000;
/** The time budget for HighwayHash. After it, Marmot's own message checksum is accepted, which is ten times faster. */
const HASHING_MS = 5_000;
/** Object stores are skipped. They hold many snapshot chunks, whose digests are verified when they are downloaded. */
const OBJECTS = "OBJ_";

/** Deletes a corrupt store if the other brokers can replace all of its streams. The broker must not be running. */
export async function mendStore(
  store: string,
  cluster: ClusterOptions,
  certificate: OwnCertificate | undefined,
  log: Log,
): Promise<void> {
  const { damaged, single } = await lookThrough(join(store, "$G", "streams"));
  if (damaged.length === 0) return;
  const streams = damaged.join(", ");
  const silent = single.length > 0 ? [] : await silentPeers(cluster, certificate);
  if (single.length > 0) log.error(LEFT, { streams, reason: `no other broker stores ${single.join(", ")}` });
  else if (silent.length > 0) log.error(LEFT, { streams, reason: `cannot reach ${silent.join(" and ")}` });
  else {
    await rm(store, { recursive: true });
    log.warn(MENDED, { streams });
  }
}

/** Returns the names of the streams that contain a corrupt message, and of the streams that have no other replica. */
async function lookThrough(folder: string): Promise<{ damaged: string[]; single: string[] }> {
  const [damaged, single]: [string[], string[]] = [[], []];
  const hashedUntil = performance.now() + HASHING_MS;
  for (const name of existsSync(folder) ? await readdir(folder) : []) {
    const [about, messages] = [join(folder, name, "meta.inf"), join(folder, name, "msgs")];
    if (!existsSync(about) || !existsSync(messages)) continue;
    // This pattern relies on nats-server writing compact JSON.
    if (/"num_replicas":1\b/.test(await readFile(about, "utf8"))) single.push(name);
    if (!name.startsWith(OBJECTS) && !await isWholeStream(messages, name, hashedUntil)) damaged.push(name);
  }
  return { damaged, single };
}

/**
 * Verifies all blocks of a stream. A truncated block counts as corrupt, because nats-server has been observed to fail
 * leader elections with such a replica.
 */
async function isWholeStream(folder: string, stream: string, hashedUntil: number): Promise<boolean> {
  for (const name of await readdir(folder)) {
    const number = /^(\d+)\.blk$/.exec(name)?.[1];
    if (number === undefined) continue;
    const key = createHash("sha256").update(`${stream}-${number}`).digest();
    if (!isWholeBlock(await readFile(join(folder, name)), key, hashedUntil)) return false;
  }
  return true;
}

function isWholeBlock(block: Buffer, key: Uint8Array, hashedUntil: number): boolean {
  for (let at = 0; at < block.length;) {
    if (at + HEAD_BYTES > block.length) return false;
    const length = block.readUInt32LE(at);
    const record = block.subarray(at, at + length % HAS_HEADERS);
    if (record.length < length % HAS_HEADERS) return false;
    const parts = partsOf(record, length >= HAS_HEADERS);
    if (parts === undefined) return false;
    const isEnough = performance.now() > hashedUntil && isWhole(parts.message);
    if (!isEnough && !record.subarray(-HASH_BYTES).equals(highwayHash(Buffer.concat(parts.hashed), key))) return false;
    at += record.length;
  }
  return true;
}

/** Splits a record into its hashed fields and its message. Returns undefined if its lengths are inconsistent. */
function partsOf(
  record: Buffer,
  hasHeaders: boolean,
): { hashed: readonly Uint8Array[]; message: Uint8Array } | undefined {
  const end = record.length - HASH_BYTES;
  if (end < HEAD_BYTES) return undefined;
  const body = HEAD_BYTES + record.readUInt16LE(HEAD_BYTES - 2);
  const rest = hasHeaders ? body + LENGTH_BYTES : body;
  if (rest > end) return undefined;
  const message = hasHeaders ? rest + record.readUInt32LE(body) : rest;
  const hashed = [
    record.subarray(HASHED_FROM, HASHED_TO),
    record.subarray(HEAD_BYTES, body),
    record.subarray(rest, end),
  ];
  return { hashed, message: record.subarray(Math.min(message, end), end) };
}
