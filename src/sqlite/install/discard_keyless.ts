/** Undoes the capture of tables without a primary key in a database that has not published anything yet. */
import type { Database } from "../../core/database_interface.ts";
import {
  COLUMNS_TABLE,
  FINGERPRINTS_TABLE,
  GAPS_TABLE,
  NODE_TABLE,
  SAMPLES_TABLE,
  TABLES_TABLE,
} from "../catalog/internal_tables.ts";
import { readSchema } from "../catalog/introspect.ts";
import { hasDerivedKey, KEYLESS_METADATA_KEY } from "../catalog/keyless_tables.ts";
import { logName, parseTriggerName } from "../changelog/triggers.ts";
import { transaction } from "../driver/connection.ts";
import { fold, id } from "../driver/quote.ts";

/**
 * Removes the setting, and the triggers, change logs and history of these tables. Their rows are kept. If the cluster
 * enables the setting later, the tables count as new and their rows are published.
 */
export function discardKeylessCapture(db: Database): void {
  transaction(db, "IMMEDIATE", () => {
    const { tables, triggers } = readSchema(db, false);
    const keyless = new Set([...tables].filter(([, table]) => hasDerivedKey(table)).map(([name]) => name));
    for (const { name, table } of triggers) {
      if (keyless.has(fold(table)) && parseTriggerName(name) !== undefined) db.exec(`DROP TRIGGER ${id(name)}`);
    }
    for (const name of keyless) {
      db.exec(`DROP TABLE IF EXISTS ${id(logName(name))}`);
      db.prepare(`DELETE FROM ${TABLES_TABLE} WHERE name = ? COLLATE NOCASE`).run(name);
      for (const history of [COLUMNS_TABLE, FINGERPRINTS_TABLE, GAPS_TABLE, SAMPLES_TABLE]) {
        db.prepare(`DELETE FROM ${history} WHERE table_name = ? COLLATE NOCASE`).run(name);
      }
    }
    db.prepare(`DELETE FROM ${NODE_TABLE} WHERE name = ?`).run(KEYLESS_METADATA_KEY);
  });
}
