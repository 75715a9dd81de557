/**
 * Gives what root creates to the owner of its directory, so that a command under sudo cannot lock out the service.
 *
 * That owner can replace any path at any time. Each entry is therefore opened through its open directory, and is checked
 * and changed through its descriptor. That needs Linux and its C library; elsewhere, the entries stay root's.
 */
import { Buffer } from "node:buffer";
import { chownSync, readdirSync, readFileSync, statSync } from "node:fs";
import { basename, dirname } from "node:path";
import process from "node:process";
import { setInterval } from "node:timers";
import { errorCode, unlessFailing } from "../core/errors.ts";
import { loadCLibrary, O_CLOEXEC } from "./libc.ts";

/** Closing any other kind of descriptor would release SQLite's locks on the file. */
const O_PATH = 0o10000000;
const O_NOFOLLOW = process.arch === "arm64" ? 0o100000 : 0o400000;
/** CAP_CHOWN, CAP_DAC_OVERRIDE and CAP_FOWNER. Without the last two, root could not use what it has given away. */
const NEEDED_CAPABILITIES = 0b1011n;
const FILE_TIME_PRECISION_MS = 1_000;
const SWEEP_INTERVAL_MS = 5_000;

const sweptFolders = new Set<string>();

/** Gives away a file or directory that this process has just created. */
export function inheritOwner(path: string): void {
  if (isRootInForeign(dirname(path))) withOpened(dirname(path), 0, (parent) => giveEntry(parent, basename(path)));
}

/** Gives away what SQLite, the broker and others create in a data directory, periodically and when the process exits. */
export function keepOwner(folder: string): void {
  if (sweptFolders.has(folder) || !isRootInForeign(folder)) return;
  sweptFolders.add(folder);
  setInterval(() => giveContents(folder), SWEEP_INTERVAL_MS).unref();
  if (sweptFolders.size === 1) process.once("exit", () => sweptFolders.forEach(giveContents));
}

/** Returns true if Marmot runs as root and the directory belongs to another user. */
export function isRootInForeign(folder: string): boolean {
  return process.geteuid?.() === 0 && (unlessFailing(() => statSync(folder).uid) ?? 0) !== 0;
}

export function giveContents(folder: string): void {
  withOpened(folder, O_NOFOLLOW, (opened) => {
    if (!isRootInForeign(opened) || !statSync(opened).isDirectory()) return;
    for (const name of readdirSync(opened)) {
      giveEntry(opened, name);
      giveContents(`${opened}/${name}`);
    }
  });
}

function hasCapabilities(): boolean {
  const effective = /^CapEff:\s*(\w+)$/m.exec(readFileSync("/proc/self/status", "utf8"))?.[1] ?? "0";
  return (BigInt(`0x${effective}`) & NEEDED_CAPABILITIES) === NEEDED_CAPABILITIES;
}

function giveEntry(parent: string, name: string): void {
  withOpened(`${parent}/${name}`, O_NOFOLLOW, (opened) => {
    const entry = statSync(opened);
    if (entry.uid !== 0 || entry.isSymbolicLink() || (!entry.isDirectory() && entry.nlink !== 1)) return;
    if (!hasCapabilities()) return;
    // The owner may have moved one of root's older files here. A network file system has its own clock.
    const isEmpty = entry.isDirectory() ? readdirSync(opened).length === 0 : entry.size === 0;
    const { uid, gid } = statSync(parent);
    if (isEmpty || entry.mtimeMs >= performance.timeOrigin - FILE_TIME_PRECISION_MS) chownSync(opened, uid, gid);
  });
}

/** Passes a path that cannot be redirected. On Deno 2.6, `node:fs` does not reveal the system's descriptors. */
function withOpened(path: string, flags: number, action: (opened: string) => void): void {
  const library = loadCLibrary();
  const descriptor = library?.open(Buffer.from(`${path}\0`), O_PATH | O_CLOEXEC | flags) ?? -1;
  if (descriptor < 0) return;
  using _descriptor = { [Symbol.dispose]: () => library!.close(descriptor) };
  // An entry may vanish, and some volumes and containers allow no change. The service reports what stays root's.
  unlessFailing(() => action(`/proc/self/fd/${descriptor}`), (error) => errorCode(error) !== undefined);
}
