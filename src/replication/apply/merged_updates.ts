/**
 * Merges remote changes into rows whose pending updates change a UNIQUE value, for one apply transaction. Such an update
 * is published as a whole row, so this node logs a correction that repeats the values which that row overwrites.
 * A device does the same for the conversions of a migration that it holds back. See docs/internals/merge.md.
 */
import { getOrCreate } from "../../core/maps.ts";
import { findBoundColumns } from "../../sqlite/catalog/merge_rules.ts";
import type { Table } from "../../sqlite/catalog/introspect.ts";
import { isAllZeros } from "../../sqlite/changelog/blob_zeros.ts";
import { hasCorrectionMark } from "../../sqlite/changelog/stamp_marks.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { EntryRange } from "../../sqlite/install/migration_entries.ts";
import { rejectRowErrors } from "../../sqlite/writer/row_rejection.ts";
import { isIdenticalValue, type Key, OP_UPDATE, type SqlValue, type Values } from "../../wire/change.ts";
import { ASSIGN } from "../../wire/patch.ts";
import type { ConflictRecorder } from "./conflict_recorder.ts";
import type { PendingRows, PendingUpdate } from "./pending_rows.ts";
import type { PendingUpdates } from "./pending_updates.ts";
import type { ChangeOrigin } from "./precedence.ts";
import type { ExaminedChange } from "./row_lookup.ts";
import type { LocalTable, WriteTarget } from "./table_mapping.ts";

/** The entries that a device's held migration has logged, by folded table name. */
export type Conversions = ReadonlyMap<string, EntryRange>;

/** The parts of the apply transaction that a merge uses. */
interface MergeContext {
  /** Set on every device with a local schema, because corrections can outlast the hold. */
  readonly conversions?: Conversions | undefined;
  readonly isMergeGateOpen: boolean;
  readonly conflictRecorder: ConflictRecorder;
  readonly updates: PendingUpdates;
  getPendingRows(local: LocalTable): PendingRows | undefined;
}

/** A row whose pending entries overwrite columns that the application has not changed. */
interface MergedRow {
  readonly local: LocalTable;
  readonly key: Key;
  readonly updates: readonly PendingUpdate[];
  /** The remote values to write and publish, by column. */
  readonly taken: Map<number, SqlValue>;
  /** The former values of columns that were added after the entries. Apply writes to those at once. */
  readonly added: Map<number, SqlValue>;
}

/** What happens to a remote value that differs from the local one. */
type Outcome =
  | "taken"
  /** It replaces a value that may be newer, such as that of a correction, which is therefore logged. */
  | "taken in doubt"
  | "lost"
  /** The remote change has only repeated the value that this node has replaced, or another rule keeps it. */
  | "ignored";

const boundColumns = new WeakMap<Table, readonly (readonly number[])[]>();

export class MergedUpdates {
  private readonly rows = new Map<string, MergedRow>();

  constructor(private readonly tx: MergeContext) {}

  /** True if the transaction must end before it reads back an entry, whose correction does not exist yet. */
  get hasRows(): boolean {
    return this.rows.size > 0;
  }

  /**
   * Takes the values of an applied change that pending entries hide without need, and records those that conflict.
   * Returns the columns that the application has written, or undefined, with nothing changed, if the ordinary conflict
   * applies.
   */
  merge(
    examined: ExaminedChange,
    target: Omit<WriteTarget, "kind">,
    pending: PendingRows,
    source: ChangeOrigin,
  ): readonly number[] | undefined {
    const { local, mapping } = target;
    const { change, unpatched: { key, carried, values }, unsetColumns } = examined;
    const row = this.findRow(examined, local, pending, source);
    const stored = row && local.writer.read(key);
    if (row === undefined || stored === undefined) return undefined;
    for (const column of unsetColumns ?? []) if (!row.added.has(column)) row.added.set(column, stored[column]!);
    const current = overlay(stored, row.taken);
    const remote = local.writer.mergeRow(current, carried, values) as SqlValue[];
    const differs = (column: number) =>
      !isIdenticalValue(remote[column]!, current[column]!) && !local.table.keyIndexes.includes(column);
    const isAssigned = (column: number) =>
      change.patch?.[mapping.carried.valueIndexes[mapping.carried.columns.indexOf(column)]!] === ASSIGN;
    const mayBeOutdated = change.patch === undefined || hasCorrectionMark(change);
    const converted = this.tx.conversions?.get(fold(local.table.name));
    const losers = new Map<number, SqlValue>();
    for (const group of getOrCreate(boundColumns, local.table, () => findBoundColumns(local.table))) {
      const columns = group.filter(differs);
      if (columns.length === 0) continue;
      let outcome = decideGroup(row.updates, group, columns, remote, mayBeOutdated, converted);
      if (local.log.maxColumns.includes(group[0]!)) {
        outcome = isAssigned(group[0]!) || local.log.sumColumns.includes(group[0]!) ? "lost" : "ignored";
      }
      // A correction of a UNIQUE value would be another whole row, which could displace the value's next holder.
      if (outcome !== "ignored" && group.some((column) => local.uniqueInputs.has(column))) outcome = "lost";
      if (outcome === "taken" || outcome === "taken in doubt") {
        outcome = decideBlobs(row, stored, columns, change.patch === undefined) ?? outcome;
      }
      for (const column of columns) {
        if (outcome === "lost") losers.set(column, remote[column]!);
        if (outcome === "taken in doubt") losers.set(column, current[column]!);
        if (outcome === "taken" || outcome === "taken in doubt") row.taken.set(column, remote[column]!);
      }
    }
    if (losers.size > 0) this.recordLosers(examined, target, row, overlay(stored, row.taken), losers, source);
    return row.updates.flatMap(({ changed, isCorrection }) => isCorrection ? [] : changed);
  }

  /** Writes the taken values. Until now, the tables have had to match the entries that are in the change logs. */
  finish(): void {
    const { tx } = this;
    for (const { local, local: { table, writer }, key, taken, added } of this.rows.values()) {
      const stored = writer.read(key);
      // A later change has withdrawn the updates.
      if (stored === undefined || (tx.getPendingRows(local)?.classify(key) ?? "none") === "none") continue;
      const [former, values] = [overlay(stored, added), overlay(stored, taken)];
      const columns = [...taken.keys()].filter((column) => !isIdenticalValue(values[column]!, former[column]!));
      if (columns.length === 0) continue;
      rejectRowErrors(table.name, () => writer.updateExisting({ columns, valueIndexes: columns }, values, key));
      for (const column of columns) tx.updates.addToPatch(local, key, column, former[column]!, true);
    }
  }

  private findRow(
    { kind, state, write: { key } }: ExaminedChange,
    local: LocalTable,
    pending: PendingRows,
    source: ChangeOrigin,
  ): MergedRow | undefined {
    // The pending entries may build on a parked change, or on later ones.
    const isUnseen = source.kind === "snapshot" ? !source.isSeen : source.kind !== "own" && source.kind !== "parked";
    const setsValues = kind === "insert" || kind === "update" || kind === "patch";
    const hasUpdates = state.pending === "update" || state.pending === "patches";
    const { conversions } = this.tx;
    if (!isUnseen || !setsValues || !hasUpdates) return undefined;
    if (local.table.uniques.length === 0 && conversions === undefined) return undefined;
    // The lease decides by its own rules.
    if (source.isHolder || source.priority !== undefined) return undefined;
    if (!this.tx.isMergeGateOpen) return undefined;
    const name = `${local.table.name}\n${local.writer.canonicalizeKey(key)}`;
    if (!this.rows.has(name)) {
      const updates = pending.readUpdates(key);
      const isConverted = conversions?.has(fold(local.table.name));
      if (updates?.some(({ isWhole, isCorrection }) => isWhole || isCorrection || isConverted)) {
        this.rows.set(name, { local, key, updates, taken: new Map(), added: new Map() });
      }
    }
    return this.rows.get(name);
  }

  /** The two rows of the record differ only in the lost values, so that a restore sets only those. */
  private recordLosers(
    { change }: ExaminedChange,
    { local, mapping }: Omit<WriteTarget, "kind">,
    { key, updates }: MergedRow,
    winner: Values,
    losers: ReadonlyMap<number, SqlValue>,
    source: ChangeOrigin,
  ): void {
    const [loser, values] = [overlay(winner, losers), [...change.values]];
    mapping.carried.columns.forEach((column, i) => values[mapping.carried.valueIndexes[i]!] = loser[column]!);
    const remoteOp = source.kind === "snapshot" && !local.table.assignedKey ? OP_UPDATE : change.op;
    // The entry names the record. A correction may be new when an interrupted resync repeats the change.
    const { seq } = updates.findLast(({ isCorrection }) => !isCorrection || source.kind !== "snapshot") ??
      updates.at(-1)!;
    const rival = { remoteOp, localOp: OP_UPDATE, seq, row: winner } as const;
    this.tx.conflictRecorder.recordConflict({ ...change, values }, key, rival, source, local, mapping);
  }
}

/**
 * @param group columns that share constraints, and must therefore come from one node
 * @param columns those of them in which the remote row differs
 * @param mayBeOutdated true for a whole row or a correction, whose values the remote application may not have written
 * @param converted the entries of a migration that the remote node has yet to run, and will then repeat
 */
function decideGroup(
  updates: readonly PendingUpdate[],
  group: readonly number[],
  columns: readonly number[],
  remote: Values,
  mayBeOutdated: boolean,
  converted: EntryRange | undefined,
): Outcome {
  const all = updates.filter(({ changed }) => changed.some((column) => group.includes(column)));
  // A correction that follows the application's write has already replaced it.
  const writes = all.at(-1)?.isCorrection ? all.slice(all.findLastIndex((one) => !one.isCorrection) + 1) : all;
  const [oldest] = writes;
  if (oldest === undefined) return "taken";
  const isOld = mayBeOutdated && columns.every((column) => isIdenticalValue(remote[column]!, oldest.before[column]!));
  if (writes.some(({ isCorrection }) => !isCorrection)) {
    if (isOld) return "ignored";
    const isConversion = converted && writes.length === 1 && oldest.seq > converted.after &&
      oldest.seq <= converted.through;
    return isConversion ? "taken in doubt" : "lost";
  }
  // Once this node's whole row is in the stream, other nodes can repeat its outdated values.
  const hasLanded = !updates.some(({ isWhole, seq }) => isWhole && seq < oldest.seq);
  if (!mayBeOutdated) return "taken";
  return isOld && hasLanded ? "lost" : "taken in doubt";
}

/**
 * No entry shows that the application has written a blob in place, so its contents are never replaced without a record.
 * Returns undefined if the columns have no such contents.
 * @param isWhole true if the remote change is a whole row, which may only repeat the old contents
 */
function decideBlobs(
  { local, key, updates, taken }: MergedRow,
  stored: Values,
  columns: readonly number[],
  isWhole: boolean,
): Outcome | undefined {
  const filled = columns.filter((column) => {
    const value = stored[column];
    return !taken.has(column) && value instanceof Uint8Array && !isAllZeros(value);
  });
  if (filled.length === 0) return undefined;
  // The contents that a correction has set were streamed on another node, which may continue.
  const isStreamedHere = (column: number) =>
    local.blobs.readWatch(key, column) !== undefined && !updates.some(({ changed }) => changed.includes(column));
  return isWhole || filled.some(isStreamedHere) ? "lost" : "taken in doubt";
}

function overlay(row: Values, cells: ReadonlyMap<number, SqlValue>): SqlValue[] {
  return row.map((value, column) => cells.has(column) ? cells.get(column)! : value);
}
