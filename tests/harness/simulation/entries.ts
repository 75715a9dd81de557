/** Records every change log entry of a history as it was when its transaction committed. */
import { addMark } from "../../../src/sqlite/changelog/stamp_marks.ts";
import { unmarkStamp } from "../../../src/wire/id_origin.ts";
import { Violation } from "./violation.ts";

export interface Entry {
  readonly stamp: string;
  readonly table: string;
  /** The operation code from the change log. 3 is a delete. */
  readonly op: number;
  /** For a delete, only the key columns, unless the table is one that migrates. */
  readonly columns: readonly string[];
  /** The values as SQL literals. For a table that migrates, they are empty until a message supplies them. */
  readonly values: readonly string[];
  /** Maps the columns that a patch changes to "=" or ">". For a table that migrates, a message supplies it. */
  readonly patch?: ReadonlyMap<string, string> | undefined;
  /** The columns in which an update differs from its before-image, if it has one. */
  readonly changed?: readonly string[] | undefined;
  /** The before-image of a patch, as SQL literals. */
  readonly before?: readonly string[] | undefined;
  /** True if a concurrent delete or insert has overridden the update. A whole row then only displaces other rows. */
  readonly isWithdrawn?: boolean | undefined;
  /** For a table that migrates, the row's ID if the entry has a before-image. */
  readonly updatedId?: string | undefined;
  /** The transaction that created the entry, or 0 if Marmot logged it. */
  readonly transaction: number;
  /** The entry's index among all entries of the history. */
  readonly order: number;
}

/** A change to a row while its table has no capture triggers. */
export type UncapturedChange = "made" | "deleted";

export class Entries {
  private readonly byStamp = new Map<string, Entry>();
  /** A message replaces the low bits of an insert's stamp. */
  private readonly byUnmarkedStamp = new Map<bigint, Entry>();
  private readonly expected = new Set<string>();
  /** Maps an uncaptured change (kind, table and key) to the nodes on which it happened. */
  private readonly uncaptured = new Map<string, Set<unknown>>();

  /** Declares that one of Marmot's own statements is about to log a row with this stamp, which it may then mark. */
  expect(stamp: string): void {
    this.expected.add(stamp);
    for (const mark of ["merge", "patch"] as const) this.expected.add(String(addMark(BigInt(stamp), mark)));
  }

  isExpected(stamp: string): boolean {
    return this.expected.has(stamp);
  }

  /** Records that a row was created or deleted without an entry. */
  recordUncaptured(change: UncapturedChange, table: string, key: string, node: unknown): void {
    const name = `${change} ${table} ${key}`;
    this.uncaptured.set(name, (this.uncaptured.get(name) ?? new Set()).add(node));
  }

  /** Records that a node, as a copy of another node, inherits its uncaptured changes. */
  copyUncaptured(from: unknown, to: unknown): void {
    for (const nodes of this.uncaptured.values()) if (nodes.has(from)) nodes.add(to);
  }

  /** Returns true if several nodes made the same uncaptured change. They then agree on the row without any message. */
  isUncapturedOnSeveralNodes(change: UncapturedChange, table: string, key: string): boolean {
    return (this.uncaptured.get(`${change} ${table} ${key}`)?.size ?? 0) > 1;
  }

  has(stamp: string): boolean {
    return this.byStamp.has(stamp);
  }

  get(stamp: string): Entry {
    return this.byStamp.get(stamp)!;
  }

  record(entry: Omit<Entry, "order">): Entry {
    const known = this.byStamp.get(entry.stamp);
    const recorded = { ...entry, order: known?.order ?? this.byStamp.size };
    this.byStamp.set(entry.stamp, recorded);
    if (/^-?\d+$/.test(entry.stamp)) this.byUnmarkedStamp.set(unmarkStamp(BigInt(entry.stamp)), recorded);
    return recorded;
  }

  /** Returns the entry for a change in a message, and checks that the message carries its original values. */
  matchPublished(
    stamp: string,
    op: number,
    columns: readonly string[],
    carried: readonly string[],
    { patch, isWithdrawn }: Pick<Entry, "patch" | "isWithdrawn">,
    omitted: readonly number[] = [],
  ): Entry {
    const entry = this.byStamp.get(stamp) ?? this.byUnmarkedStamp.get(unmarkStamp(BigInt(stamp)));
    if (entry === undefined) throw new Violation("I5: a message contains an entry that no application created");
    if (omitted.some((index) => patch?.has(columns[index]!) !== false)) {
      throw new Violation("a change omits a value that it sets");
    }
    const values = carried.map((value, index) =>
      omitted.includes(index) ? entry.values[entry.columns.indexOf(columns[index]!)] ?? value : value
    );
    // A withdrawn delete is published as a withdrawn patch, whose values have no effect.
    if (isWithdrawn && entry.op === 3 && patch?.size === 0) return toWithdrawn(entry);
    if (entry.values.length === 0) return { ...entry, op, columns, values, patch, isWithdrawn };
    const formatColumns = (names: readonly string[], literals: readonly string[]) =>
      names.map((name, i) => `${name}=${literals[i]}`).sort();
    const [sent, original] = [formatColumns(columns, values).join(), formatColumns(entry.columns, entry.values).join()];
    if ((isWithdrawn ? 2 : entry.op) !== op || sent !== original) {
      throw new Violation(`a change was published as ${sent} instead of ${original}`);
    }
    const originalPatch = isWithdrawn ? entry.patch && new Map() : entry.patch;
    const [sentPatch, expectedPatch] = [patch, originalPatch].map((actions) => actions && [...actions].flat().join());
    if (sentPatch !== expectedPatch) {
      throw new Violation(`an update was published as ${sentPatch}, not ${expectedPatch}`);
    }
    return isWithdrawn ? toWithdrawn(entry) : entry;
  }
}

/** Returns an entry as it is after its withdrawal. A withdrawn patch or delete changes no column. */
export function toWithdrawn(entry: Entry): Entry {
  return { ...entry, op: 2, isWithdrawn: true, patch: entry.patch || entry.op === 3 ? new Map() : undefined };
}

/** Identifies an entry's effect. Withdrawing an entry changes its effect but not its stamp. */
export function describeEffect({ stamp, isWithdrawn }: Entry): string {
  return isWithdrawn ? `${stamp}${WITHDRAWN_SUFFIX}` : stamp;
}

export const WITHDRAWN_SUFFIX = "w";
