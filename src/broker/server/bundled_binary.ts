/**
 * Extracts the nats-server binary that is bundled with a standalone Marmot executable. It is extracted if missing, into a
 * directory that only the current user can write, and its digest is verified at every start.
 */
import { createHash } from "node:crypto";
import { existsSync, readFileSync, readSync } from "node:fs";
import { chmod, mkdir, open, stat } from "node:fs/promises";
import { dirname, join } from "node:path";
import process from "node:process";
import { zstdDecompressSync } from "node:zlib";
import * as v from "valibot";
import { errorCode, errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { BINARY_NAME, getCacheDirectory, type NatsServerBinary, readNatsServerVersion } from "./find_binary.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { isRootInForeign } from "../../runtime/inherited_owner.ts";

/** scripts/build.ts places both files next to the bundle that contains this module. */
const MANIFEST_URL = new URL("./nats-server.json", import.meta.url);
/** Compressed, because Deno 2.6 keeps all embedded files in memory. */
const BINARY_URL = new URL("./nats-server.zst", import.meta.url);

const PRIVATE_MODE = 0o700;
const GROUP_OTHER_WRITE_BITS = 0o022;
const HASH_BUFFER_BYTES = 65_536;
const DIGEST_PREFIX_LENGTH = 12;

const manifestSchema = v.object({ version: v.string(), sha256: v.string() });

export interface BundledBinary extends Pick<NatsServerBinary, "version"> {
  /** The hex digest of the binary. */
  readonly sha256: string;
  bytes(): Promise<Uint8Array>;
}

/** Returns the bundled binary, or undefined if Marmot runs from source. */
export function findBundledNatsServer(): BundledBinary | undefined {
  if (!existsSync(MANIFEST_URL)) return undefined;
  const manifest = v.parse(manifestSchema, JSON.parse(readFileSync(MANIFEST_URL, "utf8")));
  return { ...manifest, bytes: () => Promise.resolve(zstdDecompressSync(readFileSync(BINARY_URL))) };
}

/**
 * Extracts the binary into the user's cache. Falls back to the data directory if the cache does not allow writing or
 * executing files.
 * @param folder the absolute path of the data directory, `<database>-marmot`
 * @throws MarmotError (broker) with the reason that each location failed
 */
export async function extractNatsServer(binary: BundledBinary, folder: string): Promise<NatsServerBinary> {
  const cache = getCacheDirectory();
  // Root must not run a file that belongs to another user.
  const fallback = isRootInForeign(folder) ? `${folder}-root` : folder;
  const failures: string[] = [];
  for (const parentDirectory of [...(cache === undefined ? [] : [join(cache, "marmot")]), fallback]) {
    try {
      return { path: await extractInto(parentDirectory, binary), version: binary.version };
    } catch (error) {
      failures.push(`${parentDirectory}: ${describeFailure(error)}`);
    }
  }
  throw new MarmotError(
    `Cannot start the embedded broker: nats-server could not be extracted (${failures.join("; ")}). ` +
      "Set XDG_CACHE_HOME to a directory in which this user can write and execute files, or use --nats-server PATH.",
    EXIT.broker,
  );
}

/** Extracts the binary below `parentDirectory` unless an intact copy exists, and returns its path. */
async function extractInto(parentDirectory: string, binary: BundledBinary): Promise<string> {
  const folder = join(parentDirectory, `nats-server-${binary.version}-${binary.sha256.slice(0, DIGEST_PREFIX_LENGTH)}`);
  const path = join(folder, BINARY_NAME);
  await mkdir(folder, { recursive: true, mode: PRIVATE_MODE });
  // A user who can write to either directory could replace the binary between verification and execution.
  for (const directory of [dirname(folder), folder]) await requirePrivateDirectory(directory);
  if (await hashFile(path) !== binary.sha256) await writeBinary(path, binary);
  if (await readNatsServerVersion(path) === undefined) {
    throw new Error("the binary cannot be executed; the file system may be mounted noexec");
  }
  return path;
}

/** Rejects a directory that another user owns, and removes write access for other users. */
async function requirePrivateDirectory(folder: string): Promise<void> {
  const { uid, mode } = await stat(folder);
  if (process.getuid === undefined) return;
  if (uid !== process.getuid()) throw new Error("the directory is owned by another user");
  if ((mode & GROUP_OTHER_WRITE_BITS) !== 0) await chmod(folder, PRIVATE_MODE);
}

/** Returns undefined if the file cannot be read. The allocator would keep the memory of a whole binary for good. */
async function hashFile(path: string): Promise<string | undefined> {
  const [hash, buffer] = [createHash("sha256"), new Uint8Array(HASH_BUFFER_BYTES)];
  try {
    await using file = await open(path);
    for (let size; (size = readSync(file.fd, buffer)) > 0;) hash.update(buffer.subarray(0, size));
  } catch {
    return undefined;
  }
  return hash.digest("hex");
}

/** Writes the binary atomically, because another Marmot process may be extracting or running it concurrently. */
async function writeBinary(path: string, binary: BundledBinary): Promise<void> {
  const bytes = await binary.bytes();
  if (createHash("sha256").update(bytes).digest("hex") !== binary.sha256) {
    throw new Error("the bundled binary is corrupt; download Marmot again");
  }
  // Syncing is unnecessary, because the checksum is verified at every start.
  writeFileAtomic(path, bytes, { mode: PRIVATE_MODE, sync: false });
}

function describeFailure(error: unknown): string {
  const descriptions: Record<string, string> = {
    EACCES: "permission denied",
    EPERM: "permission denied",
    EROFS: "the file system is read-only",
    ENOSPC: "the disk is full",
    ENOTDIR: "a path component is not a directory",
  };
  const code = errorCode(error) ?? "";
  return descriptions[code] ?? (errorMessage(error));
}
