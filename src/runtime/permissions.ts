/** Explains a denied file access: which path is in the way, who owns it, and what to do. */
import { readFileSync, type Stats, statSync } from "node:fs";
import { dirname, resolve } from "node:path";
import process from "node:process";
import { errorCode, EXIT, MarmotError } from "../core/errors.ts";
import { quoteShellWord } from "../core/format.ts";
import { FileInUseError } from "./file_entries.ts";

const READ_WRITE = 0o6;
const DATA_DIRECTORY = /^.*-marmot(?=\/|$)/s;

/** Explains an error that is, or is caused by, a denied access or a locked file. Otherwise returns undefined. */
export function toPermissionError(error: unknown): MarmotError | undefined {
  if (error instanceof FileInUseError) return new MarmotError(error.message, EXIT.database);
  let denial = error;
  while (denial instanceof Error && !isDenied(denial)) denial = denial.cause;
  if (!(denial instanceof Error)) return undefined;
  const { path, syscall } = denial as NodeJS.ErrnoException;
  const owner = path === undefined || syscall?.startsWith("spawn") ? undefined : describeOwner(path);
  if (error instanceof MarmotError) return owner ? new MarmotError(`${error.message} ${owner}`, error.exitCode) : error;
  const advice = owner ?? "Check the owner and permissions of the database and its data directory.";
  return new MarmotError(`Cannot continue: ${denial.message}. ${advice}`, EXIT.database);
}

export function isDenied(error: unknown): boolean {
  return ["EACCES", "EPERM"].includes(errorCode(error) ?? "");
}

/**
 * Names the owner of what keeps this process from using a path, which can be a directory above it, and the remedy.
 * @param companions other files that the operation needs, if they exist
 */
export function describeOwner(path: string, companions: readonly string[] = []): string {
  const nearest = findNearest(resolve(path));
  const others = [...companions, dirname(nearest.path)].map((other) => findNearest(resolve(other)));
  const { path: blocking, stats } = [nearest, ...others].find(({ stats }) => !grantsAccess(stats)) ?? nearest;
  const self = process.geteuid?.() ?? stats.uid;
  const [owner, user] = [findUserName(stats.uid), findUserName(self)];
  const facts = `${blocking} belongs to user ${owner} and has mode ${(stats.mode & 0o777).toString(8)}`;
  if (stats.uid === self) return `${facts}. Check its permissions, and that its file system is writable.`;
  const folder = DATA_DIRECTORY.exec(blocking)?.[0];
  const remedy = folder === undefined
    ? `give user ${user} access to it`
    : `if the node is meant to run as user ${user}, stop it and run \`sudo chown -R ${user} ${
      quoteShellWord(folder)
    }\``;
  return `${facts}, but Marmot runs as user ${user}. Run it as user ${owner}, or ${remedy}.`;
}

/** Returns the path or, if it is missing or hidden by a directory, the nearest directory above it. */
function findNearest(path: string): { readonly path: string; readonly stats: Stats } {
  try {
    return { path, stats: statSync(path) };
  } catch (error) {
    if (dirname(path) === path) throw error;
    return findNearest(dirname(path));
  }
}

function grantsAccess({ uid, gid, mode }: Stats): boolean {
  const shift = uid === process.geteuid?.() ? 6 : gid === process.getegid?.() ? 3 : 0;
  return (mode >> shift & READ_WRITE) === READ_WRITE;
}

function findUserName(uid: number): string {
  try {
    const entries = readFileSync("/etc/passwd", "utf8").split("\n").map((line) => line.split(":"));
    return entries.find(([, , id]) => id === String(uid))?.[0] ?? String(uid);
  } catch {
    // A container may have no such file.
    return String(uid);
  }
}
