/**
 * Checks a database for orphaned rows. Marmot only reports them: a parent row may still be on its way, so nodes that
 * repaired orphans automatically would delete committed data.
 */
import type { Database } from "../core/database_interface.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { hasInternalTables } from "../sqlite/catalog/internal_tables.ts";
import { buildRepairSql, listReferences, readOrphanChunk, type Reference } from "../sqlite/catalog/orphans.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { fold } from "../sqlite/driver/quote.ts";
import { retryDatabase } from "../sqlite/driver/retry.ts";
import { SchemaHistory } from "../sqlite/metadata/schema_history.ts";
import type { NodeStatus } from "../state/status.ts";
import type { OrphanedRows } from "../state/verify_report.ts";
import type { SqlValue } from "../wire/change.ts";

const CHUNK_ROWS = 5_000;
/** A parent on another shard can arrive after its children, so an orphan must still exist after this delay. */
const RECHECK_DELAY_MS = 1_000;
/** Limits memory use. Beyond this many missing parents of one foreign key, the second scan counts every orphan. */
const MAX_REMEMBERED_PARENTS = 100_000;

export interface OrphanCheck {
  readonly dbPath: string;
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly signal: AbortSignal;
  /** After each chunk, the check pauses for this multiple of the time that the chunk took. */
  readonly rest: number;
  /** Limits the check to the rows of this table. */
  readonly table?: string | undefined;
}

/** Returns true if the node has applied everything that it knows of, so a missing parent row is not just late. */
export function isCaughtUp(
  { connected, shards, parked }: Pick<NodeStatus, "connected" | "shards" | "parked">,
): boolean {
  return connected && parked.length === 0 &&
    shards.every(({ stopped, behindSeconds = 0 }) => stopped === null && behindSeconds === 0);
}

/** Returns the foreign keys that have orphans in two consecutive scans. */
export async function findOrphans(check: OrphanCheck): Promise<OrphanedRows[]> {
  const { dbPath, runtime, signal } = check;
  using db = openDatabase(dbPath, { readOnly: true });
  const suspects = new Map<Reference, Set<string>>();
  for (const reference of await retryDatabase(() => listReferences(db), dbPath, runtime, signal)) {
    if (check.table !== undefined && fold(check.table) !== fold(reference.table.name)) continue;
    const parents = new Set<string>();
    for await (const [parent] of scan(db, reference, check)) {
      if (parents.add(parent).size >= MAX_REMEMBERED_PARENTS) break;
    }
    if (parents.size > 0) suspects.set(reference, parents);
  }
  if (suspects.size > 0) await runtime.clock.sleep(RECHECK_DELAY_MS, signal);
  const found: OrphanedRows[] = [];
  for (const [reference, parents] of suspects) {
    let rows = 0;
    for await (const [parent, count] of scan(db, reference, check)) {
      if (parents.has(parent) || parents.size >= MAX_REMEMBERED_PARENTS) rows += count;
    }
    if (rows === 0) continue;
    const { table, columns, parent } = reference;
    const isParentLocal = await retryDatabase(() => hasLocalParent(db, reference), dbPath, runtime, signal);
    found.push({ table: table.name, columns, parent, rows, sql: buildRepairSql(reference, isParentLocal) });
  }
  return found.sort((a, b) => b.rows - a.rows);
}

/** Returns true if the child table is replicated and the parent table is not. */
function hasLocalParent(db: Database, { table, parent }: Reference): boolean {
  if (!hasInternalTables(db)) return false;
  const { tables } = SchemaHistory.read(db);
  const isReplicated = (name: string) => tables.get(fold(name))?.state === "captured";
  return isReplicated(table.name) && !isReplicated(parent);
}

/** Yields each missing parent key of each chunk with its number of orphans. */
async function* scan(
  db: Database,
  reference: Reference,
  { dbPath, runtime, signal, rest }: OrphanCheck,
): AsyncGenerator<[string, number]> {
  const { clock } = runtime;
  let start: readonly SqlValue[] | undefined;
  do {
    let elapsedMs = 0;
    const read = () => {
      const startedAt = clock.now();
      const chunk = readOrphanChunk(db, reference, start, CHUNK_ROWS);
      elapsedMs = clock.now() - startedAt;
      return chunk;
    };
    const { missing, next } = await retryDatabase(read, dbPath, runtime, signal);
    yield* missing;
    start = next;
    await clock.sleep(rest * elapsedMs, signal);
  } while (start !== undefined);
}
