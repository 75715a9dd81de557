/** Describes a database for a bug report. It omits row data and schema SQL, which can also contain values. */
import type { Database } from "../../core/database_interface.ts";
import { journalMode } from "../driver/pragmas.ts";
import { id } from "../driver/quote.ts";
import { PREFIX, readSchema } from "./introspect.ts";

/** Counting stops at this many rows to keep the report fast. */
const MAX_COUNTED_ROWS = 1_000_000;

export function describeDatabase(db: Database, rowidTables: boolean) {
  const setting = (name: string) => String(db.prepare(`PRAGMA main.${name}`).get()?.[0]);
  const count = (name: string) => {
    const rows = Number(
      db.prepare(`SELECT count(*) FROM (SELECT 1 FROM main.${id(name)} LIMIT ${MAX_COUNTED_ROWS})`).get()![0],
    );
    return rows === MAX_COUNTED_ROWS ? `${rows} or more` : rows;
  };
  const { tables, triggers, skipped, internalTables } = readSchema(db, rowidTables);
  return {
    journal: journalMode(db),
    encoding: setting("encoding"),
    page_size: setting("page_size"),
    pages: setting("page_count"),
    free_pages: setting("freelist_count"),
    schema_version: setting("schema_version"),
    auto_vacuum: setting("auto_vacuum"),
    tables: [...tables.values()].map((table) => ({
      name: table.name,
      rows: count(table.name),
      columns: table.columns.map((column, index) => `${column} ${table.affinities[index]}`),
      generated: table.generated,
      key: table.key,
      unique: table.uniques.map(({ name }) => name),
      cascades: table.cascadesOnUpdate,
      triggers: triggers.filter(({ table: of, name }) => of === table.name && !name.startsWith(PREFIX))
        .map(({ name }) => name),
    })),
    not_captured: skipped,
    marmot: Object.fromEntries([...internalTables].map((name) => [name, count(name)])),
  };
}
