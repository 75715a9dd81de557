/** Reads the attributes of a file that replication polls. On Deno, `statSync` costs several times its system call. */
import { type BigIntStats, fstatSync, statSync } from "node:fs";
import { loadStatx } from "./libc.ts";

const [AT_FDCWD, AT_EMPTY_PATH, STATX_BASIC_STATS] = [-100, 0x1000, 0x7ff];
/** Offsets in `struct statx`, which is the same on all architectures. */
const [NLINK, INO, MTIME_SECONDS, MTIME_NANOSECONDS, DEVICE] = [16, 32, 112, 120, 136];
const bytes = new Uint8Array(256);
const fields = new DataView(bytes.buffer);
const NO_PATH = new Uint8Array(1);
/** Encoding a path costs more than the call. */
const encodedPaths = new Map<string, Uint8Array>();
const MAX_ENCODED_PATHS = 256;
const statx = loadStatx();

/** Takes a path or a descriptor. Returns undefined if the path does not exist. */
export function statQuickly(file: string | number): Pick<BigIntStats, "dev" | "ino" | "nlink" | "mtimeNs"> | undefined {
  const isPath = typeof file === "string";
  const result = isPath
    ? statx?.(AT_FDCWD, encodePath(file), 0, STATX_BASIC_STATS, bytes)
    : statx?.(file, NO_PATH, AT_EMPTY_PATH, STATX_BASIC_STATS, bytes);
  // The runtime reports the cause of a failure.
  if (result !== 0) {
    return isPath ? statSync(file, { bigint: true, throwIfNoEntry: false }) : fstatSync(file, { bigint: true });
  }
  return {
    dev: fields.getBigUint64(DEVICE, true),
    ino: fields.getBigUint64(INO, true),
    nlink: BigInt(fields.getUint32(NLINK, true)),
    mtimeNs: fields.getBigInt64(MTIME_SECONDS, true) * 10n ** 9n + BigInt(fields.getUint32(MTIME_NANOSECONDS, true)),
  };
}

function encodePath(path: string): Uint8Array {
  if (encodedPaths.size > MAX_ENCODED_PATHS) encodedPaths.clear();
  if (!encodedPaths.has(path)) encodedPaths.set(path, new TextEncoder().encode(`${path}\0`));
  return encodedPaths.get(path)!;
}
