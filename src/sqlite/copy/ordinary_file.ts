/** Makes and checks database files that have nothing of Marmot's. */
import { statSync } from "node:fs";
import type { Database } from "../../core/database_interface.ts";
import { errorMessage } from "../../core/errors.ts";
import { writeFileAtomic } from "../../runtime/atomic_file.ts";
import { restoreDeclaredKeys, runIntegrityCheck } from "../catalog/autoincrement.ts";
import { dropInternalObjects } from "../catalog/internal_tables.ts";
import { readSchemaObjects } from "../ddl/schema_objects.ts";
import { BUSY_TIMEOUT_MS, openFile, transaction } from "../driver/connection.ts";
import { isDamage } from "./finalize_restore.ts";
import { HeldState } from "./held_state.ts";

/** Copies the committed state, as the application would have it without Marmot. */
export async function createOrdinaryCopy(db: Database, path: string): Promise<void> {
  writeFileAtomic(path, "");
  using state = new HeldState(db.path);
  await state.copyTo(path);
  using copy = openFile(path);
  transaction(copy, "IMMEDIATE", () => makeOrdinary(copy));
}

/** Call it in a write transaction. */
export function makeOrdinary(db: Database): void {
  dropInternalObjects(db);
  restoreDeclaredKeys(db);
}

/** Returns the reason why the file must not replace the database, if there is one. */
export function findFileProblem(path: string, replaced: Database): string | undefined {
  if (!statSync(path, { throwIfNoEntry: false })?.isFile()) return "there is no such file";
  try {
    using db = openFile(path, { readOnly: true, busyTimeoutMs: BUSY_TIMEOUT_MS });
    // SQLite takes an empty file, as a failed download leaves it, for a database.
    if (readSchemaObjects(db).length === 0 && readSchemaObjects(replaced).length > 0) return "it has no tables";
    const problem = runIntegrityCheck(db);
    return problem !== "ok" && isDamage(problem) ? `it is damaged (${problem.replaceAll("\n", " ")})` : undefined;
  } catch (error) {
    return `SQLite cannot read it (${errorMessage(error)})`;
  }
}
