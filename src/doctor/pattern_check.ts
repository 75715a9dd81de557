/** Finds the patterns of --include and --exclude that match no table in any database of a site. */
import { existsSync } from "node:fs";
import { matchesAny, type TablePatterns } from "../core/table_filter.ts";
import { readSchemaObjects } from "../sqlite/ddl/schema_objects.ts";
import { withDatabase } from "../state/data_directory.ts";
import { readSite } from "../state/site_file.ts";

const BUSY_TIMEOUT_MS = 500;

/** Describes each such pattern, once for the main database. @throws MarmotError if a database cannot be read */
export function describeUnmatchedPatterns(dbPath: string, patterns: TablePatterns): string[] {
  const { named, auxiliaries } = readSite(dbPath);
  if (named !== undefined || patterns.include.length + patterns.exclude.length === 0) return [];
  const others = auxiliaries.filter(({ kind, dbPath }) => kind === "application" && existsSync(dbPath));
  const tables = [{ dbPath }, ...others].flatMap(({ dbPath }) =>
    withDatabase(dbPath, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS }, (db) => readSchemaObjects(db, false))
  ).filter(({ type }) => type === "table");
  return (["include", "exclude"] as const).flatMap((option) =>
    patterns[option].filter((pattern) => !tables.some(({ name }) => matchesAny(name, [pattern]))).flatMap((pattern) => {
      const problem = `--${option} ${JSON.stringify(pattern)} matches no table`;
      if (pattern.includes(",")) return `${problem}; repeat the option instead of using commas`;
      // The application of a new database has yet to create its tables.
      return tables.length === 0 ? [] : problem;
    })
  );
}
