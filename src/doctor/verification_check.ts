/** Reports the tables that differ between nodes, or that may differ because they were excluded. */
import { formatCount } from "../core/format.ts";
import type { Inclusion } from "../sqlite/metadata/included_tables.ts";
import { findUncomparedInclusions, type VerifyFile } from "../state/verify_report.ts";
import type { Observations } from "./findings.ts";

export function checkVerification(file: VerifyFile, inclusions: readonly Inclusion[]): Observations {
  const total = file.last?.differences ?? 0;
  return {
    differing_rows:
      file.differingTables?.map(({ table, rows }) => ({ table, rows, detail: formatCount(rows, "row") })) ??
        (total > 0 ? [{ rows: total }] : []),
    uncompared_tables: findUncomparedInclusions(file, inclusions).map(({ table }) => ({ table })),
  };
}
