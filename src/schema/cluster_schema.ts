/**
 * Defines the cluster schema, which nodes update in the registry by compare-and-set, and each node's stored copy of it.
 */
import { Buffer } from "node:buffer";
import { zstdCompressSync, zstdDecompressSync } from "node:zlib";
import type { Database } from "../core/database_interface.ts";
import { rememberLast } from "../core/maps.ts";
import { RegistryKey } from "../core/registry_client.ts";
import type { Log } from "../core/runtime_interface.ts";
import { APPLIED_SCHEMA_KEY } from "../sqlite/metadata/pending_migration.ts";
import { SCHEMA_MODE_METADATA_KEY, SCHEMA_SETTING_METADATA_KEY } from "../sqlite/metadata/restored_settings.ts";
import type { FormerSchema } from "../sqlite/metadata/schema_history_sync.ts";
import { readMetadata, writeMetadata } from "../sqlite/catalog/internal_tables.ts";
import type { Labels } from "../sqlite/ddl/labels.ts";
import { hasMigrationTool, type MigrationHistories } from "../sqlite/ddl/migration_tables.ts";
import type { SchemaState } from "../sqlite/ddl/three_way_merge.ts";
import { RejectedInputError } from "../sqlite/catalog/statement_check.ts";
import { checkSchemaRecord, isFields, isVersion } from "../sqlite/ddl/record_check.ts";

/** A record that decompresses to more is rejected. */
const MAX_RECORD_BYTES = 128 * 2 ** 20;

/** Reading or writing a record that fails its check throws RejectedInputError. */
export const SCHEMA_KEY: RegistryKey<AgreedSchema> = new RegistryKey("schema", decodeValidRecord, encodeRecord);
/** The same key, for callers that continue without a record that fails its check. */
export const SCHEMA_RECORD_KEY: RegistryKey<AgreedSchema | RejectedRecord> = new RegistryKey(
  SCHEMA_KEY.name,
  decodeRecord,
  encodeRecord,
);
export const SCHEMA_SETTING_KEY: RegistryKey<SchemaSetting> = new RegistryKey("schema-mode", decodeSetting, String);
/** The same key, for callers to which it does not matter how migrations travel. */
export const SCHEMA_MODE_KEY: RegistryKey<SchemaMode> = new RegistryKey<SchemaMode>(
  SCHEMA_SETTING_KEY.name,
  (text) => toSchemaMode(decodeSetting(text)),
  String,
);

export type SchemaMode = "local" | "replicated";

/**
 * With "images", every migration travels as an image. With "replicated", that begins when the cluster uses the write
 * lease. "auto" is local until the application records a migration, and then becomes "images".
 */
export type SchemaSetting = SchemaMode | "images" | "auto";

function decodeSetting(text: string | undefined): SchemaSetting {
  return text === "replicated" || text === "images" || text === "auto" ? text : "local";
}

export function toSchemaMode(setting: SchemaSetting): SchemaMode {
  return setting === "replicated" || setting === "images" ? "replicated" : "local";
}

/** Returns the database's copy of the setting. It changes from "auto" to "images" before the registry does. */
export function readSchemaSetting(db: Database): SchemaSetting {
  return decodeSetting(readMetadata(db, SCHEMA_SETTING_METADATA_KEY) ?? readMetadata(db, SCHEMA_MODE_METADATA_KEY));
}

/** Returns true between the application's first migration and the check that makes it pending, which ends "auto". */
export function hasUnnoticedMigration(db: Database): boolean {
  return readSchemaSetting(db) === "auto" && hasMigrationTool(db);
}

export function writeSchemaSetting(db: Database, setting: SchemaSetting): void {
  const mode = toSchemaMode(setting);
  writeMetadata(db, SCHEMA_MODE_METADATA_KEY, mode);
  if (readSchemaSetting(db) !== setting) writeMetadata(db, SCHEMA_SETTING_METADATA_KEY, setting);
}

export function logAutomaticSchema(log: Log): void {
  log.info("replicating the schema, because the application records its migrations", {
    hint: "to run each migration on every node instead, use `marmot schema local`",
  });
}

/** A table that one node has dropped. Other nodes may have newer rows, so they keep it until an operator confirms. */
export interface DroppedTable {
  readonly id: string;
  readonly name: string;
  readonly isConfirmed: boolean;
}

/** One version of the cluster schema, as stored in the registry. */
export interface AgreedSchema extends SchemaState {
  /** Increases with each change. It is 0 until a node proposes a schema. */
  readonly version: number;
  /** The SQL value that a migration gave to existing rows when it added a column, keyed by column ID. */
  readonly fills: Readonly<Record<string, string>>;
  readonly dropped: readonly DroppedTable[];
  /** The contents of the migration history tables. */
  readonly ledgers: MigrationHistories;
  /** `PRAGMA user_version`. Absent if the schema was proposed by a release that does not replicate it. */
  readonly userVersion?: number | undefined;
  /** The last schema version in which an application lowered `user_version`, as when it reverts a migration. */
  readonly userVersionLowered?: number | undefined;
  /** The labels that applications have changed. Version 0.13 stores them without applying them, and proposes none. */
  readonly labels?: Labels | undefined;
  /**
   * Past tables, columns and constraints. Stream messages may refer to them, but a node that skips versions never had
   * them.
   */
  readonly formerly?: FormerSchema | undefined;
  /**
   * The version in which an operator ran `marmot schema --decide`. Nodes that apply it discard their own changes to the
   * same tables.
   */
  readonly decided?: number | undefined;
  /** The last version that a migration in the change stream has committed. A node gets it only from there. */
  readonly streamed?: number | undefined;
}

export const EMPTY_SCHEMA: AgreedSchema = { version: 0, objects: [], names: {}, fills: {}, dropped: [], ledgers: {} };

/** Serializes and compresses a schema. 500 tables take about 300 kB, and brokers usually limit messages to 1 MB. */
export function encodeSchema(schema: AgreedSchema): string {
  return zstdCompressSync(JSON.stringify(schema)).toString("base64");
}

const parseSchema = rememberLast<AgreedSchema>((text) =>
  JSON.parse(zstdDecompressSync(Buffer.from(text, "base64")).toString())
);

/** Decodes a schema that this node has stored. */
export function decodeSchema(text: string | undefined): AgreedSchema {
  return text === undefined ? EMPTY_SCHEMA : parseSchema(text);
}

/** A value of the registry key that no node may apply. */
export class RejectedRecord {
  readonly reason: string;

  /** @param version the version that it claims, or 0. The record that replaces it gets a higher one. */
  constructor(cause: string, readonly version: number) {
    this.reason = `the cluster's schema record was rejected, because ${cause}`;
  }
}

function decodeRecord(text: string | undefined): AgreedSchema | RejectedRecord {
  if (text === undefined) return EMPTY_SCHEMA;
  let record: unknown;
  try {
    const json = zstdDecompressSync(Buffer.from(text, "base64"), { maxOutputLength: MAX_RECORD_BYTES });
    record = JSON.parse(json.toString());
  } catch {
    return new RejectedRecord(`it is not compressed JSON of at most ${MAX_RECORD_BYTES / 2 ** 20} MiB`, 0);
  }
  try {
    checkSchemaRecord(record);
    return record as AgreedSchema;
  } catch (error) {
    if (!(error instanceof RejectedInputError)) throw error;
    return new RejectedRecord(error.message, isFields(record) && isVersion(record.version) ? record.version : 0);
  }
}

function decodeValidRecord(text: string | undefined): AgreedSchema {
  const record = decodeRecord(text);
  if (record instanceof RejectedRecord) throw new RejectedInputError(record.reason);
  return record;
}

/** A node never writes a record that the others would reject. */
function encodeRecord(record: AgreedSchema | RejectedRecord): string {
  checkSchemaRecord(record);
  return encodeSchema(record as AgreedSchema);
}

/** Older releases store `userVersion` without applying it, so the stored value is only valid with this marker. */
interface StoredSchema extends AgreedSchema {
  readonly userVersionApplied?: true;
}

/** Returns the cluster schema that this node last applied. */
export function readAppliedSchema(db: Database): AgreedSchema {
  const { userVersionApplied, userVersion, ...schema }: StoredSchema = decodeSchema(
    readMetadata(db, APPLIED_SCHEMA_KEY),
  );
  return userVersionApplied ? { ...schema, userVersion } : schema;
}

export function writeAppliedSchema(db: Database, agreed: AgreedSchema): void {
  const stored: StoredSchema = agreed.userVersion === undefined ? agreed : { ...agreed, userVersionApplied: true };
  writeMetadata(db, APPLIED_SCHEMA_KEY, encodeSchema(stored));
}
