/** Computes the 64-bit row digests that nodes compare to detect byte-level differences. */
import { ByteWriter } from "./bytes.ts";
import { SqlText, type SqlValue } from "./change.ts";
import { MAX_SECTION_BYTES } from "./frame_codec.ts";
import { hashBytes, hashKey } from "./row_key.ts";
import { writeValue } from "./value_codec.ts";

/** Larger values are hashed in place instead of being copied into the row buffer. */
const MAX_COPIED_VALUE_BYTES = 64 * 1024;
const SEEDS = [1, 2] as const;

const rowBuffer = new ByteWriter(MAX_SECTION_BYTES);

/** Returns the digest of a row as a signed 64-bit integer. */
export function computeRowDigest(values: readonly SqlValue[]): bigint {
  rowBuffer.clear();
  for (const value of values) writeValue(rowBuffer, condenseLargeValue(value));
  const bytes = [rowBuffer.written];
  return BigInt.asIntN(64, BigInt(hashKey("row", bytes, [])) << 32n | BigInt(hashKey("digest", bytes, [])));
}

/** Replaces large text or a large blob with its length and hashes. Returns other values unchanged. */
function condenseLargeValue(value: SqlValue): SqlValue {
  const bytes = value instanceof SqlText ? value.bytes : value;
  if (!(bytes instanceof Uint8Array) || bytes.length <= MAX_COPIED_VALUE_BYTES) return value;
  const digest = new TextEncoder().encode([bytes.length, ...SEEDS.map((seed) => hashBytes(bytes, seed))].join());
  return value instanceof SqlText ? new SqlText(digest) : digest;
}
