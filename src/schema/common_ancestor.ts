/**
 * Infers a merge base for a node that has never applied a cluster schema, because it was offline or the cluster used
 * local schemas. The past names of tables and columns show which side has the older version of each table.
 */
import type { Formerly } from "../sqlite/metadata/schema_history_sync.ts";
import type { Names, TableNames } from "../sqlite/ddl/stable_ids.ts";
import type { SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { type AgreedSchema, NOTHING_AGREED } from "./cluster_schema.ts";
import type { LocalSchema } from "./reconcile.ts";

/** The local or cluster schema, with its history. */
interface Side {
  readonly names: Names;
  readonly formerly: Formerly;
}

export interface Ancestor {
  /** The local schema, using the cluster's IDs for matching tables and columns. */
  readonly here: LocalSchema;
  /** The older version of each table. Tables that both sides have changed are omitted. */
  readonly base: AgreedSchema;
}

/**
 * Matches local tables with the cluster's and builds the base for a three-way merge.
 * @param formerly the local node's past tables and columns
 */
export function ancestorOf(here: LocalSchema, agreed: AgreedSchema, formerly: Formerly): Ancestor {
  const mine: Side = { names: here.names, formerly };
  const theirs: Side = {
    names: agreed.names,
    formerly: agreed.formerly ?? { tables: [], columns: [], fingerprints: [] },
  };
  const names: Record<string, TableNames> = { ...here.names };
  const common: Record<string, TableNames> = {};
  const objects: SchemaObject[] = [];
  const add = (from: readonly SchemaObject[], table: string, known: TableNames) => {
    common[table] = known;
    objects.push(...from.filter((object) => fold(object.table) === table));
  };
  for (const [table, own] of Object.entries(here.names)) {
    const there = tableNow(table, theirs) ?? Object.keys(agreed.names).find((name) => tableNow(name, mine) === table);
    if (there === undefined) {
      const dropped = agreed.dropped.find(({ name, isConfirmed }) => name === table && !isConfirmed);
      if (dropped !== undefined) names[table] = { ...own, id: dropped.id };
      continue;
    }
    const other = agreed.names[there]!;
    const isOlder = columnsNow(own, there, theirs);
    const isNewer = columnsNow(other, table, mine);
    if (isOlder !== undefined) {
      const ids = Object.entries(own.columns).map((
        [column, id],
      ) => [column, other.columns[isOlder.get(column)!] ?? id]);
      add(here.objects, table, names[table] = { id: other.id, columns: Object.fromEntries(ids) });
    } else if (isNewer !== undefined) {
      const then = new Map([...isNewer].map(([column, now]) => [now, other.columns[column]!]));
      const ids = Object.entries(own.columns).map(([column, id]) => [column, then.get(column) ?? id]);
      names[table] = { id: other.id, columns: Object.fromEntries(ids) };
      add(agreed.objects, there, other);
    }
  }
  return { here: { ...here, names }, base: { ...NOTHING_AGREED, objects, names: common } };
}

/** Follows renames to a table's current name on one side. Returns undefined if that side does not have the table. */
function tableNow(table: string, { names, formerly }: Side): string | undefined {
  const renamed = new Map(formerly.tables.map(([name, , now]) => [fold(name!), now]));
  const passed = new Set<string>();
  let name: string | undefined = table;
  while (name !== undefined && names[name] === undefined && !passed.has(name)) {
    passed.add(name);
    const now: string | null | undefined = renamed.get(name);
    name = now == null ? undefined : fold(now);
  }
  return name !== undefined && names[name] !== undefined ? name : undefined;
}

/**
 * Maps the columns of a table to their current names on one side, or to null if that side has dropped them.
 * @returns undefined if that side never had one of the columns, or if two columns map to the same name
 */
function columnsNow(
  { columns }: TableNames,
  table: string,
  { names, formerly }: Side,
): Map<string, string | null> | undefined {
  const present = names[table]!.columns;
  const known = new Map(
    formerly.columns.filter(([of]) => fold(of!) === table).map(([, name, now]) => [fold(name!), now && fold(now)]),
  );
  const found = new Map<string, string | null>();
  for (const column of Object.keys(columns)) {
    let name: string | null | undefined = column;
    for (let hops = 0; name != null && present[name] === undefined; hops++) {
      name = hops > known.size ? null : known.get(name);
    }
    if (name === undefined || (name !== null && [...found.values()].includes(name))) return undefined;
    found.set(column, name);
  }
  return found;
}
