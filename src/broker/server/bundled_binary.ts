/**
 * Extracts the nats-server binary that is bundled with a standalone Marmot executable. It is extracted once, into a
 * directory that only the current user can write, and its digest is verified at every start.
 */
import { createHash, randomBytes } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { chmod, mkdir, readFile, rename, rm, stat, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";
import process from "node:process";
import * as v from "valibot";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import { cacheFolder, type NatsServerBinary, natsServerVersion, PROGRAM } from "./find_binary.ts";

/** scripts/build.ts places both files next to the bundle that contains this module. */
const RECORD = new URL("./nats-server.json", import.meta.url);
const CONTENT = new URL("./nats-server", import.meta.url);

const PRIVATE_MODE = 0o700;
const OTHERS_WRITE = 0o022;
const DIGEST_SHOWN = 12;
const RANDOM_BYTES = 6;

const recordSchema = v.object({ version: v.string(), sha256: v.string() });

export interface EmbeddedProgram {
  /** The release, such as "2.14.5". */
  readonly version: string;
  /** The hex digest of the binary. */
  readonly sha256: string;
  bytes(): Promise<Uint8Array>;
}

/** Returns the bundled binary, or undefined if Marmot runs from source. */
export function embeddedNatsServer(): EmbeddedProgram | undefined {
  if (!existsSync(RECORD)) return undefined;
  const record = v.parse(recordSchema, JSON.parse(readFileSync(RECORD, "utf8")));
  return { ...record, bytes: () => readFile(CONTENT) };
}

/**
 * Extracts the binary into the user's cache. Falls back to the data directory if the cache does not allow writing or
 * executing files.
 * @param folder the absolute path of the data directory, `<database>-marmot`
 * @throws MarmotError (broker) with the reason that each location failed
 */
export async function unpackNatsServer(program: EmbeddedProgram, folder: string): Promise<NatsServerBinary> {
  const cache = cacheFolder();
  const obstacles: string[] = [];
  for (const place of [...(cache === undefined ? [] : [join(cache, "marmot")]), folder]) {
    try {
      return { path: await unpackInto(place, program), version: program.version };
    } catch (error) {
      obstacles.push(`${place}: ${obstacle(error)}`);
    }
  }
  throw new MarmotError(
    `Cannot start the embedded broker: nats-server could not be extracted (${obstacles.join("; ")}). ` +
      "Set XDG_CACHE_HOME to a directory in which this user can write and execute files, or use --nats-server PATH.",
    EXIT.broker,
  );
}

/** Extracts the binary below `parentDirectory` unless an intact copy exists, and returns its path. */
async function unpackInto(place: string, program: EmbeddedProgram): Promise<string> {
  const folder = join(place, `nats-server-${program.version}-${program.sha256.slice(0, DIGEST_SHOWN)}`);
  const path = join(folder, PROGRAM);
  await mkdir(folder, { recursive: true, mode: PRIVATE_MODE });
  // A user who can write to either directory could replace the binary between verification and execution.
  for (const checked of [dirname(folder), folder]) await refuseOthers(checked);
  if (await digestOf(path) !== program.sha256) await unpack(path, program);
  if (await natsServerVersion(path) === undefined) {
    throw new Error("the binary cannot be executed; the file system may be mounted noexec");
  }
  return path;
}

/** Rejects a directory that another user owns, and removes write access for other users. */
async function refuseOthers(folder: string): Promise<void> {
  const { uid, mode } = await stat(folder);
  if (process.getuid === undefined) return;
  if (uid !== process.getuid()) throw new Error("the directory is owned by another user");
  if ((mode & OTHERS_WRITE) !== 0) await chmod(folder, PRIVATE_MODE);
}

/** Returns the SHA-256 of a file, or undefined if it cannot be read. */
async function digestOf(path: string): Promise<string | undefined> {
  const bytes = await readFile(path).catch(() => undefined);
  return bytes && createHash("sha256").update(bytes).digest("hex");
}

/** Writes the binary atomically, because another Marmot process may be extracting or running it concurrently. */
async function unpack(path: string, program: EmbeddedProgram): Promise<void> {
  const bytes = await program.bytes();
  if (createHash("sha256").update(bytes).digest("hex") !== program.sha256) {
    throw new Error("the bundled binary is corrupt; download Marmot again");
  }
  const fresh = `${path}.${randomBytes(RANDOM_BYTES).toString("hex")}`;
  try {
    await writeFile(fresh, bytes, { mode: PRIVATE_MODE, flag: "wx" });
    await rename(fresh, path);
  } catch (error) {
    await rm(fresh, { force: true });
    throw error;
  }
}

function obstacle(error: unknown): string {
  const states: Record<string, string> = {
    EACCES: "permission denied",
    EPERM: "permission denied",
    EROFS: "the file system is read-only",
    ENOSPC: "the disk is full",
    ENOTDIR: "a path component is not a directory",
  };
  const code = error instanceof Error && "code" in error ? String(error.code) : "";
  return states[code] ?? (errorMessage(error));
}
