/** Removes Marmot's tables and triggers from a database. */
import { EXIT, MarmotError } from "../../core/errors.ts";
import { findDatabase, isRunning, toCommandError } from "../../state/data_directory.ts";
import { countPending } from "../../sqlite/changelog/change_log.ts";
import { COMMAND_BUSY_TIMEOUT_MS, openDatabase, transaction } from "../../sqlite/driver/connection.ts";
import { dropInternalObjects } from "../../sqlite/catalog/internal_tables.ts";

export interface CleanUpOptions {
  readonly dbPath: string;
  /** Remove the change logs even if they contain pending changes. */
  readonly force: boolean;
}

/**
 * Removes all of Marmot's tables and triggers. The data directory is kept, because it contains the broker's messages.
 * @returns the names of the removed objects
 * @throws MarmotError (conflict) if Marmot is running on the database, or (refused) if changes are pending
 */
export function cleanUp({ dbPath, force }: CleanUpOptions): Promise<{ removed: string[] }> {
  const place = findDatabase(dbPath, false);
  if (isRunning(place)) {
    throw new MarmotError(
      `Cannot clean up ${dbPath}: Marmot is running on this database. Stop it first.`,
      EXIT.conflict,
    );
  }
  try {
    using db = openDatabase(place.dbPath, { busyTimeoutMs: COMMAND_BUSY_TIMEOUT_MS });
    const removed = transaction(db, "IMMEDIATE", () => {
      const pending = countPending(db);
      if (pending.length > 0 && !force) throw pendingError(dbPath, pending);
      return dropInternalObjects(db);
    });
    return Promise.resolve({ removed });
  } catch (error) {
    throw toCommandError(dbPath, error);
  }
}

function pendingError(dbPath: string, pending: readonly { table: string; entries: number }[]): MarmotError {
  const tables = pending.map(({ table, entries }) => `${table} ${entries}`).join(", ");
  return new MarmotError(
    `Cannot clean up ${dbPath}: changes that have not been replicated would be lost (${tables}). ` +
      "Run Marmot until `marmot status` shows no pending changes, or use --force.",
    EXIT.refused,
  );
}
