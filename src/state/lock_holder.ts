/** Names the holder of a node's lock, so that a restarted node can be distinguished from a copy of its machine. */
import { readFileSync, statSync } from "node:fs";
import { uptime } from "node:os";
import { unlessFailing } from "../core/errors.ts";
import { sha256Hex } from "../core/sha256.ts";
import { formatNodeName, lockFilePath, type NodePlace } from "./data_directory.ts";

const BOOT_ID_FILE = "/proc/sys/kernel/random/boot_id";
/** The uptime is too imprecise for a finer resolution of the boot time. */
const BOOT_TIME_RESOLUTION_MS = 60_000;
const LOCK_ID_DIGITS = 12;

/**
 * Returns the holder name for the node's lease. Two processes get the same name only if they lock the same file under
 * the same running kernel, so they cannot run concurrently. The host name and path alone do not prove that: a cloned
 * machine has the same ones, and anything stored on its disk is copied too.
 */
export function identifyLockHolder(place: NodePlace): string {
  const file = statSync(lockFilePath(place), { bigint: true, throwIfNoEntry: false });
  const digest = sha256Hex(`${identifyBoot()} ${file?.dev} ${file?.ino}`);
  return `${formatNodeName(place.dbPath)}, lock ${digest.slice(0, LOCK_ID_DIGITS)}`;
}

/**
 * Returns a value that changes at each reboot. It can also change without one, which only makes the next start after a
 * crash more cautious: for example, it waits for the lease to expire.
 */
export function identifyBoot(): string {
  // Only Linux has a boot ID, and a sandbox may hide it.
  return unlessFailing(() => readFileSync(BOOT_ID_FILE, "utf8")) ??
    String(Math.round((Date.now() - uptime() * 1_000) / BOOT_TIME_RESOLUTION_MS));
}
