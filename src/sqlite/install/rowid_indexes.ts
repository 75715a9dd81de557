/**
 * Keeps VACUUM from renumbering the rows of tables that are replicated by rowid. SQLite renumbers only tables that have
 * no index, so each gets one. It covers no row and no column, so it takes one page and does not block DROP COLUMN.
 */
import type { Database } from "../../core/database_interface.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { id } from "../driver/quote.ts";

const SUFFIX = "_rowids";

/** Creates the missing indexes, and drops those of tables that were renamed or are no longer replicated by rowid. */
export function installRowidIndexes(db: Database, captured: Iterable<Table>): void {
  const wanted = new Map(
    [...captured].filter(({ identity }) => identity === "rowid").map(({ name }) => [PREFIX + name + SUFFIX, name]),
  );
  const existing = db.prepare("SELECT name, tbl_name FROM main.sqlite_schema WHERE type = 'index' AND name GLOB ?");
  for (const [name, table] of existing.all(`${PREFIX}*${SUFFIX}`)) {
    if (wanted.get(String(name)) === table) wanted.delete(String(name));
    else db.exec(`DROP INDEX main.${id(String(name))}`);
  }
  for (const [name, table] of wanted) db.exec(`CREATE INDEX main.${id(name)} ON ${id(table)}((0)) WHERE 0`);
}
