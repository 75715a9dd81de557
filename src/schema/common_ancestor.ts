/**
 * A node that has never agreed to a schema has nothing to compare the cluster's with: it was away, or each node has migrated its
 * own so far. What tables and columns were called before tells which of the two is older, table by table.
 */
import type { Formerly } from "../sqlite/metadata/schema_history_sync.ts";
import type { Names, TableNames } from "../sqlite/ddl/stable_ids.ts";
import type { SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { type AgreedSchema, NOTHING_AGREED } from "./cluster_schema.ts";
import type { LocalSchema } from "./reconcile.ts";

/** One of two schemas, and what was there before it. */
interface Side {
  readonly names: Names;
  readonly formerly: Formerly;
}

export interface Ancestor {
  /** the node's schema, with the ids of the cluster where something is the same */
  readonly here: LocalSchema;
  /** what one of them has changed, and the other has not; tables that each has changed are not in it */
  readonly base: AgreedSchema;
}

/** @param formerly what this node had before */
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

/** What a table is called on a side that had it; undefined when it is not there. */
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
 * What the columns of a table are called on a side that had all of them, null for those that are gone.
 * @returns undefined when it never had one of them, or has made one of two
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
