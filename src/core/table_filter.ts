/** Decides which tables are replicated, based on the user's patterns and built-in exclusions. */

/** Case-insensitive table name patterns, which may contain the wildcards * and ?. */
export interface TablePatterns {
  /** If not empty, only matching tables are replicated. */
  readonly include: readonly string[];
  readonly exclude: readonly string[];
  /** Tables that never lose a column. They get faster triggers, which make SQLite reject DROP COLUMN. */
  readonly fixedColumns?: readonly string[];
}

/**
 * The migration history tables of common frameworks. If their rows were replicated, other nodes would skip the
 * migrations and never get the new columns.
 */
const MIGRATION_HISTORY_PATTERNS = [
  "django_migrations",
  "schema_migrations",
  "schema_migration",
  "ar_internal_metadata",
  "migrations",
  "_prisma_migrations",
  "alembic_version",
  "__EFMigrationsHistory",
  "__EFMigrationsLock",
  "flyway_schema_history",
  "goose_db_version",
  "knex_migrations*",
  "SequelizeMeta",
  "__drizzle_migrations",
  "__diesel_schema_migrations",
  "_sqlx_migrations",
  "_migrations",
  "atlas_schema_revisions",
  "refinery_schema_history",
  "seaql_migrations",
  "kysely_migration*",
  "mikro_orm_migrations",
  "typeorm_metadata",
  "phinxlog",
  "doctrine_migration_versions",
  "databasechangelog*",
  "gorp_migrations",
  "yoyo*",
  "_yoyo*",
  "d1_migrations",
  "__migrations",
];

/** Returns true if a framework uses this table to record which migrations have run. */
export function isMigrationHistoryTable(table: string): boolean {
  return MIGRATION_HISTORY_PATTERNS.some((pattern) => matches(table, pattern));
}

/**
 * Migration history tables that their frameworks create without a primary key. With a primary key, a table of the same
 * name may be the application's own, and is replicated.
 */
const KEYLESS_MIGRATION_HISTORY_PATTERNS = ["schema_info", "VersionInfo", "ragtime_migrations", "__migrant_migrations"];

/** Returns true if a table of this name is a migration history table, provided that it has no primary key. */
export function isKeylessMigrationHistoryTable(table: string): boolean {
  return KEYLESS_MIGRATION_HISTORY_PATTERNS.some((pattern) => matches(table, pattern));
}

/** Returns true if an uncaptured table is a migration history table. With a primary key, it would be captured. */
export function isUncapturedHistoryTable(table: string): boolean {
  return isMigrationHistoryTable(table) || isKeylessMigrationHistoryTable(table);
}

/**
 * Litestream's per-node bookkeeping. If it were replicated, a backup on one node would trigger backups on the others.
 */
const BACKUP_TOOL_PATTERNS = ["_litestream_*"];

/** The names that migration tools give to the temporary copy of a table during a rebuild. */
const TEMPORARY_COPY_PATTERNS = [
  "new__*",
  "__new_*",
  "new_tmp_*",
  "_knex_temp_alter*",
  "_alembic_tmp_*",
  "ef_temp_*",
  "__temp__*",
  "temporary_*",
];

/**
 * Marmot's own table in the database of --files, which reports omit. It is excluded instead of internal, because apply
 * lets triggers write only to the application's unreplicated tables.
 */
export const CHANGED_PATHS_TABLE = "_marmot_changed_paths";

/** Matches the internal table through which a virtual table replicates. The name appears in messages. */
const MIRROR_NAME = /^__marmot__(.*)_mirror_[0-9a-f]{8}$/s;

export function formatMirrorName(virtualTable: string, hexDigest: string): string {
  return `__marmot__${virtualTable}_mirror_${hexDigest.slice(0, 8)}`;
}

export function isMirror(table: string): boolean {
  return MIRROR_NAME.test(table);
}

/** Returns the name by which the application knows a table. For a mirror, that is its virtual table. */
export function toApplicationName(table: string): string {
  return MIRROR_NAME.exec(table)?.[1] ?? table;
}

/** Returns true if a table belongs to one node's migration or backup and is irrelevant to other nodes. */
export function isNodeLocalTable(table: string): boolean {
  return isBackupToolTable(table) || TEMPORARY_COPY_PATTERNS.some((pattern) => matches(table, pattern));
}

export function isBackupToolTable(table: string): boolean {
  return BACKUP_TOOL_PATTERNS.some((pattern) => matches(table, pattern));
}

/**
 * Returns the reason why a table is excluded, or undefined if it is replicated. An exact name in `include` overrides
 * the built-in exclusions.
 * @param isKeyless true if the table's rows would be identified by their content, because it has no primary key
 */
export function getExclusionReason(table: string, patterns: TablePatterns, isKeyless = false): string | undefined {
  table = toApplicationName(table);
  if (patterns.exclude.some((pattern) => matches(table, pattern))) return "excluded by --exclude";
  if (patterns.include.some((pattern) => pattern.toLowerCase() === table.toLowerCase())) return undefined;
  if (isMigrationHistoryTable(table) || (isKeyless && isKeylessMigrationHistoryTable(table))) {
    return "migration history table, which is managed with the schema";
  }
  if (BACKUP_TOOL_PATTERNS.some((pattern) => matches(table, pattern))) {
    return "Litestream table, which is local to each node";
  }
  if (TEMPORARY_COPY_PATTERNS.some((pattern) => matches(table, pattern))) {
    return "temporary table of a migration, judging by its name";
  }
  if (patterns.include.length > 0 && !patterns.include.some((pattern) => matches(table, pattern))) {
    return "not matched by --include";
  }
  return undefined;
}

/** Returns true if --exclude or --include leaves the table out. */
export function isExcludedByUser(table: string, { include, exclude }: TablePatterns): boolean {
  const isListed = (patterns: readonly string[]) =>
    patterns.some((pattern) => matches(toApplicationName(table), pattern));
  return isListed(exclude) || (include.length > 0 && !isListed(include));
}

export function hasFixedColumns(table: string, { fixedColumns = [] }: TablePatterns): boolean {
  return fixedColumns.some((pattern) => matches(table, pattern));
}

/** Caches compiled patterns. There are few, and each is tested against every table whenever the schema is read. */
const compiled = new Map<string, RegExp>();

function matches(table: string, pattern: string): boolean {
  let regex = compiled.get(pattern);
  if (regex === undefined) {
    const escaped = pattern.replace(/[.+^${}()|[\]\\]/g, "\\$&").replaceAll("*", "[\\s\\S]*").replaceAll(
      "?",
      "[\\s\\S]",
    );
    compiled.set(pattern, regex = new RegExp(`^${escaped}$`, "i"));
  }
  return regex.test(table);
}
