/** Derives from a verification the tables that differ between nodes, and those that it has not compared. */
import type { VerificationResult } from "../replication/repair/verification.ts";
import type { Table } from "../sqlite/catalog/introspect.ts";
import { fold } from "../sqlite/driver/quote.ts";
import type { DifferingTable, UncomparedTable } from "../state/verify_report.ts";
import type { Engine } from "../replication/engine.ts";

type Comparison = Pick<VerificationResult, "tableDifferences" | "abandoned" | "silent" | "skipped">;

/**
 * Returns true if the result for the table covers every node that replicates it.
 * @param nodeCount the number of nodes in the cluster
 */
export function isConclusive(result: Comparison, table: string, nodeCount: number): boolean {
  const name = fold(table);
  const participants = nodeCount - [...result.skipped.values()].filter(({ table }) => fold(table) === name).length;
  const isCompared = result.silent.size === 0 && participants > 1 && !result.abandoned.has(name);
  return (isCompared || nodeCount === 1) && result.tableDifferences.has(name);
}

/** Updates the list with a result. A table stays listed until a conclusive result finds no difference. */
export function updateDifferingTables(
  previous: readonly DifferingTable[],
  result: Comparison,
  captured: ReadonlyMap<string, Pick<Table, "name">>,
  nodeCount: number,
): DifferingTable[] {
  const tables = new Map(previous.map((entry) => [fold(entry.table), entry]));
  for (const [name, rows] of result.tableDifferences) {
    if (rows > 0) tables.set(name, { table: captured.get(name)?.name ?? name, rows });
    else if (isConclusive(result, name, nodeCount)) tables.delete(name);
  }
  // Only a verification of all tables shows that one has been dropped or excluded.
  const isComplete = captured.keys().every((name) => isConclusive(result, name, nodeCount));
  return [...tables].filter(([name]) => captured.has(name) || !isComplete).map(([, entry]) => entry);
}

/**
 * Returns each table that was skipped or only partly compared, with the reason.
 * @param only the requested table, if the verification was limited to one
 */
export function listUncomparedTables(
  { installed, parkedTables }: Engine,
  result: VerificationResult,
  only?: string,
): UncomparedTable[] {
  const tables = new Map<string, UncomparedTable>();
  const add = (table: string, reason: string) => {
    if (only === undefined || fold(only) === fold(table)) tables.set(fold(table), { table, reason });
  };
  for (const { table, reason } of parkedTables) {
    if (!installed.captured.has(fold(table))) add(table, reason);
  }
  for (const { name, reason } of installed.excluded) add(name, reason);
  for (const name of result.abandoned) {
    const skipped = result.skipped.values().find(({ table }) => fold(table) === name);
    add(installed.captured.get(name)?.name ?? name, skipped?.reason ?? "no other node responded");
  }
  for (const table of result.unfinished) add(table, "too many rows differ; the remaining rows were not compared");
  return [...tables.keys()].sort().map((name) => tables.get(name)!);
}
