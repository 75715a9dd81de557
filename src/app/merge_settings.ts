/** Reads and sets how concurrent updates are merged, for the cluster and for each table. */
import type { Database } from "../core/database_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { formatCommand, quoteShellWord } from "../core/format.ts";
import { readForeignKeys } from "../sqlite/catalog/foreign_keys.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { readSchema, type Table } from "../sqlite/catalog/introspect.ts";
import { deriveMergeRules, type MergeRules } from "../sqlite/catalog/merge_rules.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { chooseUpdateCapture } from "../sqlite/install/table_merge.ts";
import { groupTriggersByTable } from "../sqlite/install/trigger_order.ts";
import { readCapturedTables } from "../sqlite/metadata/id_partitions.ts";
import {
  isPolicyOf,
  isSamePolicy,
  MERGE_POLICY_KEY,
  type MergeMode,
  type MergePolicy,
  readMergePolicy,
  resolveTablePolicy,
} from "../sqlite/metadata/merge_policy.ts";
import type { SchemaHistory } from "../sqlite/metadata/schema_history.ts";
import { withDatabase } from "../state/data_directory.ts";
import { isCounted } from "../wire/counted_rows.ts";
import { type OperationContext, requireManager } from "./operation_context.ts";

export interface MergeRequest {
  readonly table: string | undefined;
  readonly by?: MergeMode | undefined;
  readonly max?: string | undefined;
  readonly sum?: string | undefined;
  readonly reset?: boolean;
}

export interface TableReport extends Pick<MergeRules, "max" | "sum" | "groups"> {
  readonly table: string;
  readonly merge: MergeMode;
  /** The columns other than the key on which a UNIQUE value depends. */
  readonly whole: readonly string[];
  /** Why the table cannot merge columns, although the policy asks for it. */
  readonly reason?: string;
}

/** The cluster's policy after a request. The functions read the local database. */
export interface MergeResult {
  readonly policy: MergePolicy;
  readonly isChange: boolean;
  readonly warning: string | undefined;
  isAdopted(): boolean;
  /** Describes the requested table, or all tables. */
  report(): TableReport[];
}

/**
 * Changes the cluster's policy if requested. The nodes adopt it shortly afterwards.
 * @throws MarmotError (usage) for an unknown table or an unsuitable column
 */
export async function requestMergePolicy(context: OperationContext, request: MergeRequest): Promise<MergeResult> {
  const read = <T>(action: (db: Database) => T) => withDatabase(context.dbPath, { readOnly: true }, action);
  if (!read(hasInternalTables)) {
    throw new MarmotError(
      "Cannot read the merge policy: the database is not replicated. Start Marmot first.",
      EXIT.usage,
    );
  }
  const { names, tables } = read(readCapturedTables);
  const table = request.table === undefined ? undefined : findTable(tables, request.table);
  const column = request.max ?? request.sum;
  if (column !== undefined) read((db) => requireColumn(db, table!, names, column, request.sum !== undefined));
  const isChange = request.by !== undefined || column !== undefined || request.reset === true;
  if (isChange) requireManager(context.dbPath, "change the merge policy");
  const policy = await context.withBroker(async (broker) => {
    const current = await MERGE_POLICY_KEY.get(broker.registry) ?? read(readMergePolicy);
    if (!isChange) return current;
    const change = (stored: MergePolicy | undefined) => changePolicy(stored ?? current, request, table, names);
    return (await MERGE_POLICY_KEY.update(broker.registry, change))!;
  });
  return {
    policy,
    isChange,
    warning: request.sum === undefined ? undefined : read((db) => describeForeignKey(db, table!, request.sum!)),
    isAdopted: () => isSamePolicy(read(readMergePolicy), policy),
    report: () => read((db) => reportTables(db, policy, table === undefined ? tables : [table], names)),
  };
}

/** Returns true if the node has adopted a policy that adds up the changes of a column. */
export function isSummed(dbPath: string, tableName: string, column: string): boolean {
  return withDatabase(dbPath, { readOnly: true }, (db) => {
    const { names, tables } = readCapturedTables(db);
    const table = tables.find(({ name }) => fold(name) === fold(tableName));
    return table !== undefined &&
      resolveTablePolicy(readMergePolicy(db), table, names).sum?.includes(fold(column)) === true;
  });
}

function findTable(tables: readonly Table[], name: string): Table {
  const table = tables.find((table) => fold(table.name) === fold(name));
  if (table !== undefined) return table;
  const advice = name === "column" || name === "row"
    ? `To set the mode of the cluster, use \`marmot merge --by ${name}\`.`
    : "Run `marmot merge` to list the tables.";
  throw new MarmotError(`Cannot find the merge policy of ${name}: it is not a replicated table. ${advice}`, EXIT.usage);
}

function requireColumn(db: Database, table: Table, names: SchemaHistory, column: string, isSum: boolean): void {
  const policy: MergePolicy = { mode: "column", tables: [{ table: table.name, mode: "column", max: [column] }] };
  const [{ max, reason }] = reportTables(db, policy, [table], names) as [TableReport];
  const affinity = table.affinities[table.columns.map(fold).indexOf(fold(column))];
  const hasWrongType = isSum && (affinity === "T" || affinity === "R");
  if (max.length > 0 && !hasWrongType) return;
  const cause = affinity === undefined
    ? "the table has no such stored column"
    : hasWrongType
    ? "its type cannot store integers"
    : reason ?? "it is part of the key, a UNIQUE constraint, or a constraint on several columns";
  const option = isSum ? "--sum" : "--max";
  throw new MarmotError(
    `Cannot use ${option} for ${table.name}.${column}: ${cause}. Choose another column.`,
    EXIT.usage,
  );
}

function describeForeignKey(db: Database, { name }: Table, column: string): string | undefined {
  const key = readForeignKeys(db).find(({ from, columns }) => from === fold(name) && columns.includes(fold(column)));
  if (key === undefined) return undefined;
  return `${name}.${column} is a foreign key to ${key.to}. If two nodes change it at once, the sum refers to ` +
    "another row, or to none. To undo this, run " +
    `\`${formatCommand("merge", db.path)} ${quoteShellWord(name)} --reset\`.`;
}

function changePolicy(
  policy: MergePolicy,
  { by, max, sum, reset }: MergeRequest,
  table: Table | undefined,
  names: SchemaHistory,
): MergePolicy {
  if (table === undefined) return { ...policy, mode: by! };
  const others = policy.tables.filter((entry) => !isPolicyOf(entry, table.name, names));
  if (reset) return { ...policy, tables: others };
  const current = by === "row" ? { max: [], sum: [] } : resolveTablePolicy(policy, table, names);
  const [newMax, newSum] = [
    new Set(max === undefined ? [] : [fold(max)]),
    new Set(sum === undefined ? [] : [fold(sum)]),
  ];
  const raised = [...new Set(current.max).union(newMax).difference(newSum)];
  const summed = [...new Set(current.sum).union(newSum).difference(newMax)];
  const entry = { table: table.name, mode: by ?? "column", max: raised, ...summed.length > 0 && { sum: summed } };
  return { ...policy, tables: [...others, entry] };
}

function reportTables(
  db: Database,
  policy: MergePolicy,
  tables: readonly Table[],
  names: SchemaHistory,
): TableReport[] {
  const triggers = groupTriggersByTable(readSchema(db, true));
  return tables.toSorted((a, b) => fold(a.name) < fold(b.name) ? -1 : 1).map((table): TableReport => {
    const wholeRows = { table: table.name, merge: "row" as const, max: [], whole: [], groups: [] };
    if (isCounted(table)) return { ...wholeRows, reason: "its rows are identified by all of their columns" };
    const updates = chooseUpdateCapture(
      policy,
      table,
      names,
      triggers.get(fold(table.name))?.applicationTriggers ?? [],
    );
    if (updates === "upsert") return wholeRows;
    if (updates === "whole row") {
      return {
        ...wholeRows,
        reason: "a BEFORE UPDATE trigger or an ON UPDATE action can change a row during its update",
      };
    }
    const requested = resolveTablePolicy(policy, table, names);
    const rules = deriveMergeRules(table, requested.max, requested.sum);
    const spell = (columns: readonly string[]) => table.columns.filter((column) => columns.includes(fold(column)));
    const whole = spell(rules.whole).filter((column) => !table.key.includes(column));
    const max = spell(rules.max.filter((column) => !rules.sum?.includes(column)));
    const sum = rules.sum && { sum: spell(rules.sum) };
    return { table: table.name, merge: "column", max, ...sum, whole, groups: rules.groups.map(spell) };
  });
}
