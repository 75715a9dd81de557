/**
 * Describes changes that do not identify local rows, because the origin's table has an unrelated key, as conflicts. Gap
 * repair does not always transfer these rows, and may undo the changes on every node, so the conflict log keeps them.
 */
import type { Conflict } from "../../sqlite/metadata/conflicts.ts";
import { type Change, OP_DELETE, OP_UPDATE, type TableChanges } from "../../wire/change.ts";
import { computeRowDigest } from "../../wire/row_digest.ts";
import type { ChangeSource } from "./parked_conflicts.ts";

/**
 * Returns the entry for a skipped change. An upsert is the losing row. For a delete, the key is the winning row. The ID
 * depends only on the row's key, so the log keeps its last change, however many nodes skip it.
 */
export function describeSkippedChange(
  { table, columns, key, fingerprint, affinities }: TableChanges,
  { op, values }: Change,
  source: ChangeSource,
  nodeId: string,
): Conflict {
  const isDelete = op === OP_DELETE;
  const digest = computeRowDigest(isDelete ? values : key.map((column) => values[column]!));
  const pickKey = (all: readonly string[]) => key.map((column) => all[column]!);
  const shape = isDelete
    ? { columns: pickKey(columns), key: [...key.keys()], affinities: pickKey(affinities) }
    : { columns, key, affinities };
  const row: TableChanges = { table, fingerprint, ...shape, changes: [{ op: OP_UPDATE, seq: 0, stamp: 0n, values }] };
  return {
    id: `skipped-${table}-${BigInt.asUintN(64, digest).toString(16)}`,
    time: source.time,
    table,
    kind: "skipped",
    winnerNode: nodeId,
    loserNode: source.origin,
    winner: isDelete ? row : undefined,
    loser: isDelete ? undefined : row,
  };
}
