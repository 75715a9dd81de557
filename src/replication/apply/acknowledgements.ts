/**
 * Entries of this node that come back through the stream. They are known by number and stamp, and by nothing else: a file
 * may go back in time, and then an old message has the number of a new entry.
 */
import type { Change, TableChanges } from "../../wire/change.ts";
import { readFrameSeqs } from "../../wire/message_codec.ts";
import type { ChangeLog } from "../../sqlite/changelog/change_log.ts";
import type { TableMapping } from "./table_mapping.ts";

/** Entries of a change log. */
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

  /** Messages follow each other as a rule, so that their numbers do. */
  overlaps(other: Entries): boolean {
    if (this.lowest > other.highest || other.lowest > this.highest) return false;
    return this.seqs.some((seq) => other.has(seq));
  }
}

export class OwnEntries {
  /** the entries of a frame that are pending here, by change log */
  private readonly found = new Map<ChangeLog, Entries>();
  /** logs of those whose rows may be others than they say */
  private readonly differing = new Set<ChangeLog>();
  /** nothing else is in the frame, and all it says is in the tables */
  isAll = true;
  /** how many the frame names */
  count = 0;
  /** by table, the newest entry that the frame names */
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
   * Is all of it still pending, if no other message has acknowledged a part of it since this was made? A file that has
   * its newest entry has those before it, too.
   */
  isAllStill(): boolean {
    return this.isAll && this.newest.every(({ table, seq, stamp }) => {
      return this.mapping.logsNamed(table).some((log) => log.stampOf(seq) === stamp);
    });
  }

  /** What a frame changes besides acknowledging: all of a table, in order, where some of its rows may differ. */
  notInTable({ table, changes }: TableChanges): readonly Change[] {
    const logs = this.mapping.logsNamed(table).filter((log) => this.found.has(log));
    if (logs.length === 0 || logs.some((log) => this.differing.has(log))) return changes;
    return changes.filter(({ seq }) => !logs.some((log) => this.found.get(log)!.has(seq)));
  }

  /** Is one of a table's changes pending? */
  hasSomeOf({ table, changes }: TableChanges): boolean {
    const found = this.mapping.logsNamed(table).flatMap((log) => this.found.get(log) ?? []);
    return changes.some(({ seq }) => found.some((entries) => entries.has(seq)));
  }

  private add(log: ChangeLog, seqs: readonly number[]): void {
    const before = this.found.get(log)?.seqs ?? [];
    this.found.set(log, new Entries(before.length === 0 ? seqs : [...before, ...seqs]));
  }
}

/** What some messages acknowledge together. */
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

  /** An entry that was published twice comes back twice. Numbers grow, so that there is nothing to look for as a rule. */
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
