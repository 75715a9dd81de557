/** Recognizes from its environment that this process is a descendant of `marmot lock`. */
import { createHash } from "node:crypto";
import process from "node:process";
import { sendSignal } from "../../runtime/process_tree.ts";
import type { NodePlace } from "../../state/data_directory.ts";

const VARIABLE_PREFIX = "__MARMOT_LOCK_";

/** Returns the environment variable that names a lock's holder, and that process if this one is its descendant. */
export function findEnclosingLock({ folder }: NodePlace, name?: string): { variable: string; holder?: number } {
  const digest = createHash("sha256").update(JSON.stringify([folder, name])).digest("hex").slice(0, 16);
  const variable = VARIABLE_PREFIX + digest;
  const holder = Number(process.env[variable]);
  return holder > 0 && sendSignal(holder, 0) ? { variable, holder } : { variable };
}

/** Returns true if this process was started under any lock of any database. */
export function wasStartedUnderLock(): boolean {
  return Object.keys(process.env).some((name) => name.startsWith(VARIABLE_PREFIX));
}
