/**
 * Applies changes to one table. Each change passes through the same steps, whatever its origin:
 *
 * 1. Map its values to the local columns and look up the row's local state (row_lookup.ts).
 * 2. Decide on an action and a conflict (precedence.ts).
 * 3. Write (row_writes.ts).
 * 4. Record the conflict (conflict_recorder.ts).
 *
 * A change to a row that nothing newer concerns goes directly to step 3. See docs/internals/replication.md.
 */
import { rejectRowErrors } from "../../sqlite/writer/row_rejection.ts";
import { type Change, type Key, OP_DELETE, OP_INSERT } from "../../wire/change.ts";
import { BlobGuard } from "./blob_guard.ts";
import type { LostUpdates } from "./conflict_recorder.ts";
import { YieldingEntries } from "./lease_priority.ts";
import { keepLeasedUpdates } from "./leased_updates.ts";
import { assertNoSilentLoss } from "./losers.ts";
import type { ParkedChange, PatchFinder } from "./parked_conflicts.ts";
import type { LaterParkedChanges } from "./parked_lookahead.ts";
import type { PendingRows } from "./pending_rows.ts";
import { type Action, type ChangeOrigin, type Conflict, decide, hasWholeEntry } from "./precedence.ts";
import { type ExaminedChange, RowLookup } from "./row_lookup.ts";
import { RowWrites, toRow } from "./row_writes.ts";
import {
  type ColumnMapping,
  extractKey,
  type LocalTable,
  translateChanges,
  type WriteTarget,
} from "./table_mapping.ts";
import type { ApplyTransaction } from "./transaction.ts";
import { requireCaptured } from "./uncaptured_index_rows.ts";
import type { GapGuard } from "./uncaptured_writes.ts";
import { guardUndo } from "./undo_guard.ts";
import { omitReplacedRows } from "./sums.ts";

/** The context of changes that were parked. */
export interface ParkedContext {
  /** True if this node made the changes. */
  readonly isLocal: boolean;
  /** The later parked changes that take precedence. */
  readonly later: LaterParkedChanges | undefined;
  readonly findLaterPatch: PatchFinder | undefined;
}

/**
 * Applies changes in order.
 * @throws RowRejectedError if the table rejects a row
 */
export function applyChanges(
  tx: ApplyTransaction,
  received: readonly ParkedChange[],
  target: WriteTarget,
  origin: ChangeOrigin,
  parked?: ParkedContext,
): void {
  requireCaptured(tx, received, target, origin);
  const { local, mapping: receivedMapping } = target;
  rejectRowErrors(local.table.name, () => {
    const { changes, mapping } = translateChanges(received, receivedMapping);
    for (const change of receivedMapping.translator === undefined ? [] : received) {
      if (change.omitted !== undefined) tx.conflictRecorder.recordIncomplete(change, origin, local, receivedMapping);
    }
    guardUndo(tx, changes, local, mapping);
    const blobs = new BlobGuard(tx, changes, local, mapping, origin);
    const pipeline = new Pipeline(tx, local, mapping, origin, parked, blobs, changes);
    local.writer.withKeys(() => changes.map((change) => extractKey(change, mapping)), () => {
      if (local.log.sumColumns.length === 0) pipeline.run(changes);
      else pipeline.runWithSums(changes);
    });
    blobs.finish();
    if (parked?.isLocal) tx.updates.checkReapplied(changes, local, mapping);
    tx.changes += changes.length;
  });
  // This node's own parked changes were counted as outgoing when they were acknowledged.
  if (parked === undefined || origin.kind !== "own") tx.rowCounters.count("in", local.table.name, received.length);
  tx.writtenTables.add(local.table.name);
}

/**
 * Writes whole rows and deletes without regard to pending entries.
 * @throws RowRejectedError if the table rejects a row
 */
export function overwriteRows(changes: readonly Change[], local: LocalTable, mapping: ColumnMapping): void {
  const writes = new RowWrites(local, mapping, { newer: () => undefined, byConstraint: mapping.displaces });
  const keys = changes.map((change) => extractKey(change, mapping));
  changes.forEach((change, index) => writes.queue(change, keys[index]!));
  rejectRowErrors(local.table.name, () => local.writer.withKeys(() => keys, () => writes.flush()));
}

class Pipeline {
  /** Undefined if the table has no pending entries. */
  private readonly pending: PendingRows | undefined;
  private readonly lookup: RowLookup;
  private readonly writes: RowWrites;
  /** Set if pending entries yield to these changes. */
  private readonly yielding: YieldingEntries | undefined;
  /** Set if the table has a capture gap. */
  private readonly guard: GapGuard | undefined;
  /** The updates that inserts have withdrawn. */
  private readonly replaced: LostUpdates[] = [];
  /** The displaced rows that have parked local patches. */
  private readonly displaced: { readonly key: Key; readonly lost: LostUpdates }[] = [];

  constructor(
    private readonly tx: ApplyTransaction,
    private readonly local: LocalTable,
    private readonly mapping: ColumnMapping,
    private readonly origin: ChangeOrigin,
    private readonly parked: ParkedContext | undefined,
    blobs: BlobGuard,
    changes: readonly Change[],
  ) {
    const pending = this.pending = tx.getPendingRows(local);
    this.guard = tx.uncaptured.createGuard(tx, local, origin);
    const batch = origin.kind === "remote" ? changes : [];
    this.lookup = new RowLookup(local, mapping, tx.updates, pending, parked?.later, batch);
    this.writes = new RowWrites(local, mapping, {
      newer: (key) => pending?.findUnsetColumns(key),
      isUnclaimed: (row) => !pending?.hasUniqueValueOf(row),
      byConstraint: mapping.displaces,
      onDisplace: (key, winner) => {
        this.guard?.checkDisplacement(key, winner);
        blobs.checkDisplacement(key, winner);
        this.recordDisplacedPatches(key, winner);
      },
      onReset: (loser, winner) =>
        tx.conflictRecorder.recordLostUpdates("update/update", { winner, loser }, origin, local),
    }, parked?.later);
    const { priority } = origin;
    this.yielding = pending && priority &&
      new YieldingEntries({ tx, local, mapping, source: origin, priority, pending, writes: this.writes });
  }

  runWithSums(changes: readonly ParkedChange[]): void {
    const { tx, local, mapping, pending } = this;
    const nameRow = (change: Change) => local.writer.canonicalizeKey(extractKey(change, mapping));
    const hasAllColumns = mapping.carried.columns.length === local.table.columns.length;
    tx.sums.track({ local, mapping, pending }, changes, this.origin, (rows) => {
      // The delete of a REPLACE would conflict, although only a count has changed.
      const isSummed = (a: Change, b: Change) => hasAllColumns && rows.has(nameRow(a)) && nameRow(a) === nameRow(b);
      tx.conflictRecorder.whileSumming(rows, () => this.run(omitReplacedRows(changes, isSummed)));
    });
  }

  run(changes: readonly ParkedChange[]): void {
    const { local, mapping, lookup, writes, guard } = this;
    const mayDisplaceLeased = this.origin.isHolder && local.table.uniques.length > 0 && local.pending.mayHaveUpdates;
    for (const change of changes) {
      const key = extractKey(change, mapping);
      if (guard !== undefined && this.applyInCaptureGap(change, key, guard)) continue;
      if (mayDisplaceLeased || !lookup.isUncontested(change, key)) this.applyContested(change, key);
      else writes.queue(change, key, change.patch === undefined ? undefined : lookup.mapPatch(change.patch).carried);
    }
    writes.flush();
    this.settleLostUpdates();
  }

  private applyContested(change: ParkedChange, key: Key): void {
    this.writes.flush();
    const examined = this.lookup.examine(change, key);
    const { tx, local, origin } = this;
    if (origin.kind === "remote" && examined.state.pending !== "none") {
      tx.conflictRecorder.recordContested(local, this.lookup.findContestedCells(change, key), origin);
    }
    const state = this.guard?.isUncapturedInsert(key) ? { ...examined.state, mayBeOtherRecord: true } : examined.state;
    const isSeen = this.isSeen(examined);
    const { action, conflict } = decide(examined.kind, origin.kind, state, isSeen);
    if (this.applyLeasePriority(change, examined, action)) return;
    const logged = tx.conflictRecorder.total;
    // The record of lost updates shows the local row and its entries, which the write removes.
    if (conflict === "updates lost") this.record(conflict, examined);
    this.write(action, examined);
    const mayMerge = (action === "write" || action === "keep newer and raise") && this.guard === undefined;
    const written = mayMerge && this.pending !== undefined
      ? tx.merges.merge(examined, { local, mapping: this.mapping }, this.pending, origin)
      : undefined;
    if (written === undefined && conflict !== "updates lost" && conflict !== undefined) this.record(conflict, examined);
    assertNoSilentLoss(tx.conflictRecorder.total > logged || !this.losesRow(action, examined, isSeen));
    // This comes last, because the record must show the values that this node will publish.
    if (action === "keep newer" || action === "keep newer and raise") {
      this.writes.writeUnsetColumns(
        examined.write,
        examined.unsetColumns!.filter((column) => !written?.includes(column)),
      );
    }
    if (action === "withdraw") this.applyContested(change, key);
  }

  /** Lets the lease holder's side win, whichever side that is. Returns false if the ordinary decision stands. */
  private applyLeasePriority(change: ParkedChange, examined: ExaminedChange, action: Action): boolean {
    const { tx, local, mapping, pending, origin: source } = this;
    const holder = source.isHolder && pending && { tx, local, mapping, source, pending };
    if (holder && keepLeasedUpdates(holder, examined, action)) return true;
    return action !== "withdraw" && this.yielding?.yieldTo(change, examined) === true;
  }

  /**
   * Applies a change to a table that was written without triggers, and logs the values that the change replaces.
   * Returns false, without applying it, if the change needs no such care.
   */
  private applyInCaptureGap(change: ParkedChange, key: Key, guard: GapGuard): boolean {
    const { tx: { conflictRecorder: recorder }, local, mapping, origin } = this;
    // This node's own range replaces nothing, and may cover a whole import.
    if (change.seq === 0 && origin.kind === "own" && this.parked === undefined) {
      if (change.op === OP_INSERT) guard.rows.settle(key);
      return false;
    }
    const [before, logged] = [local.writer.read(key), recorder.total];
    this.applyContested(change, key);
    if (before === undefined && recorder.total === logged && guard.isLostUpdate(change, key)) {
      recorder.recordIncomplete(change, origin, local, mapping, "update/delete");
    }
    guard.checkChange(change, key, before);
    return true;
  }

  /** Deals with the local updates whose fate depends on all of the changes. */
  private settleLostUpdates(): void {
    const { tx, local, mapping } = this;
    for (const lost of this.replaced) tx.updates.settleReplaced(local, mapping, lost);
    // The parked patches still take effect if one of the changes has brought their row back.
    for (const { lost } of this.displaced.filter(({ key }) => local.writer.read(key) === undefined)) {
      tx.conflictRecorder.recordLostUpdates("displaced", lost, this.origin, local);
    }
  }

  /** A snapshot does not show which of its rows are newer than the entries, so a row that may be newer is logged. */
  private isSeen({ change, state, write: { key } }: ExaminedChange): boolean {
    const { origin, local: { writer }, mapping: { carried } } = this;
    if (origin.kind !== "snapshot" || change.op === OP_DELETE) return false;
    if (origin.isSeen || !hasWholeEntry(state)) return origin.isSeen === true;
    return this.pending!.hasSeen(key, writer.mergeRow(undefined, carried, change.values));
  }

  /** Returns true if the table shows that an action has cost either side its whole row. */
  private losesRow(action: Action, { kind, write: { key } }: ExaminedChange, isSeen: boolean): boolean {
    const { origin, local: { writer } } = this;
    if (action === "write" || (origin.kind !== "remote" && origin.kind !== "snapshot")) return false;
    if (action === "withdraw") return kind === "delete" && writer.read(key) !== undefined;
    return (kind === "insert" || kind === "update") && !isSeen && writer.read(key) === undefined;
  }

  private write(action: Action, examined: ExaminedChange): void {
    const { tx, local, mapping, writes } = this;
    const { change, write, write: { key } } = examined;
    if (examined.mustRepublish) tx.updates.republish(local.table, key);
    // A later parked patch may change a UNIQUE value, but not before this row has displaced its holder.
    if (examined.isPatched && change.patch === undefined && this.parked?.later !== undefined) {
      writes.displaceOthers({ ...write, carried: mapping.carried, values: change.values });
    }
    switch (action) {
      case "write":
      case "delete":
        return writes.write(write);
      case "withdraw":
        return this.withdrawUpdates(examined);
      case "keep newer and raise":
        tx.updates.raise(local, mapping, change, key, this.pending!.findWholeEntry(key)!);
        /* falls through */
      case "keep newer":
        return writes.displaceOthers(write);
      case "yield unique value":
        writes.displaceOthers(write);
        return void local.writer.remove(key);
      case "displace others":
        return writes.displaceOthers(write);
      case "ignore":
        return;
    }
  }

  /**
   * A delete removes patches, so that they cannot reach a new row with the same key. An insert only marks them, because
   * the new row must be restored if they are already in flight. So does a delete in a table with `--sum`, whose accounts
   * already include them.
   */
  private withdrawUpdates(examined: ExaminedChange): void {
    const { tx, local: { log } } = this;
    const isDelete = examined.change.op === OP_DELETE;
    if (!isDelete) this.replaced.push(this.describeLostUpdates(examined));
    const { patches, wholeRows } = this.pending!.takeUpdates(examined.write.key);
    for (const seq of wholeRows) log.withdraw(seq);
    if (isDelete && log.sumColumns.length === 0) tx.discardEntries(log, [...patches]);
    else for (const seq of patches) log.withdrawPatch(seq);
    tx.mustCommit = tx.updates.hasWithdrawn = true;
  }

  private record(conflict: Conflict, examined: ExaminedChange): void {
    const { tx: { conflictRecorder: recorder }, local, mapping, origin } = this;
    const { change, write: { key } } = examined;
    switch (conflict) {
      case "superseded":
        return recorder.recordSuperseded(change, key, this.pending!.findWholeEntry(key), origin, local, mapping);
      case "overridden":
        return recorder.recordSuperseded(change, key, examined.overridingPatch, origin, local, mapping);
      case "displaced":
        if (examined.isPatched) this.recordYieldedPatches(examined);
        return recorder.recordSuperseded(change, key, undefined, origin, local, mapping);
      case "row missing": {
        const rival = { remoteOp: change.op, localOp: OP_DELETE, seq: undefined, row: undefined } as const;
        return recorder.recordConflict(change, key, rival, origin, local, mapping);
      }
      case "parked rival":
        return recorder.recordConflict(change, key, change.rival!, origin, local, mapping);
      case "incomplete":
        return recorder.recordIncomplete(change, origin, local, mapping);
      case "updates lost": {
        const kind = change.op === OP_DELETE ? "update/delete" : "update/update";
        return recorder.recordLostUpdates(kind, this.describeLostUpdates(examined), origin, local);
      }
    }
  }

  private describeLostUpdates({ change: { op, values }, write: { key } }: ExaminedChange): LostUpdates {
    const { local: { writer }, mapping: { carried }, pending } = this;
    const winner = op === OP_DELETE ? undefined : writer.mergeRow(undefined, carried, values);
    const seq = Math.max(pending!.findWholeEntry(key) ?? 0, pending!.findNewestPatch(key) ?? 0);
    return { winner, loser: writer.read(key), seq };
  }

  /** A row that a change gives the UNIQUE value of a pending row is deleted, together with its pending patches. */
  private recordYieldedPatches({ write }: ExaminedChange): void {
    const { tx, local, origin } = this;
    const seq = this.pending!.findNewestPatch(write.key);
    if (seq === undefined) return;
    const loser = toRow(local, write).map((value) => value ?? null);
    const winner = local.writer.findConflictingRow(loser);
    tx.conflictRecorder.recordLostUpdates("displaced", { winner, loser, seq }, origin, local);
  }

  /** Called before a row is displaced. Patches do not protect their row from that, so they are lost with it. */
  private recordDisplacedPatches(key: Key, winner: LostUpdates["winner"]): void {
    const { tx, local, origin } = this;
    // A snapshot that has the row writes it again, with the patches on top.
    if (origin.kind === "own" || origin.kind === "snapshot") return;
    const seq = this.pending?.findNewestPatch(key);
    if (seq !== undefined) {
      const lost = { winner, loser: local.writer.read(key), seq };
      return tx.conflictRecorder.recordLostUpdates("displaced", lost, origin, local);
    }
    const patch = this.parked?.findLaterPatch?.(key, local);
    if (patch === undefined) return;
    const loser = patch.row ?? local.writer.read(key);
    this.displaced.push({ key, lost: { winner, loser, seq: patch.seq, omitted: patch.omitted } });
  }
}
