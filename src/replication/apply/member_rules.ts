/**
 * Describes in the registry which rows each full member accepts from a device, so that the device can keep the others
 * pending. See docs/internals/roles.md.
 */
import { Buffer } from "node:buffer";
import { zstdCompressSync, zstdDecompressSync } from "node:zlib";
import type { Database } from "../../core/database_interface.ts";
import { RegistryKey } from "../../core/registry_client.ts";
import { getExclusionReason, type TablePatterns, toApplicationName } from "../../core/table_filter.ts";
import { type DeviceChanges, HISTORY_CHANGE } from "../../schema/device_changes.ts";
import { listMigrations, listStoredTables, readMigrationHistories } from "../../sqlite/ddl/migration_tables.ts";
import { readUserVersion } from "../../sqlite/ddl/user_version.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import type { InstalledState } from "../../sqlite/install/installed_state.ts";
import { readMigrationVersion } from "../../sqlite/ddl/ignored_version.ts";
import {
  type HistoryRows,
  type KnownTable,
  readHistoryRows,
  SchemaHistory,
} from "../../sqlite/metadata/schema_history.ts";
import type { TableShape } from "../../wire/change.ts";
import { knowsConstraints, matchColumns } from "./shape_fit.ts";
import type { TableMapping } from "./table_mapping.ts";

export interface MemberSchema {
  readonly history: HistoryRows;
  /** See `readMigrations`. */
  readonly migrations: readonly string[];
  readonly userVersion: number;
}

export interface MemberRules extends TablePatterns {
  readonly id: string;
  readonly name: string;
  /** See `listRaisedIdLimits`. */
  readonly idLimits: Readonly<Record<string, number>>;
  /** Absent if the schema is replicated. */
  readonly schema?: MemberSchema | undefined;
}

export interface ClusterRules {
  /** A member of version 0.13 has no entry. */
  readonly members: readonly MemberRules[];
  /** The migrations that a member has had and no longer lists. Some tools record only the latest one. */
  readonly superseded: readonly string[];
}

export const MEMBER_RULES_KEY: RegistryKey<ClusterRules> = new RegistryKey<ClusterRules>(
  "member-rules",
  (text) =>
    text === undefined
      ? { members: [], superseded: [] }
      : JSON.parse(zstdDecompressSync(Buffer.from(text, "base64")).toString()),
  (rules) => zstdCompressSync(JSON.stringify(rules)).toString("base64"),
);

export function readMemberSchema(db: Database, installed: InstalledState): MemberSchema {
  return { history: readHistoryRows(db), migrations: readMigrations(db, installed), userVersion: readUserVersion(db) };
}

/** Lists the recorded migrations, each after the name of its history table. */
function readMigrations(db: Database, { captured }: InstalledState): string[] {
  const histories = readMigrationHistories(db, listStoredTables(db), (table) => captured.has(fold(table)));
  return listMigrations(histories).flatMap(([table, ...names]) => names.map((name) => `${table} ${name}`));
}

/** Returns the rules with a member's current entry, and without the entries of the nodes that have left. */
export function updateRules(rules: ClusterRules, own: MemberRules, nodeIds: ReadonlySet<string>): ClusterRules {
  const former = rules.members.find(({ id }) => id === own.id);
  const removed = new Set(former?.schema?.migrations).difference(new Set(own.schema?.migrations));
  const members = former === undefined
    ? [...rules.members, own]
    : rules.members.map((one) => one === former ? own : one);
  return {
    members: members.filter(({ id }) => nodeIds.has(id)),
    superseded: own.schema === undefined ? [] : [...new Set(rules.superseded).union(removed)],
  };
}

/** Finds the parts of this device's schema that a full member with a local schema has never had. */
export function findUnknownParts(
  db: Database,
  { installed, logs }: TableMapping,
  member: MemberRules,
  superseded: readonly string[],
): DeviceChanges {
  const { schema } = member;
  if (schema === undefined) return { parts: [] };
  const known = new Set([...schema.migrations, ...superseded]);
  const isAhead = readMigrationVersion(db, schema.userVersion) > schema.userVersion ||
    !known.isSupersetOf(new Set(readMigrations(db, installed)));
  const names = SchemaHistory.fromRows(db, schema.history);
  const unfit = [...installed.captured.keys()].map((name) => logs.get(name)!.shape)
    .filter((shape) => getExclusionReason(shape.table, member, shape) === undefined && !fitsHistory(shape, names));
  const parts = [...isAhead ? [HISTORY_CHANGE] : [], ...unfit.map(({ table }) => `table ${toApplicationName(table)}`)];
  const isRemovedHere = ({ name, state }: KnownTable) =>
    state === "captured" && ["renamed", "dropped"].includes(installed.names.tables.get(fold(name))?.state ?? "");
  const isMigrated = isAhead || names.tables.values().some(isRemovedHere) ||
    unfit.some(({ table }) => names.resolveTable(table) !== undefined);
  return { parts, ownTables: isMigrated ? undefined : unfit.map(({ table }) => fold(table)) };
}

function fitsHistory(shape: TableShape, names: SchemaHistory): boolean {
  const known = names.resolveTable(shape.table);
  // A member skips the changes to a table that it has dropped or excluded.
  if (known?.state !== "captured" || known.shape === null) return known !== undefined;
  const { name, shape: { columns, fingerprint } } = known;
  const affinities = columns.map((column) => names.affinities(name, column).slice(-1)).join("");
  const table = { name, columns, affinities, fingerprint };
  return knowsConstraints(shape, table, names) && typeof matchColumns(shape, table, names) !== "string";
}
