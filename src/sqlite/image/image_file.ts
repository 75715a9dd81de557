/** Defines an image: an SQLite file with the rows that a migration has changed, and a manifest that describes them. */
import { writeFileSync } from "node:fs";
import type { Database } from "../../core/database_interface.ts";
import { unlessFailing } from "../../core/errors.ts";
import { PRIVATE_FILE_MODE } from "../../runtime/files.ts";
import { PREFIX, type Table } from "../catalog/introspect.ts";
import { RejectedInputError } from "../catalog/statement_check.ts";
import { IS_ENTRY, logName, valueColumn } from "../changelog/triggers.ts";
import type { SchemaState } from "../ddl/three_way_merge.ts";
import { transaction } from "../driver/connection.ts";
import { id } from "../driver/quote.ts";
import { checkImageObjects, checkManifest } from "./image_check.ts";

/** A table whose rows the image replaces. The property names here and below are part of the image format. */
export interface CopiedTable {
  readonly name: string;
  /** The stored columns, and the rowid unless one of them is its alias. */
  readonly columns: readonly string[];
  /** The AUTOINCREMENT counter, in decimal. */
  readonly counter?: string | undefined;
  /** For a rebuilt table, its largest ID before that, in decimal. Version 0.8 omits it. */
  readonly lastId?: string | undefined;
  /** See `readChosenId`. It is in decimal, and version 0.9 omits it. */
  readonly chosenId?: string | undefined;
  /** The definition of a mirror, which is not among the schema's objects. */
  readonly mirrorSql?: string | undefined;
}

/** A table of which the image has only the changed rows, and of updated rows only the key and `updated`. */
export interface PatchedTable extends CopiedTable {
  readonly key: readonly string[];
  readonly keyCollates: readonly string[];
  readonly updated: readonly string[];
  /** True if every row counts as updated, so that a receiver deletes those that the image lacks. */
  readonly hasAllKeys: boolean;
  /** With `workOf`, the columns for which the table `writes` says whether each entry has assigned them. */
  readonly assigned?: readonly string[] | undefined;
}

/** See unlogged_state.ts. Since version 0.9. */
export interface UnloggedState {
  readonly shadows: readonly CopiedTable[];
  readonly highestIds: readonly (readonly [table: string, decimal: string])[];
  readonly applicationId: number;
}

export interface ImageContents {
  /** The schema that the image builds on. Without it, a receiver's tables are matched by name. */
  readonly before?: SchemaState | undefined;
  readonly after: SchemaState;
  readonly userVersion?: number | undefined;
  readonly copied: readonly CopiedTable[];
  readonly patched: readonly PatchedTable[];
  /** The shadow tables of `listUnfilledIndexes`. Since version 0.9. */
  readonly shadows?: readonly CopiedTable[] | undefined;
  readonly unlogged?: UnloggedState | undefined;
  /** The origin's node ID, if the image is no migration but large leased work. Version 0.13 omits and ignores it. */
  readonly workOf?: string | undefined;
  /** Each column's affinity history, by which nodes decide whether they can apply each other's changes. */
  readonly affinities: readonly (readonly [affinities: string, table: string, column: string])[];
}

/** The values of `WRITE_KIND_COLUMN` in an image's table `writes`, which has one row for each entry of the work. */
export const WRITE_KINDS = { patch: 0, wholeRow: 1, delete: 2 } as const;
export const WRITE_KIND_COLUMN = `${PREFIX}kind`;

/** Returns SQL for one of the image's tables. The prefix keeps unqualified names from resolving to them. */
export function imageTable(part: "rows" | "updates" | "deletes" | "writes", table: string): string {
  return `image.${id(`${PREFIX}${part}_${table}`)}`;
}

const MANIFEST_TABLE = `image.${PREFIX}manifest`;

/** Makes an image available under the name `image`. Call it outside a transaction. */
export function attachImage(db: Database, path: string): Disposable {
  db.prepare("ATTACH ? AS image").run(path);
  return { [Symbol.dispose]: () => db.exec("DETACH image") };
}

/** Replaces the file with an image of one snapshot of `db`. It can be exported again, so it is never synced. */
export function createImage<T extends ImageContents>(db: Database, path: string, fill: () => T): T {
  writeFileSync(path, "", { mode: PRIVATE_FILE_MODE });
  using _image = attachImage(db, path);
  db.exec("PRAGMA image.page_size = 16384; PRAGMA image.journal_mode = MEMORY; PRAGMA image.synchronous = OFF");
  return transaction(db, "DEFERRED", () => {
    const contents = fill();
    db.exec(`CREATE TABLE ${MANIFEST_TABLE}(json)`);
    db.prepare(`INSERT INTO ${MANIFEST_TABLE} VALUES (?)`).run(JSON.stringify(contents));
    return contents;
  });
}

/** Reads the manifest of a migration's image. @throws RejectedInputError */
export function readImageContents<T extends ImageContents>(db: Database): T {
  try {
    checkImageObjects(db);
    const json = String(db.prepare(`SELECT json FROM ${MANIFEST_TABLE}`).get()?.[0]);
    const manifest: unknown = unlessFailing(() => JSON.parse(json));
    checkManifest(manifest);
    return manifest as T;
  } catch (cause) {
    if (!(cause instanceof RejectedInputError)) throw cause;
    throw new RejectedInputError(`its image is invalid: ${cause.message}`, { cause });
  }
}

/** Returns a query for the keys of a table's pending entries. */
export function selectLoggedKeysSql({ name, key }: Pick<Table, "name" | "key">): string {
  return `SELECT ${key.map(valueColumn).map(id).join()} FROM main.${id(logName(name))} WHERE ${IS_ENTRY}`;
}

/** Returns SQL that is true if the key of the row aliased `t` is among the results of `select`. */
export function hasKeyInSql({ key, keyCollates }: Pick<Table, "key" | "keyCollates">, select: string): string {
  return `(${key.map((column, i) => `t.${id(column)}${keyCollates[i]}`).join()}) IN (${select})`;
}

/** The opposite of `hasKeyInSql`. With several columns, NOT IN would scan the results for each row that it misses. */
export function lacksKeyInSql(table: Pick<Table, "key" | "keyCollates">, select: string): string {
  return `CASE WHEN ${hasKeyInSql(table, select)} THEN 0 ELSE 1 END`;
}

/** Returns SQL that is true if two lists of values differ in a storage class or a byte. */
export function differsSql(left: readonly string[], right: readonly string[]): string {
  const exact = (values: readonly string[]) => values.map((value) => `${value} COLLATE BINARY, typeof(${value})`);
  return `(${exact(left).join()}) IS NOT (${exact(right).join()})`;
}
