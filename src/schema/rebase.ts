/**
 * Combines a node's unpublished schema changes with a cluster schema that has changed too. One side wins the tables that
 * both have changed. See docs/internals/migrations.md#different-migrations.
 */
import { omitAddedKeyword } from "../sqlite/catalog/autoincrement.ts";
import { tokenize } from "../sqlite/catalog/sql_scanner.ts";
import { hasAllMigrations } from "../sqlite/ddl/migration_tables.ts";
import { parseTable } from "../sqlite/ddl/normalize.ts";
import { normalizeObjects, objectKey, type SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { addColumn, fitsTable } from "../sqlite/ddl/scratch_database.ts";
import { findTableOrigins, type TableIds, unifyStableIds } from "../sqlite/ddl/stable_ids.ts";
import type { SchemaState } from "../sqlite/ddl/three_way_merge.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { compareByName, isStoredTable, listChangedTables } from "../sqlite/image/schema_step.ts";
import type { AgreedSchema } from "./cluster_schema.ts";
import { matchRenamedTables } from "./common_ancestor.ts";
import { hasSameHistory } from "./reconcile.ts";

/** How a node's migration history relates to the cluster's. It is "unchanged" if the node has recorded no migration. */
export type HistoryOrder = "unchanged" | "equal" | "behind" | "ahead" | "diverged";

export interface RebaseInput {
  /** The last cluster schema that the node has applied. Before the first one, it is empty. */
  readonly base: AgreedSchema;
  readonly own: AgreedSchema;
  readonly cluster: AgreedSchema;
  readonly order: HistoryOrder;
  /** True if an operator has run `marmot schema --decide` since `base`. */
  readonly isDecided: boolean;
}

export interface Rebase extends RebaseInput {
  readonly target: SchemaState;
  /** The folded names of the tables in which the target differs from the cluster schema. */
  readonly kept: ReadonlySet<string>;
  /** The tables whose definitions come from the winning side. */
  readonly won: ReadonlySet<string>;
  /** The tables in which the node loses a change. */
  readonly overruled: ReadonlySet<string>;
  /** Those of them that it has not just created. Only an operator may discard their changes. */
  readonly contradicted: readonly string[];
  /** The loser's UNIQUE indexes, which the target lacks. They stay if the combined rows satisfy them. */
  readonly uniques: readonly SchemaObject[];
  /** True if both sides may have run the same migration, so that some pending entries repeat it. */
  readonly isRepeated: boolean;
}

export function compareHistories(base: AgreedSchema, own: AgreedSchema, cluster: AgreedSchema): HistoryOrder {
  const contains = (outer: AgreedSchema, inner: AgreedSchema) =>
    (inner.userVersion ?? 0) <= (outer.userVersion ?? 0) && hasAllMigrations(outer.ledgers, inner.ledgers);
  if (hasSameHistory(own, base)) return "unchanged";
  if (hasSameHistory(own, cluster)) return "equal";
  // A side that has reverted a migration lacks it too, but is not behind.
  if (contains(cluster, own) && !contains(base, own)) return "behind";
  const isAhead = hasSameHistory(cluster, base) || (contains(own, cluster) && !contains(base, cluster));
  return isAhead && (cluster.decided ?? 0) <= base.version ? "ahead" : "diverged";
}

/** @param migrated tables on which the winner has run all of the other side's changes, and may have undone them since */
export function planRebase(input: RebaseInput, migrated: ReadonlySet<string>): Rebase {
  const { base, cluster, order } = input;
  const isFirst = base.version === 0;
  const names = isFirst ? matchRenamedTables(input.own, cluster) : input.own.names;
  const own = { ...input.own, names: unifyStableIds(names, cluster.names, base.names) };
  const [winner, loser] = order === "ahead" ? [own, cluster] : [cluster, own];
  const former = listFormerNames(winner).difference(listFormerNames(base));
  const won = listChangedTables({ before: base, after: winner }).union(migrated);
  for (const one of loser.objects) if (one.name === one.table && former.has(objectKey(one))) won.add(fold(one.name));
  const renames = [base, winner].flatMap(({ names }) => [...findTableOrigins(names, loser.names, {})]);
  for (const one of won) {
    for (const [name, { table }] of renames) if (one === name || one === table) won.add(name).add(table);
  }
  const target = new CombinedSchema(winner, loser, won);
  const overruled = new Set<string>();
  for (const [name, { table }] of findTableOrigins(loser.names, winner.names, {})) {
    const isAdditive = table in base.names && listParts(base, table).isSubsetOf(listParts(loser, table));
    // The cluster's columns have other nodes' values, which a node that is ahead must not drop.
    const mayExtend = !migrated.has(name) && (isFirst || isAdditive || order === "ahead");
    if (won.has(name) && mayExtend && !target.extend(name, table, base, former)) overruled.add(table);
  }
  for (const table of order === "behind" ? [] : isFirst ? migrated : won) {
    const changes = (schema: SchemaState) => listParts(schema, table).symmetricDifference(listParts(base, table));
    if (!changes(own).isSubsetOf(changes(target))) overruled.add(table);
  }
  const kept = listChangedTables(compareByName(cluster, target));
  for (const [name, { table }] of findTableOrigins(cluster.names, target.names, {})) {
    if (name !== table) kept.add(name).add(table);
  }
  const isRepeated = order === "unchanged"
    ? !isFirst &&
      !listChangedTables(compareByName(base, own)).isSubsetOf(listChangedTables(compareByName(cluster, own)))
    : !hasSameHistory(cluster, base);
  if (order === "ahead") overruled.clear();
  const contradicted = [...overruled].filter((table) => isFirst || table in base.names);
  return { ...input, own, target, kept, won, overruled, contradicted, uniques: target.uniques, isRepeated };
}

/** Has the winner's version of some tables, and the loser's version of all others. */
class CombinedSchema implements SchemaState {
  private readonly byKey = new Map<string, SchemaObject>();
  readonly names: Record<string, TableIds> = {};
  readonly uniques: SchemaObject[] = [];

  constructor(winner: SchemaState, private readonly loser: SchemaState, won: ReadonlySet<string>) {
    for (const side of [loser, winner]) {
      for (const object of side.objects.filter(({ table }) => won.has(fold(table)) === (side === winner))) {
        this.byKey.set(objectKey(object), object);
        if (object.type === "table") this.names[fold(object.name)] = side.names[fold(object.name)]!;
      }
    }
  }

  get objects(): SchemaObject[] {
    return [...this.byKey.values()];
  }

  /** Adds the loser's columns, indexes and triggers that the winner has never had. Returns false unless all of them fit. */
  extend(name: string, loserName: string, base: AgreedSchema, former: ReadonlySet<string>): boolean {
    const objects = this.loser.objects.filter(({ table }) => fold(table) === loserName);
    const source = objects.find(isStoredTable);
    let table = this.byKey.get(`table ${name}`)!;
    if (source === undefined || !isStoredTable(table)) return true;
    const ids = { ...this.names[name]!.columns };
    const knownIds = [this.names[name]!, ...Object.values(base.names)].flatMap(({ columns }) => Object.values(columns));
    let fits = true;
    for (const [column, clause] of parseTable(source.sql).columns) {
      const id = this.loser.names[loserName]!.columns[column]!;
      if (Object.hasOwn(ids, column) || knownIds.includes(id) || former.has(`column ${name} ${column}`)) continue;
      table = addColumn(table, clause);
      fits &&= table.sql.includes(clause.text);
      ids[column] = id;
    }
    this.byKey.set(objectKey(table), table);
    this.names[name] = { ...this.names[name]!, columns: ids };
    const known = former.union(new Set([...base.objects.map(objectKey), ...this.byKey.keys()]));
    for (const object of objects.filter((one) => one !== source && !known.has(objectKey(one)))) {
      const isUnique = tokenize(object.sql)[1] === "unique";
      if (!fitsTable(object, source, table) || (isUnique && base.version > 0)) fits = false;
      else if (isUnique) this.uniques.push(object);
      else this.byKey.set(objectKey(object), object);
    }
    return fits;
  }
}

/** Lists the tables, columns and other objects that a side has had at some time. */
function listFormerNames({ formerly }: AgreedSchema): Set<string> {
  return new Set([
    ...formerly?.tables.map(([name]) => `table ${fold(name!)}`) ?? [],
    ...formerly?.columns.map(([table, name]) => `column ${table} ${name}`) ?? [],
    ...formerly?.objects ?? [],
  ]);
}

/** Lists the normalized columns, constraints, indexes and triggers of a table. */
function listParts({ objects }: SchemaState, table: string): Set<string> {
  const parts = objects.filter((object) => fold(object.table) === table).flatMap((object) => {
    if (object.type !== "table") return [...normalizeObjects([object]).values()];
    const { columns, constraints, options } = parseTable(omitAddedKeyword(object.sql));
    return [...columns.values(), ...constraints.values(), options].map(({ tokens }) => JSON.stringify(tokens));
  });
  return new Set(parts);
}
