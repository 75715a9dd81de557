/** Detects a database file that consists mostly of free pages. VACUUM changes no rows, so it is not replicated. */
import type { Database } from "../core/database_interface.ts";
import { formatBytes } from "../core/format.ts";
import { readDatabaseSize } from "../sqlite/driver/pragmas.ts";
import type { Observations } from "./findings.ts";

/** Less than this is not worth an operator's time. */
const MIN_FREE_BYTES = 50_000_000;

export function checkFreePages(db: Database): Observations {
  const { bytes, usedBytes } = readDatabaseSize(db);
  const freeBytes = bytes - usedBytes;
  if (freeBytes < Math.max(usedBytes, MIN_FREE_BYTES)) return {};
  return { free_pages: [{ detail: `${db.path}: ${formatBytes(freeBytes)} of ${formatBytes(bytes)}` }] };
}
