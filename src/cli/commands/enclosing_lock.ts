/** Recognizes from its environment that this process is a descendant of `marmot lock`. */
import process from "node:process";
import { sha256Hex } from "../../core/sha256.ts";
import { sendSignal } from "../../runtime/process_tree.ts";
import type { NodePlace } from "../../state/data_directory.ts";

const VARIABLE_PREFIX = "__MARMOT_LOCK_";

/** Returns the environment variable that names a lock's holder, and that process if this one is its descendant. */
export function findEnclosingLock({ folder }: NodePlace, name?: string): { variable: string; holder?: number } {
  const digest = sha256Hex(JSON.stringify([folder, name])).slice(0, 16);
  const variable = VARIABLE_PREFIX + digest;
  const holder = Number(process.env[variable]);
  return holder > 0 && sendSignal(holder, 0) ? { variable, holder } : { variable };
}

/** Returns true if this process was started under any lock of any database. */
export function wasStartedUnderLock(): boolean {
  return Object.keys(process.env).some((name) => name.startsWith(VARIABLE_PREFIX));
}
