/** Keeps the list of tables that differ between nodes up to date after each verification. */
import type { VerificationResult } from "../replication/repair/verification.ts";
import type { Table } from "../sqlite/catalog/introspect.ts";
import { fold } from "../sqlite/driver/quote.ts";
import type { DifferingTable } from "../state/verify_report.ts";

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
