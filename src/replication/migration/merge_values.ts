/**
 * Decides for each value of a row whether a receiver's pending write or the image wins. The write stands if the image has
 * a value that it started from. See docs/internals/migrations.md#pending-writes.
 */
import type { ClassifiedEntry, LogShape } from "../../sqlite/changelog/change_log.ts";
import { hasCorrectionMark, hasMark } from "../../sqlite/changelog/stamp_marks.ts";
import { OP_MERGED_UPDATE } from "../../sqlite/changelog/update_classifier.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import {
  isIdenticalValue,
  OP_DELETE,
  OP_INSERT,
  type SqlValue,
  toDisplayValue,
  type Values,
} from "../../wire/change.ts";
import { isLarger } from "../../wire/patch.ts";
import { listWritten } from "./late_writes.ts";
import type { OwnRow, OwnRows } from "./own_rows.ts";

/** A row that exists both on this node and in the image. */
export interface RowPair extends OwnRow {
  readonly values: Values;
  readonly cluster: Values;
}

/** This node's value "stands" or is "superseded" without a conflict. If it "wins" or "loses", the loser is logged. */
export type Outcome = "stands" | "superseded" | "wins" | "loses";

interface Trace {
  /** The values that the column had before and after each of its changes. */
  readonly history: readonly SqlValue[];
  readonly changes: number;
  /** False if the first change has no before-image, like that of INSERT OR REPLACE. */
  readonly hasStart: boolean;
}

export class ValueMerge {
  /** For each column, how often the migration changes it in a row. Undefined if no row shows that it does. */
  private readonly migrationChanges: (number | undefined)[] = [];

  /** @param usesLease true if the image may have confirmed values, which a write must not replace unseen */
  constructor(private readonly own: OwnRows, pairs: readonly RowPair[], private readonly usesLease: boolean) {
    // Where both nodes have reached the same values, the changes are the migration's.
    for (const { values, cluster, entries, isNew } of own.repetition === undefined ? [] : pairs) {
      if (isNew || !this.columns.every((column) => isIdenticalValue(values[column]!, cluster[column]!))) continue;
      for (const column of this.columns) {
        const { changes, history, hasStart } = this.trace(entries, column);
        // A value that is back at its start is equal without any migration.
        if (changes === 0 || (hasStart && isIdenticalValue(history[0]!, history.at(-1)!))) continue;
        this.migrationChanges[column] = Math.min(changes, this.migrationChanges[column] ?? Infinity);
      }
    }
  }

  private get columns(): readonly number[] {
    return this.own.patched ?? [...this.own.shape.columns.keys()];
  }

  /** Returns the outcome for each column in which the two rows differ. */
  decideRow(pair: RowPair): Map<number, Outcome> {
    const differing = this.columns.filter((column) => !isIdenticalValue(pair.values[column]!, pair.cluster[column]!));
    return new Map(differing.map((column) => {
      const outcome = this.decideValue(pair, column);
      const correction = outcome === "stands" ? findDoubtfulCorrection(pair.entries, column) : undefined;
      if (correction === undefined) return [column, outcome];
      // Any other value may be one that this node's application has written in place.
      const isRemote = hasMark(correction, "merge") &&
        isIdenticalValue(correction.values[column]!, pair.values[column]!);
      return [column, isRemote ? "loses" : "wins"];
    }));
  }

  private decideValue({ key, values, cluster, entries, isNew, uncaptured }: RowPair, column: number): Outcome {
    const { shape, repetition } = this.own;
    const { history, changes, hasStart } = this.trace(entries, column);
    const isConverted = uncaptured?.includes(column) && this.own.isConverted?.(key, shape.columns[column]!);
    if (isConverted && !history.some((value) => isIdenticalValue(value, cluster[column]!))) return "wins";
    // After a rebuild, a new row can get the ID of a deleted one, and must inherit none of its values.
    if (uncaptured?.includes(column) && entries.some(({ op }) => op === OP_DELETE)) return "wins";
    if (changes === 0) {
      // A key change brings along the values of another row, although its entry does not change them.
      if (entries.some(({ classification }) => classification?.kind === "new row")) return "loses";
      // Older triggers do not show whether such an entry has filled a column that is now back at its default.
      const mayBeCleared = repetition !== undefined && entries.some((entry) => mayWriteUnlogged(shape, entry, column));
      return uncaptured?.includes(column) || mayBeCleared ? "loses" : "superseded";
    }
    if (repetition === undefined) {
      if (history.some((value) => isSameOrConverted(value, cluster[column]!))) return "stands";
      if (shape.merge?.max.includes(fold(shape.columns[column]!)) && isLarger(values[column]!, history[0]!)) {
        return isLarger(values[column]!, cluster[column]!) ? "stands" : "superseded";
      }
      return hasStart || this.usesLease ? "loses" : "wins";
    }
    // The migration's results differ if it generates values or has read outdated ones, or after a later edit.
    const isExplained = changes <= (this.migrationChanges[column] ?? 1);
    const isBackfill = isExplained && repetition.hasWrittenAllRows && this.migrationChanges[column] !== undefined;
    // A later edit may have restored the default, from which the backfill started.
    const isAdded = repetition.added.includes(column) || shape.backfilledThrough.has(column);
    if (isBackfill && isAdded) return "loses";
    if (history.some((value) => isSameOrConverted(value, cluster[column]!))) {
      // If the migration has filled only some rows, either node may have edited this one.
      return isAdded && isExplained && this.migrationChanges[column] !== undefined ? "wins" : "stands";
    }
    const isWholeRow = !isNew && !hasStart && (shape.merge === undefined || entries[0]!.op === OP_MERGED_UPDATE);
    return !isExplained || (isWholeRow && !(isBackfill && entries.length === 1)) ? "wins" : "loses";
  }

  private trace(entries: readonly ClassifiedEntry[], column: number): Trace {
    const { shape, repetition } = this.own;
    const history: SqlValue[] = [];
    let [changes, unloggedChanges, hasStart] = [0, 0, true];
    let previous: SqlValue | undefined;
    for (const entry of entries.filter(({ op }) => op !== OP_DELETE)) {
      const { op, before, values } = entry;
      const old = before !== undefined ? before[column] : op === OP_INSERT ? undefined : previous;
      previous = values[column]!;
      if (old !== undefined && isIdenticalValue(old, previous)) continue;
      if (isLogged(shape, entry, column)) {
        // An added column's value is logged again when an entry of older triggers is acknowledged without it.
        if (unloggedChanges === 0 || !isIdenticalValue(history.at(-1)!, previous)) changes++;
      } else if (old === undefined && repetition === undefined) continue;
      else {
        // All entries of older triggers show an added column's last value. Only one that changes nothing else has
        // certainly written it.
        if (mayWriteUnlogged(shape, entry, column)) unloggedChanges++;
        changes = Math.max(1, unloggedChanges);
      }
      if (history.length === 0) hasStart = old !== undefined;
      history.push(...old === undefined ? [] : [old], previous);
    }
    return { history, changes, hasStart };
  }
}

/**
 * Returns a column's last change if it only repeats another node's value, after a whole row that is still pending.
 * The image may then have the former value because an earlier whole row has landed, or because it was written again.
 */
function findDoubtfulCorrection(entries: readonly ClassifiedEntry[], column: number): ClassifiedEntry | undefined {
  const last = entries.findLast((entry) => listWritten(entry).includes(column));
  if (last === undefined || !hasCorrectionMark(last)) return undefined;
  return entries.some(({ seq, classification }) => seq < last.seq && classification?.kind !== "patch")
    ? last
    : undefined;
}

function isLogged({ backfilledThrough }: LogShape, { seq }: ClassifiedEntry, column: number): boolean {
  return seq > (backfilledThrough.get(column) ?? 0);
}

/** Returns true if an entry's trigger lacked the column, and the entry has changed no column that the trigger had. */
function mayWriteUnlogged(shape: LogShape, entry: ClassifiedEntry, column: number): boolean {
  return [column, ...listWritten(entry)].every((one) => !isLogged(shape, entry, one));
}

/** A column's new type turns 5 into '5' or 5.0, which is no change of the value. */
function isSameOrConverted(a: SqlValue, b: SqlValue): boolean {
  if (typeof a === typeof b || a === null || b === null) return isIdenticalValue(a, b);
  return String(toDisplayValue(a)) === String(toDisplayValue(b));
}
