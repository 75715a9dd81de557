/** Answers questions about one table's pending entries, by row, for the duration of an apply transaction. */
import type { ClassifiedEntry } from "../../sqlite/changelog/change_log.ts";
import type { FlushAcks } from "../../sqlite/changelog/pending_index.ts";
import { hasCorrectionMark } from "../../sqlite/changelog/stamp_marks.ts";
import { OP_MERGED_UPDATE } from "../../sqlite/changelog/update_classifier.ts";
import { isAutoincrement } from "../../sqlite/metadata/id_partitions.ts";
import { type Change, isIdenticalValue, type Key, type SqlValue } from "../../wire/change.ts";
import { KEEP, type PatchedColumn, type PatchedColumns } from "../../wire/patch.ts";
import type { RowState } from "./precedence.ts";
import type { LocalTable } from "./table_mapping.ts";

/** Changes that are newer than the change being applied: pending entries or later parked changes. */
export interface NewerChanges {
  /**
   * Returns the columns that the newest change to a row does not set, or undefined if no newer change replaces or
   * deletes the row.
   */
  findUnsetColumns(key: Key): readonly number[] | undefined;
  /** Returns what the patches after that change set, or undefined if there are none. */
  findPatchedColumns(key: Key): PatchedColumns | undefined;
  /** Returns true if a newer upsert has one of the UNIQUE values of `row`, which is in table column order. */
  hasUniqueValueOf(row: readonly (SqlValue | undefined)[]): boolean;
}

/** A row with this many pending whole-row updates is not merged, because each transaction would have to read them. */
const MAX_MERGED_UPDATES = 1_000;

export interface PendingUpdate {
  readonly seq: number;
  readonly before: readonly SqlValue[];
  readonly changed: readonly number[];
  /** True if it is published as a whole row. */
  readonly isWhole: boolean;
  /** True if it repeats other nodes' values. See merged_updates.ts. */
  readonly isCorrection: boolean;
}

export class PendingRows implements NewerChanges {
  /** The last result of `findWholeEntry`, which one change needs repeatedly. */
  private lastLookup: { readonly key: Key; readonly seq: number | undefined } | undefined;

  /** The write lock must be held, so that no entries are added. */
  constructor(private readonly local: LocalTable, private readonly flushAcks: FlushAcks) {
    // With a complete index, a row that is missing from it is known not to be pending.
    while (!local.pending.indexNextBatch()) continue;
  }

  /** Returns false once the transaction has acknowledged all entries. */
  hasEntries(): boolean {
    return this.flushAcks() !== Infinity;
  }

  /** Returns the newest entry that replaces or deletes the row. */
  findWholeEntry(key: Key): number | undefined {
    if (this.lastLookup?.key !== key) {
      this.lastLookup = { key, seq: this.local.pending.findNewestEntry(key, this.flushAcks) };
    }
    return this.lastLookup.seq;
  }

  findNewestPatch(key: Key): number | undefined {
    const { pending } = this.local;
    if (!pending.mayHaveUpdates) return undefined;
    return findHighest(pending.findPatchedColumns(key, this.flushAcks)) ?? pending.findEmptyPatch(key, this.flushAcks);
  }

  classify(key: Key): RowState["pending"] {
    if (this.findWholeEntry(key) === undefined) return this.findNewestPatch(key) === undefined ? "none" : "patches";
    const { pending } = this.local;
    const isUpdate = pending.mayHaveUpdates && pending.findNewestUnconditional(key, this.flushAcks) === undefined;
    return isUpdate ? "update" : "insert or delete";
  }

  findUnsetColumns(key: Key): readonly number[] | undefined {
    const seq = this.findWholeEntry(key);
    const added = seq === undefined ? undefined : this.local.log.columnsAddedAfter(seq);
    if (added === undefined || added.length === 0) return added;
    const patched = this.findPatchedColumns(key);
    return added.filter((column) => patched?.get(column)?.isRaised !== false);
  }

  findPatchedColumns(key: Key): PatchedColumns | undefined {
    const { pending, log } = this.local;
    if (!pending.mayHaveUpdates) return undefined;
    let patched: Map<number, PatchedColumn> | undefined;
    for (const { column, seq, isRaised } of pending.findPatchedColumns(key, this.flushAcks)) {
      if (seq <= (this.findWholeEntry(key) ?? 0)) continue;
      const [entry] = log.read(seq - 1, seq, 1);
      (patched ??= new Map()).set(column, { value: entry!.values[column]!, isRaised });
    }
    return patched;
  }

  hasUniqueValueOf(row: readonly (SqlValue | undefined)[], afterSeq = 0): boolean {
    return this.local.pending.holdsUniqueOf(row, this.flushAcks, afterSeq);
  }

  /**
   * Returns the newest patch that overrides a value that the change has changed. A whole row or a correction has not
   * changed a column that still has the value that this node replaced.
   * @param cells the change's values that differ from the patched ones, by column
   */
  findOverridingPatch(change: Change, key: Key, cells: ReadonlyMap<number, SqlValue>): number | undefined {
    if (cells.size === 0) return undefined;
    const { pending, log } = this.local;
    const isWritten = change.patch !== undefined && !hasCorrectionMark(change);
    return findHighest(
      pending.findPatchedColumns(key, this.flushAcks).filter(({ column }) => {
        if (isWritten || !cells.has(column)) return cells.has(column);
        const oldest = pending.findOldestAssignment(key, column, this.flushAcks());
        const [entry] = log.readEntries(oldest - 1, oldest);
        return entry?.before === undefined || !isIdenticalValue(entry.before[column]!, cells.get(column)!);
      }),
    );
  }

  /**
   * Returns true if the row's first entry shows that the application has had each value of a snapshot's row, or if the
   * table still has it. Deletes, replacements and updates under row merge log no earlier values.
   * @param row in table column order
   */
  hasSeen(key: Key, row: readonly (SqlValue | undefined)[]): boolean {
    const { pending, log, writer, table } = this.local;
    const [seq] = pending.mayHaveUpdates ? pending.listEntries(key, this.flushAcks) : [];
    const [first] = seq === undefined ? [] : log.readEntries(seq - 1, seq);
    const isIn = (known: Key | undefined, column: number) =>
      known && isIdenticalValue(known[column]!, row[column] ?? null);
    const unseen = [...row.keys()].filter((column) =>
      !table.keyIndexes.includes(column) && !isIn(first?.before, column)
    );
    const current = unseen.length > 0 ? writer.read(key) : undefined;
    const isRaised = (column: number) => log.maxColumns.includes(column) && !log.sumColumns.includes(column);
    return unseen.every((column) => current !== undefined && (isRaised(column) || isIn(current, column)));
  }

  /** See `RowState.mayBeOtherRecord`. Updates that only raise `--max` columns are exempt: the larger value wins anyway. */
  mayBeOtherRecord(key: Key): boolean {
    const { table, pending } = this.local;
    if (!table.assignedKey || !pending.mayHaveUpdates) return false;
    const assigns = this.findWholeEntry(key) !== undefined ||
      pending.findPatchedColumns(key, this.flushAcks).some(({ isRaised }) => !isRaised);
    return assigns && !isAutoincrement(table);
  }

  /** Returns the row's entries that are not withdrawn, oldest first. */
  readEntries(key: Key): ClassifiedEntry[] {
    const { pending, log } = this.local;
    return pending.listEntries(key, this.flushAcks).flatMap((seq) => [...log.readEntries(seq - 1, seq)]);
  }

  /**
   * Returns a row's whole-row updates, and the first and last patch of each column, oldest first. Returns undefined if it
   * is unknown what one of them has changed.
   */
  readUpdates(key: Key): PendingUpdate[] | undefined {
    const { pending, log } = this.local;
    const wholeRows = pending.listWholeRows(key, MAX_MERGED_UPDATES, this.flushAcks);
    if (wholeRows.length === MAX_MERGED_UPDATES) return undefined;
    const patches = pending.findPatchedColumns(key, this.flushAcks)
      .flatMap(({ column, seq }) => [pending.findOldestAssignment(key, column, this.flushAcks()) || seq, seq]);
    const entries = [...new Set([...wholeRows, ...patches])].sort((a, b) => a - b)
      .flatMap((seq) => [...log.readEntries(seq - 1, seq)]).filter(({ op }) => op === OP_MERGED_UPDATE);
    const updates: PendingUpdate[] = [];
    for (const { seq, stamp, before, values, classification } of entries) {
      if (before === undefined) return undefined;
      const changed = [...values.keys()].filter((column) =>
        classification?.kind === "patch"
          ? classification.patch[column] !== KEEP
          : !isIdenticalValue(before[column]!, values[column]!)
      );
      updates.push({
        seq,
        before,
        changed,
        isWhole: wholeRows.includes(seq),
        isCorrection: hasCorrectionMark({ stamp }),
      });
    }
    return updates;
  }

  /** Call this after withdrawing entries. */
  forgetLookup(): void {
    this.lastLookup = undefined;
  }

  /** Returns the row's updates in order to withdraw them, which changes the result of later lookups. */
  takeUpdates(key: Key): { patches: ReadonlySet<number>; wholeRows: ReadonlySet<number> } {
    this.forgetLookup();
    return this.local.pending.listUpdates(key, this.flushAcks);
  }
}

function findHighest(patches: readonly { readonly seq: number }[]): number | undefined {
  return patches.length === 0 ? undefined : Math.max(...patches.map(({ seq }) => seq));
}
