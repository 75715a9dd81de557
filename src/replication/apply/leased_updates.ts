/**
 * Keeps the holder's pending updates when a write without the lease reaches the stream first and removes their row. The
 * holder skips that write, and publishes the rows that it has changed on the other nodes. See docs/internals/lease.md.
 */
import { OP_DELETE } from "../../wire/change.ts";
import type { YieldContext } from "./lease_priority.ts";
import type { Action } from "./precedence.ts";
import type { ExaminedChange } from "./row_lookup.ts";
import { toRow } from "./row_writes.ts";

/** Returns false, with nothing changed, if the change removes no updated row, and `action` can be carried out. */
export function keepLeasedUpdates(
  { tx, local, mapping, source, pending }: Omit<YieldContext, "priority" | "writes">,
  { change, state, write, write: { key } }: ExaminedChange,
  action: Action,
): boolean {
  const mayDisplace = change.op !== OP_DELETE && change.patch === undefined;
  const displaced = (mayDisplace ? local.writer.findConflictingKeys(toRow(local, write)) : [])
    .filter((other) => local.writer.canonicalizeKey(other) !== local.writer.canonicalizeKey(key));
  // The rest of a batch may build on a skipped change.
  const losesKey = action === "withdraw" || tx.updates.isCorrected(local, key);
  const losesUniqueValue = (action === "yield unique value" && state.pending === "patches") ||
    displaced.some((other) => pending.classify(other) === "patches" || tx.updates.isCorrected(local, other));
  if (!losesKey && !losesUniqueValue) return false;
  const seq = losesKey ? pending.readEntries(key).at(-1)?.seq : undefined;
  if (!change.isWithdrawn) tx.conflictRecorder.recordSuperseded(change, key, seq, source, local, mapping);
  for (const corrected of [key, ...displaced]) tx.updates.correct(local, corrected);
  tx.mustCommit = true;
  return true;
}
