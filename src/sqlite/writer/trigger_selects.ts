/**
 * Determines which of the SELECTs that SQLite compiles for a trigger are top-level statements.
 *
 * While replicated changes are applied, trigger_policy.ts uses SQLite's authorizer to omit parts of application
 * triggers. Only top-level SELECTs can be omitted safely. Omitting a subquery leaves its expression without an operand,
 * which can cause an infinite loop.
 */
import { findTopLevel, skipQuoted } from "../catalog/sql_scanner.ts";

const LEADING_COMMENTS = /^(?:\s|--[^\n]*(?:\n|$)|\/\*[\s\S]*?\*\/)+/;
const BODY = /^BEGIN(?:\s|--[^\n]*\n|\/\*[\s\S]*?\*\/)+(?:SELECT|INSERT|REPLACE|UPDATE|DELETE|WITH|VALUES)(?!\w)/i;

export interface TriggerParts {
  /** The text from BEFORE, AFTER or the event up to BEGIN. */
  readonly head: string;
  readonly steps: readonly string[];
}

/**
 * Splits a valid CREATE TRIGGER statement from `sqlite_schema` into its head and body statements. Returns undefined if
 * its structure is not recognized.
 */
export function parseTriggerSql(sql: string): TriggerParts | undefined {
  const create = /^CREATE TRIGGER\s+/i.exec(sql);
  if (create === null) return undefined;
  const name = create[0].length;
  const quoted = skipQuoted(sql, name);
  const head = quoted > name ? quoted : name + (/^[^\s"'`[(]+/.exec(sql.slice(name))?.[0].length ?? 0);
  const begin = findBodyStart(sql, head);
  if (begin === undefined) return undefined;
  const steps: string[] = [];
  for (let from = begin + "BEGIN".length;;) {
    const end = `${sql};`.slice(from).trim() === "" ? -1 : findTopLevel(`${sql};`, from, (char) => char === ";");
    const step = end < 0 ? "" : sql.slice(from, end).replace(LEADING_COMMENTS, "").trim();
    if (/^(END)?$/i.test(step)) return steps.length === 0 ? undefined : { head: sql.slice(head, begin), steps };
    steps.push(step);
    from = end + 1;
  }
}

/**
 * Returns the offset of the BEGIN keyword outside quotes, comments and parentheses. It must be followed by a statement,
 * because a column can also be named "begin".
 */
function findBodyStart(sql: string, from: number): number | undefined {
  let depth = 0;
  for (let i = from; i < sql.length;) {
    const skipped = skipQuoted(sql, i);
    if (depth === 0 && /b/i.test(sql[i]!) && !/\w/.test(sql[i - 1] ?? "") && BODY.test(sql.slice(i))) return i;
    if (sql[i] === "(") depth++;
    if (sql[i] === ")") depth--;
    i = Math.max(skipped, i + 1);
  }
  return undefined;
}

/**
 * Returns true if the trigger has a subquery in its WHEN clause or in a statement other than SELECT, INSERT or REPLACE.
 */
export function hasSubquery({ head, steps }: TriggerParts): boolean {
  if (/\bSELECT\b/i.test(head)) return true;
  return steps.some((step) => !/^(SELECT|INSERT|REPLACE)\b/i.test(step) && /\bSELECT\b/i.test(step));
}

export function isSelect(step: string): boolean {
  return /^(SELECT|VALUES|WITH)\b/i.test(step);
}

/**
 * Returns true for a statement that only rejects a change. RAISE(IGNORE) does not count, because it ends the trigger
 * without rejecting the row.
 */
export function isValidationStep(step: string): boolean {
  return isSelect(step) && /\bRAISE\s*\(\s*(ABORT|FAIL|ROLLBACK)\b/i.test(step) &&
    !/\bRAISE\s*\(\s*IGNORE\b/i.test(step);
}

/**
 * Identifies the SELECTs to omit from a trigger by their position in compilation order. That order is fixed: first the
 * WHEN clause, then each statement, with a statement's own SELECT before its subqueries.
 */
export class SelectPlan {
  private next = 0;

  /** @param steps Maps the position of each omitted SELECT to the number of SELECTs it removes, including itself. */
  private constructor(private readonly steps: ReadonlyMap<number, number>, private readonly total: number) {}

  /**
   * Builds the plan for a trigger.
   * @param shouldOmit Returns true for a statement to omit.
   * @param count Returns how many SELECTs SQLite compiles for a trigger with the given head and steps, with INSERTs
   * omitted as in the real trigger, or undefined if that cannot be determined.
   * @returns undefined if the compilation order cannot be determined.
   */
  static build(
    parts: TriggerParts,
    shouldOmit: (step: string) => boolean,
    count: (head: string, steps: readonly string[]) => number | undefined,
  ): SelectPlan | undefined {
    const steps = new Map<number, number>();
    let before = count(parts.head, []);
    for (const index of parts.steps.keys()) {
      const after = count(parts.head, parts.steps.slice(0, index + 1));
      if (before === undefined || after === undefined) return undefined;
      if (shouldOmit(parts.steps[index]!) && after > before) steps.set(before, after - before);
      before = after;
    }
    return new SelectPlan(steps, before!);
  }

  /** Resets the position when SQLite starts to compile a statement. */
  reset(): void {
    this.next = 0;
  }

  /** Advances to the next compiled SELECT and returns true if it must be omitted. Call this once for each SELECT. */
  shouldOmitNext(): boolean {
    const omittedCount = this.steps.get(this.next);
    this.next = (this.next + (omittedCount ?? 1)) % this.total;
    return omittedCount !== undefined;
  }
}
