/** Writes the copy that a maintenance has saved back into the live file, which other processes may have open. */
import { randomUUID } from "node:crypto";
import type { Database } from "../../core/database_interface.ts";
import { errorMessage } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { hasInternalTables, readMetadata, writeMetadata } from "../catalog/internal_tables.ts";
import { schemaVersion } from "../catalog/introspect.ts";
import { transaction } from "../driver/connection.ts";
import { readPragma } from "../driver/pragmas.ts";
import { FILE_TASKS } from "./file_tasks.ts";
import { overwriteDatabase } from "./online_copy.ts";

const MARK_KEY = "maintenance";

/** Distinguishes the database's state from all earlier copies. */
export function renewMark(db: Database): void {
  writeMetadata(db, MARK_KEY, randomUUID());
}

export function readMark(db: Database): string | undefined {
  return readMetadata(db, MARK_KEY);
}

/** Returns true if the live file still has the copy's state, or has it again. It may have later writes too. */
export function hasSameMark(live: Database, saved: Database): boolean {
  return hasInternalTables(live) &&
    ["id", MARK_KEY].every((key) => readMetadata(live, key) === readMetadata(saved, key));
}

/**
 * A backup gives its target the target's next schema version. No connection may have seen that version, and the node
 * must not take the jump for a migration. Call it in a write transaction on the live file.
 */
export function alignSchemaVersions(live: Database, saved: Database): void {
  const version = Math.max(schemaVersion(live), schemaVersion(saved)) + 1;
  setSchemaVersion(live, version);
  transaction(saved, "IMMEDIATE", () => {
    const uninstalled = schemaVersion(saved) - Number(readMetadata(saved, "schema"));
    writeMetadata(saved, "schema", String(version + 1 - uninstalled));
    setSchemaVersion(saved, version + 1);
  });
}

export function setSchemaVersion(db: Database, version: number): void {
  db.setDefensive?.(false);
  db.exec(`PRAGMA main.schema_version = ${version}`);
}

export interface FileLayout {
  readonly pages: number;
  readonly pageBytes: number;
  readonly autoVacuum: number;
}

export function readLayout(db: Database): FileLayout {
  const read = (name: string) => readPragma(db, `main.${name}`);
  return { pages: read("page_count"), pageBytes: read("page_size"), autoVacuum: read("auto_vacuum") };
}

/** @param layout if given, the contents are compacted and get its settings */
export async function copyBack(from: string, to: string, layout: FileLayout | undefined, log: Log): Promise<void> {
  const { signal } = new AbortController();
  const compacted = `${from}-compacted`;
  rmSync(compacted, { force: true });
  let source = from;
  if (layout !== undefined) {
    try {
      await FILE_TASKS.run("vacuumInto", { from, to: compacted, ...layout }, signal);
      source = compacted;
    } catch (error) {
      log.warn("cannot repeat the command's VACUUM; run it under a plain `marmot lock`", {
        reason: errorMessage(error),
      });
      rmSync(compacted, { force: true });
    }
  }
  await overwriteDatabase(source, to, [], signal);
}
