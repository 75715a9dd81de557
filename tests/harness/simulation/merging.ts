/** Chooses a history's merge policy, and determines independently of Marmot what each logged update must do. */
import type { MergeMode, MergePolicy } from "../../../src/sqlite/metadata/merge_policy.ts";
import type { Entry } from "./entries.ts";
import { INTENT } from "./intent.ts";
import type { Scenario } from "./scenario.ts";
import type { TableSpec } from "./tables.ts";

/** With "switching", each node changes between the two modes at its own times. */
export type Merging = MergeMode | "switching";

/** The policies by seed. The length has no common factor with the other intervals that depend on the seed. */
const MERGING_BY_SEED: readonly Merging[] = ["row", "row", "column", "column", "switching"];
const SWITCH_WEIGHT = 8;
const OP_DELETE = 3;
const OP_MERGED_UPDATE = 4;
const OP_WITHDRAWN_PATCH = 6;

export function chooseMerging(seed: number): Merging {
  return MERGING_BY_SEED[seed % MERGING_BY_SEED.length]!;
}

/** Adds the intent table to a history that merges columns, and declares `--max` for column w of the second table. */
export function withMerging(scenario: Scenario, merging: Merging): Scenario {
  if (merging === "row") return scenario;
  const hasMax = (table: TableSpec) => table.name === "t2" && !isUniqueColumn(table, "w");
  return {
    ...scenario,
    merging,
    tables: [...scenario.tables.map((table) => hasMax(table) ? { ...table, max: "w" } : table), INTENT],
    sql: [...scenario.sql, ...INTENT.sql],
    // A node would adopt the policy in the registry again.
    weights: { ...scenario.weights, switch: merging === "switching" && !scenario.replicatesSchema ? SWITCH_WEIGHT : 0 },
  };
}

export function buildPolicy({ tables }: Scenario, mode: MergeMode): MergePolicy {
  return {
    mode,
    tables: tables.flatMap(({ name, max }) => max === undefined ? [] : [{ table: name, mode, max: [max] }]),
  };
}

/** Returns true if a column is declared UNIQUE or occurs in a UNIQUE constraint or index. */
function isUniqueColumn({ sql }: TableSpec, column: string): boolean {
  const pattern = new RegExp(`\\b${column} [\\w ]*UNIQUE|UNIQUE (\\(|INDEX ).*\\b${column}\\b`);
  return sql.some((statement) => pattern.test(statement));
}

/** Returns SQL that tests whether `a` wins over `b` under `--max`. Of two equal numbers, the real one wins. */
export function isLargerSql(a: string, b: string): string {
  return `(${a} NOTNULL AND (${b} ISNULL OR ${a} > ${b} OR ${a} = ${b} AND typeof(${a}) > typeof(${b})))`;
}

/** An update that changes no column assigns the values for which this returns true. */
export function isNonEmptyBlob(literal: string): boolean {
  return /^X'[0-9A-F]/i.test(literal);
}

/** A row of a change log, with its values as literals. */
export interface LoggedRow {
  readonly op: number;
  readonly values: readonly string[];
  readonly before: readonly string[] | undefined;
  /** True if the value of the `--max` column has increased. */
  readonly isRaised: boolean;
}

/** Returns the operation that must be published for a row of a change log. */
export function classifyLogged(table: TableSpec, row: LoggedRow): Pick<Entry, "op" | "patch" | "changed" | "before"> {
  const { op, values, before, isRaised } = row;
  if (op <= OP_DELETE) return { op };
  // A migration's correction can be withdrawn before the checks have seen it.
  if (op === OP_WITHDRAWN_PATCH) return { op: 2, patch: new Map() };
  if (op !== OP_MERGED_UPDATE || before === undefined) return { op: 2 };
  const changed = table.columns.filter((_, index) => values[index] !== before[index]);
  const isWhole = changed.some((column) => table.key.includes(column) || isUniqueColumn(table, column)) ||
    table.key.some((column) => values[table.columns.indexOf(column)] === "NULL");
  if (isWhole) return { op: 2, changed };
  const isResent = (column: string, index: number) =>
    isNonEmptyBlob(values[index]!) && !table.key.includes(column) && !isUniqueColumn(table, column) &&
    column !== table.max;
  const assigned = changed.length > 0 ? changed : table.columns.filter(isResent);
  return {
    op: 2,
    changed,
    before,
    patch: new Map(assigned.map((column) => [column, column === table.max && isRaised ? ">" : "="])),
  };
}
