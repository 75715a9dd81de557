/** Decides which tables are replicated, based on the user's patterns and built-in exclusions. */

/** Case-insensitive table name patterns, which may contain the wildcards * and ?. */
export interface TablePatterns {
  /** If not empty, only matching tables are replicated. */
  readonly include: readonly string[];
  readonly exclude: readonly string[];
  /** Tables that never lose a column. They get faster triggers, which make SQLite reject DROP COLUMN. */
  readonly fixedColumns?: readonly string[];
}

export interface TableRules extends TablePatterns {
  /** Also excludes the tables that version 0.7 excludes by name alone. */
  readonly legacyNames?: boolean;
}

/** What tells a migration history table from an application's table of the same name. */
export interface TableOutline {
  readonly columns: readonly string[];
  /** See `RowIdentity`. */
  readonly identity?: string;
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
  "_prisma_migrations",
  "alembic_version",
  "__EFMigrationsHistory",
  "__EFMigrationsLock",
  "flyway_schema_history",
  "goose_db_version",
  "knex_migrations",
  "knex_migrations_lock",
  "SequelizeMeta",
  "__drizzle_migrations",
  "__diesel_schema_migrations",
  "_sqlx_migrations",
  "atlas_schema_revisions",
  "refinery_schema_history",
  "seaql_migrations",
  "kysely_migration",
  "kysely_migration_lock",
  "mikro_orm_migrations",
  "typeorm_metadata",
  "phinxlog",
  "doctrine_migration_versions",
  "databasechangelog",
  "databasechangeloglock",
  "databasechangeloghistory",
  "gorp_migrations",
  "yoyo_lock",
  "_yoyo_log",
  "_yoyo_migration",
  "_yoyo_version",
  "d1_migrations",
];

/** Names that an application may also give to its own data, so that the columns decide. */
const AMBIGUOUS_HISTORY_PATTERNS = [
  "migrations",
  "_migrations",
  "__migrations",
  "knex_migrations*",
  "kysely_migration*",
  "databasechangelog*",
];

/** One such column marks a table with an ambiguous name as migration history. */
const DISTINCTIVE_COLUMN = /^migration(_?name)?$|applied|checksum|executed/i;
/** Without one, each column must say which script has run, when or how. */
const HISTORY_COLUMN = new RegExp(
  "^(id|rowid|idx|index|key|seq|num|number|step|name|title|tag|description|comment|app|module|class|group|namespace|" +
    "batch|up|down|query|path|status|success|dirty|is_locked|ts)$|" +
    "migrat|version|revision|file|script|sql|hash|time|date|duration|created|(_|run|ran)(at|on)$",
  "i",
);

/** Returns true if a table of this name may record which migrations have run. */
export function isMigrationHistoryTable(table: string): boolean {
  return matchesAny(table, MIGRATION_HISTORY_PATTERNS) || matchesAny(table, AMBIGUOUS_HISTORY_PATTERNS);
}

/**
 * Migration history tables that their frameworks create without a primary key. With a primary key, a table of the same
 * name may be the application's own, and is replicated.
 */
const KEYLESS_MIGRATION_HISTORY_PATTERNS = ["schema_info", "VersionInfo", "ragtime_migrations", "__migrant_migrations"];

/** Returns true if a table records which migrations have run. Without an outline, only a tool's own name counts. */
export function recordsMigrations(table: string, outline?: TableOutline, legacyNames = false): boolean {
  if (matchesAny(table, MIGRATION_HISTORY_PATTERNS)) return true;
  const isKeyless = outline?.identity === "unique index" || outline?.identity === "whole row";
  const isAmbiguous = matchesAny(table, AMBIGUOUS_HISTORY_PATTERNS) ||
    (isKeyless && isKeylessMigrationHistoryTable(table));
  if (legacyNames) return isAmbiguous || matchesAny(table, LEGACY_HISTORY_PATTERNS);
  if (!isAmbiguous || outline === undefined) return false;
  const columns = outline.columns.filter((column) => !column.startsWith("__marmot__"));
  return columns.length === 1 || columns.some((column) => DISTINCTIVE_COLUMN.test(column)) ||
    columns.every((column) => HISTORY_COLUMN.test(column));
}

/** Returns true if a table of this name may be a migration history table, provided that it has no primary key. */
export function isKeylessMigrationHistoryTable(table: string): boolean {
  return matchesAny(table, KEYLESS_MIGRATION_HISTORY_PATTERNS);
}

/** Returns true if an uncaptured table is a migration history table. With a primary key, it would be captured. */
export function isUncapturedHistoryTable(table: string): boolean {
  return isMigrationHistoryTable(table) || isKeylessMigrationHistoryTable(table);
}

/**
 * Litestream's per-node bookkeeping. If it were replicated, a backup on one node would trigger backups on the others.
 */
const BACKUP_TOOL_PATTERNS = ["_litestream_seq", "_litestream_lock"];

/** The names that migration tools give to the copy of a table during a rebuild. They only prolong the migration hold. */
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

/** Further names that version 0.7 treats as migration history, and those that it omits even from the schema. */
const LEGACY_HISTORY_PATTERNS = ["yoyo*", "_yoyo*"];
const LEGACY_LOCAL_PATTERNS = [...TEMPORARY_COPY_PATTERNS, "_litestream_*"];

export const LEGACY_NAME_REASON =
  "version 0.7 excludes this name; the table will replicate once every node is upgraded or removed with " +
  "`marmot forget NODE`";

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

export function hasStagingName(table: string): boolean {
  return matchesAny(table, TEMPORARY_COPY_PATTERNS);
}

/** Returns true if version 0.7 may exclude a table of this name, although it can hold an application's data. */
export function hasLegacyName(table: string): boolean {
  const patterns = [
    AMBIGUOUS_HISTORY_PATTERNS,
    KEYLESS_MIGRATION_HISTORY_PATTERNS,
    LEGACY_HISTORY_PATTERNS,
    LEGACY_LOCAL_PATTERNS,
  ];
  return matchesAny(toApplicationName(table), patterns.flat());
}

/** Returns true if an object is left out of a replicated schema. */
export function isNodeLocalTable(table: string, legacyNames: boolean): boolean {
  return matchesAny(table, legacyNames ? LEGACY_LOCAL_PATTERNS : BACKUP_TOOL_PATTERNS);
}

export function isBackupToolTable(table: string): boolean {
  return BACKUP_TOOL_PATTERNS.some((pattern) => matches(table, pattern));
}

/**
 * Returns the reason why a table is excluded, or undefined if it is replicated. An exact name in `include` overrides
 * the built-in exclusions.
 */
export function getExclusionReason(table: string, patterns: TableRules, outline?: TableOutline): string | undefined {
  table = toApplicationName(table);
  if (patterns.exclude.some((pattern) => matches(table, pattern))) return "excluded by --exclude";
  if (patterns.include.some((pattern) => pattern.toLowerCase() === table.toLowerCase())) return undefined;
  if (recordsMigrations(table, outline)) return "migration history table, which is managed with the schema";
  if (isBackupToolTable(table)) return "Litestream table, which is local to each node";
  if (patterns.include.length > 0 && !patterns.include.some((pattern) => matches(table, pattern))) {
    return "not matched by --include";
  }
  const isWaiting = patterns.legacyNames && (isNodeLocalTable(table, true) || recordsMigrations(table, outline, true));
  return isWaiting ? LEGACY_NAME_REASON : undefined;
}

/** Returns true if --exclude or --include leaves the table out. */
export function isExcludedByUser(table: string, { include, exclude }: TablePatterns): boolean {
  const isListed = (patterns: readonly string[]) =>
    patterns.some((pattern) => matches(toApplicationName(table), pattern));
  return isListed(exclude) || (include.length > 0 && !isListed(include));
}

export function matchesAny(table: string, patterns: readonly string[]): boolean {
  return patterns.some((pattern) => matches(table, pattern));
}

/** Caches compiled patterns. There are few, and each is tested against every table whenever the schema is read. */
const compiled = new Map<string, RegExp>();

function matches(table: string, pattern: string): boolean {
  let regex = compiled.get(pattern);
  if (regex === undefined) {
    const escaped = RegExp.escape(pattern).replaceAll("\\*", ".*").replaceAll("\\?", ".");
    compiled.set(pattern, regex = new RegExp(`^${escaped}$`, "is"));
  }
  return regex.test(table);
}
