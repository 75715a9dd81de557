/** Decides how another node's image relates to this node's own migration. See docs/internals/migrations.md. */
import type { Database } from "../../core/database_interface.ts";
import { readLocalSchema } from "../../schema/admin.ts";
import { type AgreedSchema, readAppliedSchema } from "../../schema/cluster_schema.ts";
import { findRetainedTables, hasSameHistory, omitTables } from "../../schema/reconcile.ts";
import { hasAllMigrations } from "../../sqlite/ddl/migration_tables.ts";
import type { SchemaObject } from "../../sqlite/ddl/schema_objects.ts";
import { unifyStableIds } from "../../sqlite/ddl/stable_ids.ts";
import type { SchemaState } from "../../sqlite/ddl/three_way_merge.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import {
  identifyByName,
  listChangedObjects,
  listChangedTables,
  type SchemaStep,
} from "../../sqlite/image/schema_step.ts";
import { readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { readParkedTables } from "../../sqlite/metadata/parked_changes.ts";
import { readPendingMigration } from "../../sqlite/metadata/pending_migration.ts";
import type { MigrationContents } from "./job_context.ts";

export const UNSHARED_MIGRATION =
  "this node has run a migration that cannot be combined with the cluster's. It keeps its writes, and continues once " +
  "another node has the same migrations. To discard it instead, run `marmot schema --decide` on another node";

export interface Overlap {
  /** True if this node has run the image's migration too. */
  readonly isRepeated?: boolean;
  /** Replaces the image's own step if this node does not have the schema that it builds on. */
  readonly step?: SchemaStep;
  /** The tables that both of two different migrations have changed. This node's image must then copy them. */
  readonly shared?: Iterable<string>;
}

const RIVAL = "this node has run a migration at the same time";

/** Returns how to apply the image, or the reason why only a resync can bring its result to this database. */
export function findOverlap(db: Database, contents: MigrationContents): Overlap | string {
  const { before, after } = contents;
  const pending = readPendingMigration(db);
  if (before === undefined) return pending === undefined ? {} : RIVAL;
  const { applied, own, hasNewHistory } = readOwnSchema(db);
  const copied = new Set(contents.copied.map(({ name }) => fold(name)));
  const changed = listChangedTables({ before, after }).union(copied);
  const touched = changed.union(new Set(contents.patched.map(({ name }) => fold(name))));
  const differing = listChangedTables(compareByName(before, own));
  const unfit = [...readParkedTables(db), ...readGaps(db)].map(({ table }) => fold(table))
    .find((name) => touched.has(name) && !copied.has(name) && name in after.names);
  if (unfit !== undefined) return describeUnfit(unfit);
  const isBehind = applied.version < after.version - 1;
  // The first image of a cluster copies every table.
  const isFirst = before.objects.length === 0;
  const step = replaceObjects(own, after, isFirst ? touched.union(listFormerTables(after)) : touched);
  if (pending === undefined && !hasNewHistory) {
    const table = [...differing].find((name) => isBehind || touched.has(name));
    return isFirst ? { step } : table === undefined ? {} : describeUnfit(table);
  }
  if (isBehind) return RIVAL;

  const shared = touched.intersection(differing.union(new Set(pending?.replaced)));
  const isRecordedTwice = hasNewHistory && !hasSameHistory(after, applied);
  if (!isRecordedTwice && shared.size === 0) return {};
  if (pending?.route === "image only") return RIVAL;
  if ((isRecordedTwice || !changed.isDisjointFrom(shared)) && containsOwnMigration(db, after)) {
    const names = unifyStableIds(own.names, after.names, before.names);
    const unequal = listChangedTables({ before: after, after: { ...own, names } });
    return isFirst || unequal.isDisjointFrom(touched.difference(copied)) ? { isRepeated: true, step } : RIVAL;
  }
  const alterable = listAlterableTables(db, before, own).difference(copied);
  const isKept = (name: string) => alterable.has(name) && after.names[name]?.id === before.names[name]?.id;
  return !isRecordedTwice && shared.values().every(isKept) ? { shared } : RIVAL;
}

/** Returns true if a cluster schema has this node's unpublished migration: by its history, or else by its DDL. */
export function containsOwnMigration(db: Database, cluster: AgreedSchema): boolean {
  const { applied, local, own, hasNewHistory } = readOwnSchema(db);
  if (hasNewHistory) {
    // A migration that this node has reverted is missing from its history too.
    const hasAdvanced = local.userVersion > (applied.userVersion ?? 0) ||
      !hasAllMigrations(applied.ledgers, local.ledgers);
    return hasSameHistory(local, cluster) ||
      (hasAdvanced && local.userVersion <= (cluster.userVersion ?? 0) &&
        hasAllMigrations(cluster.ledgers, local.ledgers));
  }
  return listChangedTables(compareByName(applied, own)).isDisjointFrom(listChangedTables(compareByName(cluster, own)));
}

/**
 * Returns true if a resync must wait until the cluster has this node's migration. Discarding it would discard the
 * pending writes too, because they cannot be told from its own. Only a cluster with the write lease accepts that.
 */
export function awaitsOwnMigration(db: Database, cluster: AgreedSchema, usesLease: boolean): boolean {
  const pending = readPendingMigration(db);
  if (usesLease || pending === undefined || pending.isDiscarded) return false;
  return (cluster.decided ?? 0) <= readAppliedSchema(db).version && !containsOwnMigration(db, cluster);
}

function readOwnSchema(db: Database) {
  const [applied, local] = [readAppliedSchema(db), readLocalSchema(db)];
  const own = omitTables(local, findRetainedTables(local, applied));
  const hasBase = applied.version > 0 || readPendingMigration(db) !== undefined;
  return { applied, local, own, hasNewHistory: hasBase && !hasSameHistory(local, applied) };
}

function describeUnfit(table: string): string {
  return `table ${table} is not in the state that it builds on`;
}

function compareByName(before: SchemaState, after: SchemaState): SchemaStep {
  return { before: identifyByName(before.objects), after: identifyByName(after.objects) };
}

/** Returns the step that gives some of this node's tables the definitions that they have in another schema. */
function replaceObjects(own: SchemaState, other: SchemaState, tables: ReadonlySet<string>): SchemaStep {
  const isReplaced = ({ table }: SchemaObject) => tables.has(fold(table));
  const objects = [...own.objects.filter((object) => !isReplaced(object)), ...other.objects.filter(isReplaced)];
  return compareByName(own, { objects, names: {} });
}

/** Lists the tables that the origin has dropped or renamed. */
function listFormerTables({ formerly }: AgreedSchema): Set<string> {
  return new Set(formerly?.tables.map(([name]) => fold(name!)));
}

/** Lists the tables on which an image's ALTER TABLE keeps this node's changes. It would replace triggers. */
function listAlterableTables(db: Database, before: SchemaState, own: SchemaState): Set<string> {
  const triggered = listChangedObjects(compareByName(before, own)).filter(({ type }) => type === "trigger");
  const captured = readCapturedTables(db).tables.map(({ name }) => fold(name));
  return new Set(captured.filter((name) => own.names[name]?.id === before.names[name]?.id))
    .difference(new Set(triggered.map(({ table }) => fold(table))));
}
