/** What is done to a database that was brought back, and to the one whose place it takes. */
import type { Database } from "../../core/database_interface.ts";
import { transaction } from "../driver/connection.ts";
import { removeAll } from "../catalog/internal_tables.ts";
import { inThread } from "../driver/worker_thread.ts";

/**
 * Reads the whole file. Rejects with what SQLite throws, such as for an index that needs a function of the application.
 * @returns what is wrong with it, the first hundred things; nothing as a rule
 */
export function checkIntegrity(path: string, signal: AbortSignal): Promise<string[]> {
  return inThread(integrityOfFile, path, signal);
}

/** Runs in a thread: see inThread. */
function integrityOfFile(path: string): string[] {
  const { DatabaseSync } = globalThis.process.getBuiltinModule("node:sqlite");
  const db = new DatabaseSync(path, { enableDoubleQuotedStringLiterals: true });
  try {
    const found = db.prepare("PRAGMA integrity_check(100)").all().map((row) => String(row.integrity_check));
    return found.filter((reason) => reason !== "ok");
  } finally {
    db.close();
  }
}

/** Marmot's own tables have values of rows that were deleted, which must not stay in free pages. */
export function eraseOwnTables(db: Database): void {
  db.exec("PRAGMA secure_delete = ON");
  transaction(db, "IMMEDIATE", () => removeAll(db));
}

/**
 * Puts all of a database into its file, which then has no WAL beside it. Throws "busy" while another connection has it open (in
 * WAL mode) or uses it.
 */
export function leaveWal(db: Database): void {
  db.prepare("PRAGMA main.journal_mode = DELETE").get();
  db.exec("BEGIN EXCLUSIVE; ROLLBACK");
}
