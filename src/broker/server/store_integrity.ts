/**
 * Damage in the store of a broker that is one of several. nats-server reads a block again only when somebody wants it, and does not
 * ask the others then. So the blocks are looked through before it starts. One whose store is empty gets everything from the others,
 * and leads none of them before it has that.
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

const MENDED = "The store of the embedded broker was damaged: it gets everything from the other brokers again";
const LEFT =
  "The store of the embedded broker is damaged, and is left as it is. Once the others are there, start this node again";

/**
 * A record has its length and a flag for headers (4 bytes), sequence (8), time (8), length of the subject (2), the subject, with the
 * flag the length of the headers (4) and these, the message, and a hash of all but the lengths (8).
 */
const HEAD_BYTES = 22;
const HASHED_FROM = 4;
const HASHED_TO = 20;
const LENGTH_BYTES = 4;
const HASH_BYTES = 8;
const HAS_HEADERS = 0x8000_0000;
/** The hash is compared for so long. Of what is left then, the checksum of Marmot's own messages has to do, which takes a tenth, ms */
const HASHING_MS = 5_000;
/** Pieces of snapshots: they are many, and whoever takes them compares their digests */
const OBJECTS = "OBJ_";

/** Has a damaged store begin anew, if others have all of it. No server runs on it. */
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
  else if (silent.length > 0) log.error(LEFT, { streams, reason: `${silent.join(" and ")} can't be reached` });
  else {
    await rm(store, { recursive: true });
    log.warn(MENDED, { streams });
  }
}

/** @returns names of the streams of which a message is damaged, and of those that only this broker has */
async function lookThrough(folder: string): Promise<{ damaged: string[]; single: string[] }> {
  const [damaged, single]: [string[], string[]] = [[], []];
  const hashedUntil = performance.now() + HASHING_MS;
  for (const name of existsSync(folder) ? await readdir(folder) : []) {
    const [about, messages] = [join(folder, name, "meta.inf"), join(folder, name, "msgs")];
    if (!existsSync(about) || !existsSync(messages)) continue;
    // as nats-server writes it
    if (/"num_replicas":1\b/.test(await readFile(about, "utf8"))) single.push(name);
    if (!name.startsWith(OBJECTS) && !await isWholeStream(messages, name, hashedUntil)) damaged.push(name);
  }
  return { damaged, single };
}

/** One whose end is missing counts as damaged, too: nats-server was seen to find no leader any more with such a copy. */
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

/** @returns undefined for a record whose lengths don't fit */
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
