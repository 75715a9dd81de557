/**
 * Keeps the patches since a repair request on top of its ranges, which the requester may have built before it received
 * them. Columns are matched by the names in the messages, because local names can differ between nodes.
 */
import { fold } from "../../sqlite/driver/quote.ts";
import type { PatchedValues } from "../../sqlite/metadata/repair_requests.ts";
import { type Change, OP_DELETE } from "../../wire/change.ts";
import { KEEP, larger, RAISE } from "../../wire/patch.ts";
import { composePatches } from "./row_applier.ts";

/** Returns the combined effect of a row's earlier patches and one more. */
export function combinePatches(
  earlier: PatchedValues,
  columns: readonly string[],
  { patch, values }: Change,
): PatchedValues {
  const combined = new Map(earlier);
  for (const [index, column] of columns.entries()) {
    if (patch![index] === KEEP) continue;
    const name = fold(column);
    combined.set(name, composePatches(earlier.get(name), { value: values[index]!, isRaised: patch![index] === RAISE }));
  }
  return combined;
}

/** Returns a change of a range with its row's patches applied. A delete is returned unchanged. */
export function patchRangeChange(change: Change, columns: readonly string[], patched: PatchedValues): Change {
  if (change.op === OP_DELETE || patched.size === 0) return change;
  const values = change.values.map((value, index) => {
    const newer = patched.get(fold(columns[index]!));
    if (newer === undefined) return value;
    return newer.isRaised ? larger(value, newer.value) : newer.value;
  });
  return { ...change, values };
}

/** Returns true if a change of a range cannot keep its row's patches: it deletes the row or lacks a patched column. */
export function overridesPatches({ op }: Change, columns: readonly string[], patched: PatchedValues): boolean {
  return [...patched.keys()].some((name) => op === OP_DELETE || !columns.some((column) => fold(column) === name));
}
