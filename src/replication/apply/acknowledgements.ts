/**
 * Matches this node's messages against its change logs to find the entries that they acknowledge. Both the number and
 * the stamp must match, because the database may roll back and reuse the number of an entry that was already published
 * (I8).
 */
import type { Change, TableChanges } from "../../wire/change.ts";
import { readFrameSeqs } from "../../wire/message_codec.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { TableMapping } from "./table_mapping.ts";

/** A set of entry numbers in one change log. */
class Entries {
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
  overlaps(other: Entries): boolean {
    if (this.lowest > other.highest || other.lowest > this.highest) return false;
    return this.seqs.some((seq) => other.has(seq));
  }
}

/** The pending entries that one frame published by this node acknowledges. */
export class OwnEntries {
  /** The frame's entries that are still pending, by change log. */
  private readonly found = new Map<ChangeLog, Entries>();
  /** The logs whose rows may differ from the matched entries. See `ChangeLog.mayDifferFromRows`. */
  private readonly differing = new Set<ChangeLog>();
  /** True if every change in the frame is pending and already reflected in its table, so no row has to be written. */
  isAll = true;
  /** The number of entries in the frame, whether pending or not. */
  count = 0;
  /** The frame's newest entry for each table. */
  private readonly newest: { readonly table: string; readonly seq: number; readonly stamp: bigint }[] = [];

  constructor(private readonly mapping: TableMapping, frame: Uint8Array) {
    for (const { table, seqs, stamps } of readFrameSeqs(frame)) {
      this.count += seqs.length;
      if (seqs.length > 0) this.newest.push({ table, ...newestOf(seqs, stamps) });
      let left = seqs.length;
      for (const log of this.mapping.logsNamed(table)) {
        const there = left > 0 ? log.find(seqs, stamps) : [];
        left -= there.length;
        if (there.length > 0) this.add(log, there);
        if (log.mayDiffer(there)) this.differing.add(log);
      }
      if (left > 0 || this.differing.size > 0) this.isAll = false;
    }
  }

  get logs(): ReadonlyMap<ChangeLog, Entries> {
    return this.found;
  }

  /**
   * Returns true if the frame still only acknowledges entries, provided that no other message has acknowledged some of
   * them since this object was created. Checking the newest entries is enough, because a rollback that keeps an entry
   * also keeps the earlier ones.
   */
  isAllStill(): boolean {
    return this.isAll && this.newest.every(({ table, seq, stamp }) => {
      return this.mapping.logsNamed(table).some((log) => log.stampOf(seq) === stamp);
    });
  }

  /**
   * Returns the changes that match no pending entry and must therefore be applied. If some of the table's rows may
   * differ from their entries, returns all of its changes, so that they are reapplied in order.
   */
  notInTable({ table, changes }: TableChanges): readonly Change[] {
    const logs = this.mapping.logsNamed(table).filter((log) => this.found.has(log));
    if (logs.length === 0 || logs.some((log) => this.differing.has(log))) return changes;
    return changes.filter(({ seq }) => !logs.some((log) => this.found.get(log)!.has(seq)));
  }

  /** Returns true if any of a table's changes matches a pending entry. */
  hasSomeOf({ table, changes }: TableChanges): boolean {
    const found = this.mapping.logsNamed(table).flatMap((log) => this.found.get(log) ?? []);
    return changes.some(({ seq }) => found.some((entries) => entries.has(seq)));
  }

  private add(log: ChangeLog, seqs: readonly number[]): void {
    const before = this.found.get(log)?.seqs ?? [];
    this.found.set(log, new Entries(before.length === 0 ? seqs : [...before, ...seqs]));
  }
}

/** Collects the entries that the messages of one transaction acknowledge. */
export class Acknowledged {
  private readonly logs = new Map<ChangeLog, { highest: number; readonly all: Entries[] }>();

  add({ logs }: OwnEntries): void {
    for (const [log, entries] of logs) {
      const before = this.logs.get(log) ?? { highest: 0, all: [] };
      before.highest = Math.max(before.highest, entries.highest);
      before.all.push(entries);
      this.logs.set(log, before);
    }
  }

  /**
   * Returns true if an earlier message acknowledges one of the same entries, which happens when an entry was published
   * twice. Entry numbers normally increase, so the search is rarely needed.
   */
  overlaps({ logs }: OwnEntries): boolean {
    return logs.entries().some(([log, entries]) => {
      const before = this.logs.get(log);
      return before !== undefined && entries.lowest <= before.highest &&
        before.all.some((one) => one.overlaps(entries));
    });
  }
}

function newestOf(seqs: readonly number[], stamps: readonly bigint[]): { seq: number; stamp: bigint } {
  const place = seqs.reduce((newest, seq, at) => seq > seqs[newest]! ? at : newest, 0);
  return { seq: seqs[place]!, stamp: stamps[place]! };
}
