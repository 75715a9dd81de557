/**
 * Creates, replaces and drops many of Marmot's triggers at once.
 *
 * Every DDL statement scans sqlite_schema, so a statement per table takes quadratic time. Large changes are therefore
 * written to sqlite_schema directly, and SQLite parses the schema once.
 */
import type { Database } from "../../core/database_interface.ts";
import { fold, id } from "../driver/quote.ts";
import { editSchemaTable } from "../driver/pragmas.ts";
import { PREFIX, type Trigger } from "./introspect.ts";
import { checkDefinition, runConfined } from "./statement_check.ts";

/** Parsing the whole schema takes about as long as DDL statements for this many triggers. */
export const MAX_TRIGGERS_BY_DDL = 100;

/** `sql` must start with `CREATE TRIGGER` and an unqualified name, which is how SQLite stores it. */
export type NewTrigger = Omit<Trigger, "order">;

interface StoredTrigger {
  readonly name: string;
  readonly rowid: bigint;
}

/** Collects triggers, and creates them together in the same order. Use it inside one write transaction. */
export class TriggerQueue {
  private readonly queued = new Map<string, NewTrigger>();

  constructor(private readonly db: Database) {}

  /** Throws if SQLite would reject the trigger. Compiling its statement shows that without a scan. */
  add(trigger: NewTrigger): void {
    checkDefinition({ ...trigger, type: "trigger" });
    const namesake = this.queued.get(fold(trigger.name));
    // SQLite must know the other trigger to reject the name. The caller's rollback removes it again.
    if (namesake !== undefined) runConfined(this.db, namesake.sql);
    this.db.prepare(trigger.sql);
    this.queued.set(fold(trigger.name), trigger);
  }

  /** Call it after rolling back the savepoint in which the table's triggers were added. */
  discard(table: string): void {
    for (const [name, trigger] of this.queued) if (trigger.table === table) this.queued.delete(name);
  }

  flush(): void {
    replaceTriggers(this.db, [], [...this.queued.values()]);
    this.queued.clear();
  }
}

/**
 * Makes the triggers whose names satisfy `isManaged` match `wanted`. Must be called inside a write transaction, which
 * must be rolled back on error.
 */
export function reconcileTriggers(
  db: Database,
  isManaged: (name: string) => boolean,
  wanted: readonly NewTrigger[],
): void {
  const missing = new Map(wanted.map((trigger) => [fold(trigger.name), trigger]));
  const obsolete: StoredTrigger[] = [];
  const existing = db.prepare("SELECT name, sql, rowid FROM main.sqlite_schema WHERE type = 'trigger'").all();
  for (const [text, sql, rowid] of existing) {
    const name = String(text);
    if (missing.get(fold(name))?.sql === sql) missing.delete(fold(name));
    else if (isManaged(name)) obsolete.push({ name, rowid: rowid as bigint });
  }
  replaceTriggers(db, obsolete, [...missing.values()]);
}

function replaceTriggers(db: Database, obsolete: readonly StoredTrigger[], missing: readonly NewTrigger[]): void {
  if (Math.max(obsolete.length, missing.length) <= MAX_TRIGGERS_BY_DDL) {
    for (const { name } of obsolete) db.exec(`DROP TRIGGER main.${id(name)}`);
    for (const { sql } of missing) runConfined(db, sql);
    return;
  }
  editSchemaTable(db, () => {
    const remove = db.prepare("DELETE FROM main.sqlite_schema WHERE rowid = ?");
    const insert = db.prepare("INSERT INTO main.sqlite_schema VALUES ('trigger', ?, ?, 0, ?)");
    for (const { rowid } of obsolete) remove.run(rowid);
    for (const { name, table, sql } of missing) insert.run(name, table, sql);
  });
  // The DDL fails unless the edited schema parses. It also makes other connections reload the schema, and this one
  // after a rollback.
  const view = id(`${PREFIX}schema_reload`);
  db.exec(`CREATE VIEW main.${view} AS SELECT 1; DROP VIEW main.${view}`);
}
