/** Reports a node's schema state and implements the operator actions of `marmot schema`. */
import type { KeyValueRegistry } from "../core/registry_client.ts";
import type { Database } from "../core/database_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import { transaction } from "../sqlite/driver/connection.ts";
import { readCapturedTables } from "../sqlite/metadata/id_partitions.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { readRelabeled } from "../sqlite/ddl/labels.ts";
import { readMigrationHistories } from "../sqlite/ddl/migration_tables.ts";
import { assignStableIds, readStableIds, unifyStableIds } from "../sqlite/ddl/stable_ids.ts";
import { readLegacyObjectKeys } from "../sqlite/catalog/name_rules.ts";
import { objectKey, readSchemaObjects } from "../sqlite/ddl/schema_objects.ts";
import { isLiteral } from "../sqlite/catalog/statement_check.ts";
import { readApplicationId } from "../sqlite/ddl/user_version.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { readMigrationVersion } from "../sqlite/ddl/ignored_version.ts";
import { isInMigration, mayCopyMigrations, updatePendingMigration } from "../sqlite/metadata/pending_migration.ts";
import { bytesToHex } from "../wire/bytes.ts";
import {
  type AgreedSchema,
  EMPTY_SCHEMA,
  readAppliedSchema,
  RejectedRecord,
  SCHEMA_KEY,
  SCHEMA_MODE_KEY,
  SCHEMA_RECORD_KEY,
  type SchemaMode,
} from "./cluster_schema.ts";
import { buildProposal, listSchemaDifferences, type LocalSchema, relabelAll } from "./reconcile.ts";
import { followUncapturedRenames } from "../sqlite/ddl/uncaptured_renames.ts";

const ID_BYTES = 6;

/** How a node's schema relates to the cluster schema. */
export interface SchemaReport {
  /** The cluster schema version that the node has applied, or 0 for none. */
  readonly version: number;
  /** The objects that differ from that version, such as "table notes". */
  readonly differs: readonly string[];
}

export function readLocalSchema(
  db: Database,
  randomBytes = (length: number): Uint8Array => crypto.getRandomValues(new Uint8Array(length)),
): LocalSchema {
  const objects = readSchemaObjects(db);
  const tables = objects.filter(({ type }) => type === "table").map(({ name }) => name);
  // Describing all tables takes longer than the rest, and only changed tables and migration histories need it.
  let captured: ReadonlySet<string> | undefined;
  const isCaptured = (table: string) => {
    captured ??= new Set(readCapturedTables(db).tables.map(({ name }) => fold(name)));
    return captured.has(fold(table));
  };
  const applied = readAppliedSchema(db);
  const step = { before: applied.objects, after: objects };
  const known = followUncapturedRenames(db, readStableIds(db), step, isCaptured);
  const names = assignStableIds(objects, known, () => bytesToHex(randomBytes(ID_BYTES)));
  const ledgers = readMigrationHistories(db, tables, isCaptured);
  const header = { userVersion: readMigrationVersion(db, applied.userVersion), applicationId: readApplicationId(db) };
  return { objects, names, ledgers, ...header, relabeled: readRelabeled(db, { objects, names }) };
}

export function reportSchema(db: Database): SchemaReport {
  const applied = readAppliedSchema(db);
  if (applied.version === 0) return { version: 0, differs: [] };
  let idCount = 0;
  const local = readLocalSchema(db, () => new Uint8Array([++idCount >> 8, idCount]));
  return { version: applied.version, differs: listSchemaDifferences(local, applied) };
}

export interface ClusterSchema {
  readonly mode: SchemaMode;
  /** Empty if the record was rejected. */
  readonly agreed: AgreedSchema;
  readonly rejection?: string;
}

export async function readClusterSchema(registry: KeyValueRegistry): Promise<ClusterSchema> {
  const [mode, record] = [await SCHEMA_MODE_KEY.get(registry), await SCHEMA_RECORD_KEY.get(registry)];
  return record instanceof RejectedRecord
    ? { mode, agreed: EMPTY_SCHEMA, rejection: record.reason }
    : { mode, agreed: record };
}

/**
 * Confirms that a table dropped on one node should be dropped on all nodes.
 * @param applied this node's schema, which the registry may not have followed yet
 * @throws MarmotError (usage) if the table has no unconfirmed drop
 */
export async function confirmDrop(registry: KeyValueRegistry, table: string, applied?: AgreedSchema): Promise<void> {
  const isTarget = ({ name, isConfirmed }: AgreedSchema["dropped"][number]) => name === fold(table) && !isConfirmed;
  await SCHEMA_KEY.update(registry, (agreed) => {
    if (!agreed.dropped.some(isTarget)) {
      // A migration under the write lease confirms its drops itself.
      const confirmed = [agreed, applied].flatMap((schema) => schema?.streamed === undefined ? [] : schema.dropped);
      if (confirmed.some(({ name }) => name === fold(table))) return undefined;
      const unconfirmed = agreed.dropped.filter(({ isConfirmed }) => !isConfirmed).map(({ name }) => name).join(", ");
      throw new MarmotError(
        `Cannot drop ${table} on all nodes: it has no unconfirmed drop. Run DROP TABLE on one node first. ` +
          (unconfirmed === ""
            ? "No tables are awaiting confirmation."
            : `Tables awaiting confirmation: ${unconfirmed}.`),
        EXIT.usage,
      );
    }
    const dropped = agreed.dropped.map((entry) => isTarget(entry) ? { ...entry, isConfirmed: true } : entry);
    return { ...agreed, version: agreed.version + 1, dropped };
  });
}

/** Returns the schema that a decision builds on. An older release may have applied the rejected record to this node. */
function replaceRejected({ version }: RejectedRecord, applied: AgreedSchema): AgreedSchema {
  const fills = Object.fromEntries(Object.entries(applied.fills).filter(([, sql]) => isLiteral(sql)));
  return { ...applied, fills, version: Math.max(version, applied.version) };
}

/** Resolves conflicting schema changes, or replaces a rejected record, by making this node's schema the cluster schema. */
export async function decideSchema(
  registry: KeyValueRegistry,
  db: Database,
  randomBytes: (length: number) => Uint8Array,
): Promise<void> {
  if (!hasInternalTables(db)) {
    throw new MarmotError("Cannot make this schema the cluster schema: the database is not replicated.", EXIT.usage);
  }
  const [local, applied] = [readLocalSchema(db, randomBytes), readAppliedSchema(db)];
  const appliedIds = new Set(Object.values(applied.names).map(({ id }) => id));
  await SCHEMA_RECORD_KEY.update(registry, (record) => {
    const agreed = record instanceof RejectedRecord ? replaceRejected(record, applied) : record;
    // The other nodes would get this node's definitions, but not the rows that belong to them.
    if (isInMigration(db) && (agreed.streamed ?? 0) > (applied.streamed ?? 0)) {
      const advice = "To keep this node's schema, run the same migration on another node. Otherwise, decide there.";
      throw new MarmotError(`Cannot decide: this node lacks another node's migration. ${advice}`, EXIT.usage);
    }
    const names = unifyStableIds(local.names, agreed.names, applied.names);
    // Keep tables that other nodes have created and this node has not yet received.
    const isNew = (table: string) => !appliedIds.has(agreed.names[table]?.id ?? "") && names[table] === undefined;
    const added = Object.entries(agreed.names).filter(([table]) => isNew(table));
    const objects = [...local.objects, ...agreed.objects.filter(({ table }) => isNew(fold(table)))];
    const decided = relabelAll({ ...local, objects, names: { ...names, ...Object.fromEntries(added) } });
    const next = buildProposal(decided, agreed, {});
    return { ...next, decided: next.version };
  });
  // Under the write lease, the node then sends its tables too, because the other nodes' rows may not fit its schema.
  if (!mayCopyMigrations(db)) return;
  transaction(db, "IMMEDIATE", () => updatePendingMigration(db, () => ({ isComplete: true })));
}

/**
 * Returns true until the cluster schema covers the objects that version 0.7 excluded by name. They must be agreed
 * through the registry, because an image would replace the other nodes' rows instead of merging them.
 */
export function hasUnmergedObjects(db: Database): boolean {
  const legacy = readLegacyObjectKeys(db);
  if (legacy.size === 0) return false;
  const [base, local] = [readAppliedSchema(db), readLocalSchema(db)];
  const agreed = new Set(base.objects.map(objectKey));
  const isFormerHistory = (name: string) => name in base.ledgers && !(name in local.ledgers);
  return local.objects.some((object) =>
    legacy.has(objectKey(object)) && (!agreed.has(objectKey(object)) || isFormerHistory(fold(object.name)))
  );
}
