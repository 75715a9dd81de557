/**
 * Checks the final state against the journals: no committed write is lost, and every value was written by some node.
 */
import type { Journal } from "./journal.ts";

/** Rows of this table may be missing because a UNIQUE conflict displaced them. */
const DISPLACEABLE_KEY = /^seat\//;
const MAX_PROBLEMS = 10;

export interface Verdict {
  readonly keys: number;
  /** The number of committed rows that are missing. */
  readonly lost: number;
  /** The number of rows whose value is not the last write of any node. */
  readonly stale: number;
  /** Descriptions of the first few violations. */
  readonly problems: readonly string[];
}

/**
 * Compares one node's final state with the journals of all nodes.
 * @param state the value of each key after the cluster has converged
 * @param initial the value of each key before the workload started
 */
export function checkFinalState(
  state: Readonly<Record<string, string>>,
  initial: Readonly<Record<string, string>>,
  journals: ReadonlyMap<string, Journal>,
): Verdict {
  const keys = new Set([...Object.keys(state), ...Object.keys(initial)]);
  for (const { lastWrites } of journals.values()) for (const key of lastWrites.keys()) keys.add(key);
  let [lost, stale] = [0, 0];
  const problems: string[] = [];
  for (const key of keys) {
    const found = state[key] ?? null;
    const allowed = allowedValues(key, initial[key] ?? null, journals);
    if (allowed.includes(found) || (found === null && DISPLACEABLE_KEY.test(key))) continue;
    if (found === null) lost++;
    else stale++;
    if (problems.length < MAX_PROBLEMS) {
      problems.push(`${key}: ${found} instead of ${[...new Set(allowed)].join(" or ")}`);
    }
  }
  return { keys: keys.size, lost, stale, problems };
}

/**
 * Returns the values that a key may have. The stream order decides which node wins, so any node's last write is valid.
 */
function allowedValues(
  key: string,
  initial: string | null,
  journals: ReadonlyMap<string, Journal>,
): (string | null)[] {
  const writes = [...journals.values()].flatMap(({ lastWrites }) => lastWrites.get(key) ?? []);
  const values = writes.flatMap((write) => write.values);
  return writes.some(({ guaranteed }) => guaranteed) ? values : [initial, ...values];
}
