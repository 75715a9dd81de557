/**
 * Decides whether a logged update is published as a patch or as a whole row.
 *
 * With column merge, the update trigger logs two adjacent rows: the before-image, which is not an entry, and the entry.
 */
import { isIdenticalValue, type SqlValue } from "../../wire/change.ts";
import { ASSIGN, isLarger, KEEP, RAISE } from "../../wire/patch.ts";
import type { MergeRules } from "../catalog/merge_rules.ts";
import { fold } from "../driver/quote.ts";

/** The `op` of a before-image. Queries for entries exclude it, because it is not positive. */
export const OP_BEFORE_IMAGE = -1;
/** The `op` of an update that a concurrent delete overrides. Without a before-image, it replaces the whole row. */
export const OP_MERGED_UPDATE = 4;
/** The `op` of a whole-row update that a concurrent delete or insert has overridden. See `Change.isWithdrawn`. */
export const OP_WITHDRAWN = 5;
/** The `op` of a patch that a concurrent insert has overridden. The entry stays in case it was already published. */
export const OP_WITHDRAWN_PATCH = 6;

/** How a logged update is published. */
export type Classification =
  /** It changes only the columns that the patch names. */
  | { readonly kind: "patch"; readonly patch: string }
  /** It replaces the whole row, unless the row was concurrently deleted. */
  | { readonly kind: "whole row" }
  /** It replaces the row like an insert, because it changes the key or the key contains NULL. */
  | { readonly kind: "new row" };

const WHOLE_ROW: Classification = { kind: "whole row" };
const NEW_ROW: Classification = { kind: "new row" };

export class UpdateClassifier {
  private readonly whole: readonly number[];
  private readonly groups: readonly (readonly number[])[];
  /** The indexes of the `--max` and `--sum` columns. */
  readonly max: readonly number[];
  readonly sum: readonly number[];
  /** The columns whose blobs an update without changes assigns. SQLite cannot write an indexed blob in place. */
  private readonly resendable: readonly number[];
  /** The previous result. Consecutive updates usually change the same columns and can share it. */
  private previous = { kind: "patch" as const, patch: "" };
  private readonly actions: string[];

  constructor(columns: readonly string[], private readonly key: readonly number[], rules: MergeRules | undefined) {
    const folded = columns.map(fold);
    const toIndexes = (names: readonly string[] = []) =>
      names.map((name) => folded.indexOf(name)).filter((i) => i >= 0);
    this.whole = toIndexes(rules?.whole);
    this.groups = rules?.groups.map((group) => toIndexes(group)) ?? [];
    this.max = toIndexes(rules?.max);
    this.sum = toIndexes(rules?.sum);
    const bound = new Set([...key, ...this.whole, ...this.max]);
    this.resendable = [...columns.keys()].filter((column) => !bound.has(column));
    this.actions = columns.map(() => KEEP);
  }

  classify(before: readonly SqlValue[] | undefined, after: readonly SqlValue[]): Classification {
    for (const column of this.key) if (after[column] === null) return NEW_ROW;
    if (before === undefined) return WHOLE_ROW;
    const { actions } = this;
    for (let i = 0; i < actions.length; i++) actions[i] = isIdenticalValue(before[i]!, after[i]!) ? KEEP : ASSIGN;
    for (const column of this.key) if (actions[column] !== KEEP) return NEW_ROW;
    for (const column of this.whole) if (actions[column] !== KEEP) return WHOLE_ROW;
    // Incremental blob I/O fires no trigger. Applications announce it with an update that changes nothing.
    if (!actions.includes(ASSIGN)) { for (const column of this.findResendableBlobs(after)) actions[column] = ASSIGN; }
    for (const group of this.groups) {
      if (group.some((column) => actions[column] !== KEEP)) { for (const column of group) actions[column] = ASSIGN; }
    }
    // A decrease is deliberate, so it is an assignment.
    for (const column of this.max) if (isLarger(after[column]!, before[column]!)) actions[column] = RAISE;
    // Only integers add up. Other values conflict as usual.
    for (const column of this.sum) {
      if (actions[column] === RAISE && typeof after[column] !== "bigint") actions[column] = ASSIGN;
    }
    for (let i = 0; i < actions.length; i++) {
      if (actions[i] !== this.previous.patch[i]) return this.previous = { kind: "patch", patch: actions.join("") };
    }
    return this.previous;
  }

  /** Returns the columns of a row that an update assigns if it changes no value. */
  findResendableBlobs(row: readonly SqlValue[]): number[] {
    return this.resendable.filter((column) => {
      const value = row[column];
      return value instanceof Uint8Array && value.length > 0;
    });
  }
}

export function isSameClassification(a: Classification, b: Classification): boolean {
  return a.kind === "patch" && b.kind === "patch" ? a.patch === b.patch : a.kind === b.kind;
}
