/** Decides how another node's image relates to this node's own migration. See docs/internals/migrations.md. */
import type { Database } from "../../core/database_interface.ts";
import { readLocalSchema } from "../../schema/admin.ts";
import { type AgreedSchema, hasUnnoticedMigration, readAppliedSchema } from "../../schema/cluster_schema.ts";
import { hasDeviceMigration } from "../../schema/device_changes.ts";
import { findRetainedTables, hasSameHistory, omitTables } from "../../schema/reconcile.ts";
import { compareHistories, planRebase, type Rebase, type RebaseInput } from "../../schema/rebase.ts";
import type { SchemaState } from "../../sqlite/ddl/three_way_merge.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { compareByName, listChangedObjects, listChangedTables } from "../../sqlite/image/schema_step.ts";
import { readGaps } from "../../sqlite/metadata/capture_gaps.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import { readParkedTables } from "../../sqlite/metadata/parked_changes.ts";
import { readPendingMigration } from "../../sqlite/metadata/pending_migration.ts";
import { readFormerSchema } from "../../sqlite/metadata/schema_history_sync.ts";
import type { MigrationContents } from "./job_context.ts";

export const UNSHARED_MIGRATION =
  "this node has run a migration that cannot be combined with the cluster's. It keeps its writes, and continues once " +
  "another node has the same migrations. To discard its migration instead, run `marmot schema DATABASE --decide` on " +
  "another node. Unless a migration history records it, that also undoes all unpublished writes, and saves them for " +
  "review";

export interface Overlap {
  /** Set if this node does not have the schema that the image builds on. */
  readonly rebase?: Rebase;
  /** The tables that both of two different migrations have changed. This node's image must then copy them. */
  readonly shared?: Iterable<string>;
}

const RIVAL = "this node has run a migration at the same time";

/**
 * Returns how to apply the image, or the reason why only a resync can bring its result to this database.
 * @param latest the newest cluster schema, or undefined for a database that publishes nothing
 */
export function findOverlap(db: Database, contents: MigrationContents, latest?: AgreedSchema): Overlap | string {
  const { before, after } = contents;
  const pending = readPendingMigration(db);
  if (before === undefined) return pending === undefined ? {} : RIVAL;
  const input = readRebaseInput(db, after);
  const { base, own, order } = input;
  const copied = new Set(contents.copied.map(({ name }) => fold(name)));
  const changed = listChangedTables({ before, after }).union(copied);
  const touched = changed.union(new Set(contents.patched.map(({ name }) => fold(name))));
  const differing = listChangedTables(compareByName(before, own));
  // This node's own image will copy the tables that only it has rebuilt.
  const gaps = readGaps(db).filter(({ table }) => !(order === "ahead" || (pending && differing.has(table))));
  const unfit = [...readParkedTables(db), ...gaps].map(({ table }) => fold(table))
    .find((name) => touched.has(name) && !copied.has(name) && name in after.names);
  if (unfit !== undefined) return describeUnfit(unfit);
  const isBehind = base.version < after.version - 1;
  // The first image of a cluster copies every table.
  const isFirst = before.objects.length === 0;
  if (pending === undefined && order === "unchanged") {
    const table = [...differing].find((name) => isBehind || touched.has(name));
    if (!isFirst) return table === undefined ? {} : describeUnfit(table);
    return { rebase: latest ? planRebase(input, new Set()) : { ...planRebase(input, touched), overruled: new Set() } };
  }
  if (isBehind) return RIVAL;

  const shared = touched.intersection(differing.union(new Set(pending?.replaced)));
  const isRecordedTwice = order !== "unchanged" && !hasSameHistory(after, base);
  if (!isRecordedTwice && shared.size === 0) return {};
  if (pending?.route === "image only" || order === "diverged") return RIVAL;
  const migrated = order === "ahead" ? touched.intersection(new Set(Object.keys(own.names))) : touched;
  const rebase = planRebase(input, isRecordedTwice && order !== "equal" && !isFirst ? migrated : new Set());
  const alterable = listAlterableTables(db, before, own).difference(copied);
  const isKept = (name: string) => alterable.has(name) && after.names[name]?.id === before.names[name]?.id;
  if (!rebase.isRepeated && rebase.overruled.size === 0 && shared.values().every(isKept)) return { shared };
  // If the cluster has caught up since, a snapshot compares the rows of the same release.
  const newest = latest !== undefined && latest.version > after.version ? latest : after;
  if (order === "ahead" && compareHistories(base, own, newest) !== "ahead") return RIVAL;
  return isFirst || listChangedTables({ before: rebase.own, after: rebase.target }).isSubsetOf(copied)
    ? { rebase }
    : RIVAL;
}

/**
 * Returns true if a resync would discard a part of this node's migration. Its application needs that schema, so the
 * resync waits for an operator. Unconfirmed work under the write lease is discarded without one.
 */
export function awaitsOwnMigration(db: Database, cluster: AgreedSchema, isUnconfirmed = false): boolean {
  const pending = readPendingMigration(db);
  if (isUnconfirmed || pending?.isDiscarded || pending?.route === "image only") return false;
  if (pending === undefined && !hasDeviceMigration(db)) return false;
  const { isDecided, order, contradicted } = planResyncRebase(db, cluster);
  return !isDecided && (order === "diverged" || contradicted.length > 0);
}

export function planResyncRebase(db: Database, cluster: AgreedSchema): Rebase {
  const input = readRebaseInput(db, cluster);
  const listTables = ({ objects }: AgreedSchema) => new Set(objects.map(({ table }) => fold(table)));
  // The application will run a discarded migration again, so none of its tables may remain.
  if (input.order === "diverged") return planRebase(input, listTables(cluster).union(listTables(input.own)));
  const isBehind = input.order === "behind" && input.base.version > 0;
  return planRebase(input, input.isDecided || isBehind ? listTables(cluster) : new Set());
}

export function readRebaseInput(db: Database, cluster: AgreedSchema): RebaseInput {
  const [base, local] = [readAppliedSchema(db), readLocalSchema(db)];
  const own = {
    ...base,
    ...local,
    ...omitTables(local, findRetainedTables(local, base)),
    formerly: readFormerSchema(db),
  };
  const hasBase = base.version > 0 || readPendingMigration(db) !== undefined || hasUnnoticedMigration(db);
  const order = hasBase ? compareHistories(base, own, cluster) : "unchanged";
  return { base, own, cluster, order, isDecided: (cluster.decided ?? 0) > base.version };
}

function describeUnfit(table: string): string {
  return `table ${table} is not in the state that it builds on`;
}

/** Lists the tables on which an image's ALTER TABLE keeps this node's changes. It would replace triggers. */
function listAlterableTables(db: Database, before: SchemaState, own: SchemaState): Set<string> {
  const triggered = listChangedObjects(compareByName(before, own)).filter(({ type }) => type === "trigger");
  const captured = readCapturedTables(db).tables.map(({ name }) => fold(name));
  return new Set(captured.filter((name) => own.names[name]?.id === before.names[name]?.id))
    .difference(new Set([...triggered, ...readGaps(db)].map(({ table }) => fold(table))));
}
