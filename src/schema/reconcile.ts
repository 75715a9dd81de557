/**
 * Compares and merges three schemas: the local schema, the cluster schema last applied, and the current cluster schema.
 */
import { type LedgerChange, ledgerChanges, type Ledgers, sameLedgers } from "../sqlite/ddl/migration_tables.ts";
import { mergeSchemas, type SchemaState } from "../sqlite/ddl/three_way_merge.ts";
import { joinNames, type Names, originsOf } from "../sqlite/ddl/stable_ids.ts";
import { differences, meaningsOf, nameOf, type SchemaObject } from "../sqlite/ddl/schema_objects.ts";
import { planSchema, type SchemaPlan } from "../sqlite/ddl/migration_planner.ts";
import { fold } from "../sqlite/driver/quote.ts";
import type { AgreedSchema, DroppedTable } from "./cluster_schema.ts";

/** Stands for all migration history tables in a list of differences. It appears in node reports. */
export const LEDGERS = "migration ledgers";

/** The schema of the local database. */
export interface LocalSchema extends SchemaState {
  readonly ledgers: Ledgers;
  readonly userVersion: number;
}

/** A migration plan, and the state to store with it. */
export interface NextSchema extends SchemaPlan {
  readonly names: Names;
  readonly ledgers: readonly LedgerChange[];
  readonly userVersion: number;
}

/** Returns the tables that another node has dropped and this node keeps until the drop is confirmed. */
export function keptTables(here: SchemaState, agreed: AgreedSchema): DroppedTable[] {
  const ids = new Set(Object.values(here.names).map(({ id }) => id));
  const there = new Set(Object.values(agreed.names).map(({ id }) => id));
  return agreed.dropped.filter(({ id, isConfirmed }) => !isConfirmed && ids.has(id) && !there.has(id));
}

/** Removes the given tables, and the objects that belong to them, from a schema. */
function without({ objects, names }: SchemaState, dropped: readonly DroppedTable[]): SchemaState {
  if (dropped.length === 0) return { objects, names };
  const ids = new Set(dropped.map(({ id }) => id));
  const isGone = (table: string) => ids.has(names[fold(table)]?.id ?? "");
  return {
    objects: objects.filter(({ table }) => !isGone(table)),
    names: Object.fromEntries(Object.entries(names).filter(([, { id }]) => !ids.has(id))),
  };
}

/** Lists the objects that differ from a cluster schema. The list also covers `user_version` and migration history. */
export function unagreed(here: LocalSchema, agreed: AgreedSchema): string[] {
  const own = without(here, keptTables(here, agreed));
  const found = differences(meaningsOf(own.objects), meaningsOf(agreed.objects));
  if (here.userVersion !== (agreed.userVersion ?? 0)) found.push("user_version");
  return sameLedgers(here.ledgers, agreed.ledgers) ? found : [...found, LEDGERS];
}

/**
 * Plans the migration to the current cluster schema, preserving local changes made since `base`.
 * @param base the cluster schema that this node last applied
 * @throws Error if the local and remote changes cannot be combined
 */
export function follow(given: LocalSchema, base: AgreedSchema, agreed: AgreedSchema): NextSchema {
  const here = { ...given, names: joinNames(given.names, agreed.names, base.names) };
  const kept = keptTables(here, agreed);
  const own = without(here, kept);
  const isDecided = (agreed.decided ?? 0) > base.version;
  const changed = differences(meaningsOf(without(here, keptTables(here, base)).objects), meaningsOf(base.objects));
  const merged = changed.length === 0 ? agreed : mergeSchemas(isDecided ? decidedBase(own, agreed) : base, agreed, own);
  const names = { ...merged.names };
  const objects: SchemaObject[] = [...merged.objects];
  const taken = new Set(objects.map(nameOf));
  const isKept = new Set(kept.map(({ id }) => id));
  for (const [name, table] of Object.entries(here.names)) {
    if (!isKept.has(table.id) || names[name] !== undefined) continue;
    names[name] = table;
    objects.push(...here.objects.filter((object) => fold(object.table) === name && !taken.has(nameOf(object))));
  }
  const isSame = differences(meaningsOf(here.objects), meaningsOf(objects)).length === 0;
  const plan = isSame ? { statements: [], rebuilt: new Map() } : planSchema(
    here.objects,
    objects,
    originsOf(here.names, names, agreed.fills),
  );
  const userVersion = mergeUserVersion(here.userVersion, base, agreed);
  return { ...plan, names, ledgers: ledgerChanges(base.ledgers, agreed.ledgers, here.ledgers), userVersion };
}

/**
 * Merges `user_version`. The higher value wins, because a value that is too low makes the application repeat migrations.
 * It decreases only if an application lowered it or an operator chose another node's schema.
 */
function mergeUserVersion(local: number, base: AgreedSchema, agreed: AgreedSchema): number {
  const [before, remote] = [base.userVersion ?? 0, agreed.userVersion];
  if (remote === undefined) return local;
  if ((agreed.decided ?? 0) > base.version) return remote;
  if (remote === before) return local;
  const isLowered = (agreed.userVersionLowered ?? 0) > base.version;
  return isLowered && local === before ? remote : Math.max(local, remote);
}

/** Returns the merge base after `marmot schema --decide`: only tables that the cluster lacks count as local changes. */
function decidedBase({ objects, names }: SchemaState, agreed: AgreedSchema): SchemaState {
  const isOwn = (table: string) => agreed.names[fold(table)] === undefined && names[fold(table)] !== undefined;
  return {
    objects: objects.filter(({ table }) => !isOwn(table)),
    names: Object.fromEntries(Object.entries(names).filter(([name]) => !isOwn(name))),
  };
}

/** Builds the next version of the cluster schema from the local schema. */
export function proposal(
  here: LocalSchema,
  agreed: AgreedSchema,
  { fills = {}, formerly = agreed.formerly }: Partial<Pick<AgreedSchema, "fills" | "formerly">>,
): AgreedSchema {
  const { objects, names } = without(here, keptTables(here, agreed));
  const ids = new Set(Object.values(names).map(({ id }) => id));
  const gone = Object.entries(agreed.names).filter(([, { id }]) => !ids.has(id)).map(([name, { id }]) => {
    return { id, name, isConfirmed: false };
  });
  return {
    version: agreed.version + 1,
    objects,
    names,
    fills: { ...agreed.fills, ...fills },
    dropped: [...agreed.dropped, ...gone],
    ledgers: here.ledgers,
    userVersion: here.userVersion,
    userVersionLowered: here.userVersion < (agreed.userVersion ?? 0) ? agreed.version + 1 : agreed.userVersionLowered,
    formerly,
  };
}
