/** The schema that a cluster has agreed on: a fact of the registry, changed by compare-and-set, and what a node has of it. */
import { Buffer } from "node:buffer";
import { zstdCompressSync, zstdDecompressSync } from "node:zlib";
import type { Database } from "../core/database_interface.ts";
import { RegistryKey } from "../core/registry_client.ts";
import type { Formerly } from "../sqlite/metadata/schema_history_sync.ts";
import { readFact, writeFact } from "../sqlite/catalog/internal_tables.ts";
import type { Ledgers } from "../sqlite/ddl/migration_tables.ts";
import type { SchemaState } from "../sqlite/ddl/three_way_merge.ts";

/** In the database: what its node has taken up */
const TAKEN = "schema_agreed";
export const SCHEMA_KEY: RegistryKey<AgreedSchema> = new RegistryKey("schema", unpack, pack);
export const SCHEMA_MODE_KEY: RegistryKey<SchemaMode> = new RegistryKey<SchemaMode>(
  "schema-mode",
  (text) => text === "replicated" ? text : "local",
  (mode) => mode,
);

export type SchemaMode = "local" | "replicated";

/** A table that a node has dropped. The others keep it until somebody says that it may go: they may have newer rows. */
export interface DroppedTable {
  readonly id: string;
  readonly name: string;
  readonly isConfirmed: boolean;
}

export interface AgreedSchema extends SchemaState {
  /** counts the changes; 0 before the first */
  readonly version: number;
  /** by id of a column, SQL of what the migration that made it gave to rows */
  readonly fills: Readonly<Record<string, string>>;
  readonly dropped: readonly DroppedTable[];
  readonly ledgers: Ledgers;
  /** `PRAGMA user_version`. Absent if the schema was proposed by a release that does not replicate it. */
  readonly userVersion?: number | undefined;
  /** The last schema version in which an application lowered `user_version`, as when it reverts a migration. */
  readonly userVersionLowered?: number | undefined;
  /** what rows in the streams may speak of, and a node that makes several changes at once never had */
  readonly formerly?: Formerly | undefined;
  /**
   * Somebody decided for the schema of one node in this version: what others have changed in the same tables before they take
   * it up does not count.
   */
  readonly decided?: number | undefined;
}

export const NOTHING_AGREED: AgreedSchema = { version: 0, objects: [], names: {}, fills: {}, dropped: [], ledgers: {} };

/** A schema of 500 tables has some 300 kB, and a message as a rule 1 MB at most. */
export function pack(schema: AgreedSchema): string {
  return zstdCompressSync(JSON.stringify(schema)).toString("base64");
}

export function unpack(text: string | undefined): AgreedSchema {
  if (text === undefined) return NOTHING_AGREED;
  return JSON.parse(zstdDecompressSync(Buffer.from(text, "base64")).toString());
}

/** Older releases store `userVersion` without applying it, so the stored value is only valid with this marker. */
interface StoredSchema extends AgreedSchema {
  readonly userVersionApplied?: true;
}

export function readTaken(db: Database): AgreedSchema {
  const { userVersionApplied, userVersion, ...schema }: StoredSchema = unpack(readFact(db, TAKEN));
  return userVersionApplied ? { ...schema, userVersion } : schema;
}

export function writeTaken(db: Database, agreed: AgreedSchema): void {
  const stored: StoredSchema = agreed.userVersion === undefined ? agreed : { ...agreed, userVersionApplied: true };
  writeFact(db, TAKEN, pack(stored));
}
