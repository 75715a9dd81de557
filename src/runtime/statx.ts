/** Reads the attributes of a file that replication polls. On Deno, `statSync` costs several times its system call. */
import { type BigIntStats, statSync } from "node:fs";
import { loadStatx } from "./libc.ts";

const [AT_FDCWD, STATX_BASIC_STATS] = [-100, 0x7ff];
/** Offsets in `struct statx`, which is the same on all architectures. */
const [INO, MTIME_SECONDS, MTIME_NANOSECONDS, DEVICE] = [32, 112, 120, 136];
const bytes = new Uint8Array(256);
const fields = new DataView(bytes.buffer);
/** Encoding a path costs more than the call. */
const encodedPaths = new Map<string, Uint8Array>();
const MAX_ENCODED_PATHS = 256;
const statx = loadStatx();

/** Returns undefined if the path does not exist. */
export function statQuickly(path: string): Pick<BigIntStats, "dev" | "ino" | "mtimeNs"> | undefined {
  const result = statx?.(AT_FDCWD, encodePath(path), 0, STATX_BASIC_STATS, bytes);
  // The runtime reports the cause of a failure.
  if (result !== 0) return statSync(path, { bigint: true, throwIfNoEntry: false });
  return {
    dev: fields.getBigUint64(DEVICE, true),
    ino: fields.getBigUint64(INO, true),
    mtimeNs: fields.getBigInt64(MTIME_SECONDS, true) * 10n ** 9n + BigInt(fields.getUint32(MTIME_NANOSECONDS, true)),
  };
}

function encodePath(path: string): Uint8Array {
  if (encodedPaths.size > MAX_ENCODED_PATHS) encodedPaths.clear();
  if (!encodedPaths.has(path)) encodedPaths.set(path, new TextEncoder().encode(`${path}\0`));
  return encodedPaths.get(path)!;
}
