/**
 * Matches this node's messages against its change logs to find the entries that they acknowledge. Both the number and
 * the stamp must match, because the database may roll back and reuse the number of an entry that was already published
 * (I8).
 */
import type { Change, TableChanges } from "../../wire/change.ts";
import { isSameStamp } from "../../wire/id_origin.ts";
import { decodeFrame, readFrameSeqs } from "../../wire/frame_codec.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { TableMapping } from "./table_mapping.ts";

/** A set of entry numbers in one change log. */
class EntrySet {
  readonly lowest: number;
  readonly highest: number;
  private set: ReadonlySet<number> | undefined;

  constructor(readonly seqs: readonly number[]) {
    this.lowest = seqs.reduce((a, b) => Math.min(a, b), Infinity);
    this.highest = seqs.reduce((a, b) => Math.max(a, b), 0);
  }

  has(seq: number): boolean {
    return (this.set ??= new Set(this.seqs)).has(seq);
  }

  /** Returns true if the sets share an entry. Comparing bounds usually suffices, since messages are in entry order. */
  overlaps(other: EntrySet): boolean {
    if (this.lowest > other.highest || other.lowest > this.highest) return false;
    return this.seqs.some((seq) => other.has(seq));
  }
}

/** Consecutive changes to one table. */
export interface ChangeRun {
  readonly changes: readonly Change[];
  /** True for local changes whose entries were pending until their message arrived. */
  readonly wasPending: boolean;
  /** True if the rows are known to reflect the changes, so that they need not be applied. */
  readonly isInTable: boolean;
}

/**
 * The pending entries that one frame published by this node acknowledges. It does not keep the frame, because all frames
 * of a batch are matched before the first is applied.
 */
export class LocalEntries {
  /** The frame's entries that are still pending, by change log. */
  private readonly matched = new Map<ChangeLog, EntrySet>();
  /** The logs whose rows may differ from the matched entries. See `ChangeLog.mayDifferFromRows`. */
  private readonly differing = new Set<ChangeLog>();
  /** True if every change in the frame is pending and already reflected in its table, so no row has to be written. */
  isAckOnly = true;
  /** The number of entries in the frame, whether pending or not. */
  count = 0;
  /** The numbers of the frame's withdrawn updates, by change log. */
  readonly withdrawn = new Map<ChangeLog, readonly number[]>();
  /** The frame's newest entry for each table. */
  private readonly newest: { readonly table: string; readonly seq: number; readonly stamp: bigint }[] = [];

  constructor(private readonly mapping: TableMapping, frame: Uint8Array) {
    for (const { table, seqs, stamps, withdrawn } of readFrameSeqs(frame)) {
      this.count += seqs.length;
      if (seqs.length > 0) this.newest.push({ table, ...findNewestEntry(seqs, stamps) });
      let unmatched = seqs.length;
      for (const log of this.mapping.findLogs(table)) {
        const pendingSeqs = unmatched > 0 ? log.filterPending(seqs, stamps) : [];
        unmatched -= pendingSeqs.length;
        if (pendingSeqs.length > 0) this.add(log, pendingSeqs);
        if (withdrawn !== undefined) this.withdrawn.set(log, [...this.withdrawn.get(log) ?? [], ...withdrawn]);
        if (log.mayDifferFromRows(pendingSeqs)) this.differing.add(log);
        // See `Sums.acknowledge`.
        if (log.sumColumns.length > 0) this.isAckOnly = false;
      }
      if (unmatched > 0 || this.differing.size > 0) this.isAckOnly = false;
    }
  }

  get logs(): ReadonlyMap<ChangeLog, EntrySet> {
    return this.matched;
  }

  /**
   * Returns true if the frame still only acknowledges entries, provided that no other message has acknowledged some of
   * them since this object was created. Checking the newest entries is enough, because a rollback that keeps an entry
   * also keeps the earlier ones.
   */
  isStillAckOnly(): boolean {
    return this.isAckOnly && this.newest.every(({ table, seq, stamp }) => {
      return this.mapping.findLogs(table).some((log) => isSameStamp(log.readStamp(seq), stamp));
    });
  }

  /** Updates the watches of blobs to the contents that the frame has. Call it before the entries are deleted. */
  settleBlobs(frame: Uint8Array, time: number): void {
    let sent: Map<number, Change[]> | undefined;
    for (const [log, { seqs }] of this.matched) {
      this.mapping.blobs.find(log.shape.table)?.settle(log, seqs, time, ({ seq, stamp, values }, column) => {
        sent ??= Map.groupBy(decodeFrame(frame).flatMap(({ changes }) => changes), (change) => change.seq);
        const change = sent.get(seq)?.find((change) => isSameStamp(stamp, change.stamp));
        // If the columns have changed since, the contents may be published again, but cannot be missed.
        return (change?.values.length === values.length ? change.values : values)[column]!;
      });
    }
  }

  /** Splits a table's changes into consecutive runs that do and do not match pending entries. */
  splitIntoRuns({ table, changes }: TableChanges): ChangeRun[] {
    const logs = this.mapping.findLogs(table).filter((log) => this.matched.has(log));
    const mayDiffer = logs.some((log) => this.differing.has(log));
    const runs: (ChangeRun & { readonly changes: Change[] })[] = [];
    for (const change of changes) {
      const wasPending = logs.some((log) => this.matched.get(log)!.has(change.seq));
      const run = runs.at(-1);
      if (run?.wasPending === wasPending) run.changes.push(change);
      else runs.push({ changes: [change], wasPending, isInTable: wasPending && !mayDiffer });
    }
    return runs;
  }

  private add(log: ChangeLog, seqs: readonly number[]): void {
    const existing = this.matched.get(log)?.seqs ?? [];
    this.matched.set(log, new EntrySet(existing.length === 0 ? seqs : [...existing, ...seqs]));
  }
}

/** Collects the entries that the messages of one transaction acknowledge. */
export class AcknowledgementSet {
  private readonly logs = new Map<ChangeLog, { highest: number; readonly sets: EntrySet[] }>();

  add({ logs }: LocalEntries): void {
    for (const [log, entries] of logs) {
      const existing = this.logs.get(log) ?? { highest: 0, sets: [] };
      existing.highest = Math.max(existing.highest, entries.highest);
      existing.sets.push(entries);
      this.logs.set(log, existing);
    }
  }

  /**
   * Returns true if an earlier message acknowledges one of the same entries, which happens when an entry was published
   * twice. Entry numbers normally increase, so the search is rarely needed.
   */
  overlaps({ logs }: LocalEntries): boolean {
    return logs.entries().some(([log, entries]) => {
      const existing = this.logs.get(log);
      return existing !== undefined && entries.lowest <= existing.highest &&
        existing.sets.some((earlier) => earlier.overlaps(entries));
    });
  }
}

function findNewestEntry(seqs: readonly number[], stamps: readonly bigint[]): { seq: number; stamp: bigint } {
  const newestIndex = seqs.reduce((newest, seq, index) => seq > seqs[newest]! ? index : newest, 0);
  return { seq: seqs[newestIndex]!, stamp: stamps[newestIndex]! };
}
