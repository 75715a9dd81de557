/**
 * Generates the SQL that keeps `sqlite_sequence` within an ID partition between Marmot's own adjustments.
 *
 * SQLite parses every trigger on each new connection, so the triggers of a table only pass its name and the ID to one
 * shared trigger, by inserting them into a table that stays empty. All of this must work in SQLite 3.9.2.
 */
import type { Database } from "../../core/database_interface.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import type { NewTrigger } from "../catalog/trigger_writer.ts";
import { id, quoteString } from "../driver/quote.ts";
import type { IdBlocks } from "./id_blocks.ts";

/** IDs from this value up are close to the end of the 64-bit range and are not managed. */
export const MANAGED_ID_LIMIT = 1n << 62n;

/** No application table has this name, so it differs from the name of every table's own trigger. */
const SHARED_TRIGGER = `${PREFIX}sqlite_sequence_ids`;
const ASSIGNED_TABLE = `${PREFIX}assigned`;

/**
 * Creates the tables that the shared trigger needs. VACUUM drops `sqlite_sequence` unless some table has AUTOINCREMENT,
 * and a trigger that refers to a missing table makes ALTER TABLE fail.
 */
export const SHARED_TABLES_SQL = `CREATE TABLE IF NOT EXISTS main.${ASSIGNED_TABLE}(name, id);
  DELETE FROM main.${ASSIGNED_TABLE};
  CREATE TABLE IF NOT EXISTS main.${PREFIX}sequence_anchor(id INTEGER PRIMARY KEY AUTOINCREMENT)`;

/** Returns the ID triggers of the AUTOINCREMENT tables, preceded by the shared trigger on which they depend. */
export function buildIdTriggers(tables: readonly Table[], blocks: IdBlocks): NewTrigger[] {
  if (tables.length === 0) return [];
  return [buildSharedTrigger(blocks), ...tables.flatMap((table) => buildTableTriggers(table, blocks))];
}

/** Returns the trigger that moves a counter to the partition's next block, unless the counter has reached the ID. */
function buildSharedTrigger({ place, of, block, consecutiveBelow }: IdBlocks): NewTrigger {
  const [period, offset] = [of * block, place * block];
  const beforeNextBlock = `(NEW.id + ${period - offset + 1}) / ${period} * ${period} + ${offset - 1}`;
  const counters = "FROM sqlite_sequence WHERE name = NEW.name";
  const steps = [
    ...consecutiveBelow === undefined ? [] : [`SELECT RAISE(IGNORE) WHERE NEW.id < ${consecutiveBelow - 1}`],
    `SELECT RAISE(IGNORE) ${counters} AND (seq >= NEW.id OR NEW.id >= ${MANAGED_ID_LIMIT})`,
    // Keep the first row, which the current statement may be using. Later rows are obsolete.
    `DELETE ${counters} AND rowid > (SELECT min(rowid) ${counters})`,
    "INSERT INTO sqlite_sequence(rowid, name, seq) " +
    `SELECT (SELECT min(rowid) FROM sqlite_sequence) - 1, name, ${beforeNextBlock} ${counters}`,
    "SELECT RAISE(IGNORE)",
  ];
  const sql = `CREATE TRIGGER ${SHARED_TRIGGER} BEFORE INSERT ON ${ASSIGNED_TABLE} BEGIN ${steps.join("; ")}; END`;
  return { name: SHARED_TRIGGER, table: ASSIGNED_TABLE, sql };
}

function buildTableTriggers(table: Table, { place, of, block }: IdBlocks): NewTrigger[] {
  const key = id(table.key[0]!);
  // This is evaluated for every row. Counting in half blocks lets one comparison detect that the next ID is outside the
  // first half of a block that the partition owns.
  const when = `(NEW.${key} + 1) / ${block / 2} & ${2 * of - 1} <> ${2 * place}`;
  const body = `BEGIN INSERT INTO ${ASSIGNED_TABLE} VALUES (${quoteString(table.name)}, NEW.${key}); END`;
  const trigger = (suffix: string, event: string) => {
    const name = `${PREFIX}${table.name}_${suffix}`;
    return {
      name,
      table: table.name,
      sql: `CREATE TRIGGER ${id(name)} AFTER ${event} ON ${id(table.name)} WHEN ${when} ${body}`,
    };
  };
  return [trigger("ids", "INSERT"), trigger("moved", `UPDATE OF ${key}`)];
}

/** Reads a partition back from its triggers, which are its only trace in a snapshot of version 0.11 or older. */
export function readTriggerBlocks(db: Database): IdBlocks | undefined {
  const sql = db.prepare("SELECT sql FROM main.sqlite_schema WHERE name GLOB ?").all(`${PREFIX}*_ids`).join();
  const [, half, mask, start] = /\+ 1\) \/ (\d+) & (\d+) <> (\d+)/.exec(sql)?.map(Number) ?? [];
  const [, last] = /WHERE NEW\.id < (\d+)/.exec(sql)?.map(Number) ?? [];
  if (half === undefined) return undefined;
  return { place: start! / 2, of: (mask! + 1) / 2, block: 2 * half, consecutiveBelow: last && last + 1 };
}
