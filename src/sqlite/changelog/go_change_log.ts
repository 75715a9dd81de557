/** Recognizes the change logs of the Go Marmot, which have the same names as this version's but other columns. */
import type { Database } from "../../core/database_interface.ts";
import { id } from "../driver/quote.ts";
import { listLoggedTables } from "./change_log.ts";
import { logName } from "./triggers.ts";

const PUBLISHED_STATE = 1;

/** Lists those change logs, with the number of unpublished entries in each. */
export function listGoChangeLogs(db: Database): { table: string; entries: number }[] {
  const marker = db.prepare("SELECT sum(name = 'state') AND NOT sum(name = 'op') FROM pragma_table_info(?)");
  return listLoggedTables(db).filter((table) => marker.get(logName(table))![0]).map((table) => {
    const count = db.prepare(`SELECT count(*) FROM ${id(logName(table))} WHERE state <> ${PUBLISHED_STATE}`);
    return { table, entries: Number(count.get()![0]) };
  });
}
