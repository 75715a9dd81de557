/** Finds the tables that derive from others: full-text indexes with external content, and the targets of triggers. */
import type { Database } from "../../core/database_interface.ts";
import { unlessRejected } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";
import { PREFIX } from "./introspect.ts";
import { tokenize } from "./sql_scanner.ts";

const FTS_CONTENT_PATTERN =
  /^CREATE\s+VIRTUAL\s+TABLE\b.*\bUSING\s+["'`[]?fts[345]\b.*\bcontent\s*=\s*(?:'([^']+)'|"([^"]+)"|`([^`]+)`|\[([^\]]+)\]|(\w+))/is;

/** An application may leave drafts or markup out of its index, and a rebuild would make them searchable. */
export const REBUILD_ADVICE = "let the application reindex or, only if it indexes all rows as they are stored, run";

/** Lists the full-text indexes that have external content. */
export function listFullTextIndexes(db: Database): { readonly name: string; readonly content: string }[] {
  const virtual = db.prepare("SELECT name, sql FROM main.sqlite_schema WHERE sql LIKE 'create virtual table%'").all();
  return virtual.flatMap(([name, sql]) => {
    const content = parseContentTable(String(sql));
    return content === undefined ? [] : [{ name: String(name), content }];
  });
}

/** Returns the external content of a full-text index with this definition. */
export function parseContentTable(sql: string): string | undefined {
  return FTS_CONTENT_PATTERN.exec(sql)?.slice(1).join("");
}

/** Returns the folded names of the tables and views that a trigger writes. */
export function listTargets({ sql }: { readonly sql: string }): string[] {
  const tokens = tokenize(sql);
  return tokens.flatMap((token, i) => {
    const isUpdated = tokens[i + 1] === "set" && token !== "update";
    const isTarget = isUpdated || tokens[i - 1] === "into" || (tokens[i - 1] === "from" && tokens[i - 2] === "delete");
    // SQLite accepts a string as a table's name.
    return isTarget ? fold(token.replace(/^'(.*)'$/s, "$1")) : [];
  });
}

/** Lists the full-text indexes with external content that no trigger writes, so that the application must fill them. */
export function listUntriggeredIndexes(db: Database): ReturnType<typeof listFullTextIndexes> {
  const indexes = listFullTextIndexes(db);
  if (indexes.length === 0) return [];
  const triggers = db.prepare("SELECT sql FROM main.sqlite_schema WHERE type = 'trigger' AND name NOT GLOB ?");
  const written = new Set(triggers.all(`${PREFIX}*`).flatMap(([sql]) => listTargets({ sql: String(sql) })));
  return indexes.filter(({ name }) => !written.has(fold(name)));
}

export function rebuildSql(index: string): string {
  return `INSERT INTO ${id(index)}(${id(index)}) VALUES ('rebuild');`;
}

/** Returns true if SQLite confirms that an index has exactly its external content. The check takes the write lock. */
export function matchesContent(db: Database, index: string): boolean {
  // FTS5 reads the content only if its hidden column `rank` is 1. FTS4 has no such column.
  const rank = db.prepare("SELECT 1 FROM pragma_table_xinfo(?) WHERE name = 'rank' AND hidden");
  return unlessRejected(() => {
    const [column, value] = rank.get(index) === undefined ? ["", ""] : [", rank", ", 1"];
    return db.prepare(`INSERT INTO ${id(index)}(${id(index)}${column}) VALUES ('integrity-check'${value})`).run();
  }) !== undefined;
}
