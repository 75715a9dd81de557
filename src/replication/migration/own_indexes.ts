/** Carries the indexes that only this node has across a migration, if it cannot publish them. */
import { errorMessage } from "../../core/errors.ts";
import { readLocalSchema } from "../../schema/admin.ts";
import { type AgreedSchema, readAppliedSchema } from "../../schema/cluster_schema.ts";
import { hasRestrictedId } from "../../sqlite/catalog/internal_tables.ts";
import { tokenize } from "../../sqlite/catalog/sql_scanner.ts";
import { runConfined } from "../../sqlite/catalog/statement_check.ts";
import { objectKey, type SchemaObject } from "../../sqlite/ddl/schema_objects.ts";
import { fitsTable } from "../../sqlite/ddl/scratch_database.ts";
import { followRenames, type SchemaState } from "../../sqlite/ddl/three_way_merge.ts";
import { isStatementRejected } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { dropObjects } from "../../sqlite/image/local_effects.ts";
import { changeSchema, type JobContext } from "./job_context.ts";

/**
 * Runs `write` without the own indexes of some tables, and then creates them again. Call it in a transaction. UNIQUE
 * indexes are not carried, because they decide which rows a table can have.
 * @param after the schema that `write` adopts
 * @param tables the folded names of the tables that it may change, by default all
 */
export function withoutOwnIndexes(
  context: JobContext,
  after: AgreedSchema,
  tables: ReadonlySet<string> | undefined,
  write: () => void,
): void {
  const { db, events } = context;
  const indexes = listOwnIndexes(context, after).filter(({ table }) => tables?.has(fold(table)) ?? true);
  if (indexes.length === 0) return write();
  const before = readLocalSchema(db);
  changeSchema(context, () => dropObjects(db, indexes));
  write();
  const migrated = readLocalSchema(db);
  changeSchema(context, () => {
    for (const index of indexes) {
      const reason = createIndex(context, index, before, migrated);
      if (reason !== undefined) events.push(["localIndexDropped", { sql: index.sql, reason }]);
    }
  });
}

function listOwnIndexes({ db, request }: JobContext, after: AgreedSchema): SchemaObject[] {
  if (!request.readOnly && !hasRestrictedId(db)) return [];
  const base = readAppliedSchema(db);
  // `marmot schema --decide` discards the differences of all nodes.
  if ((after.decided ?? 0) > base.version) return [];
  const shared = new Set([...base.objects, ...after.objects].map(objectKey));
  return readLocalSchema(db).objects.filter((object) =>
    object.type === "index" && tokenize(object.sql)[1] !== "unique" && !shared.has(objectKey(object)) &&
    fold(object.table) in base.names
  );
}

/** Returns the reason if the index does not fit the migrated table. */
function createIndex(
  { db }: JobContext,
  index: SchemaObject,
  before: SchemaState,
  after: SchemaState,
): string | undefined {
  const findTable = ({ objects }: SchemaState, table: string) =>
    objects.find(({ type, name }) => type === "table" && fold(name) === fold(table));
  const names = { [fold(index.table)]: before.names[fold(index.table)]! };
  try {
    const renamed = followRenames({ objects: [findTable(before, index.table)!, index], names }, after);
    const wanted = renamed.objects.find(({ type }) => type === "index")!;
    const table = findTable(after, wanted.table);
    // SQLite would take the quoted name of a missing column for a string.
    if (table === undefined || !fitsTable(wanted, findTable(renamed, wanted.table)!, table)) {
      return "its table or one of its columns was dropped";
    }
    runConfined(db, wanted.sql);
  } catch (error) {
    if (!isStatementRejected(error)) throw error;
    return errorMessage(error);
  }
}
