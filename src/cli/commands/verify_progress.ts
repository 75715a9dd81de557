/** Measures the progress of `marmot verify` from the node's partial reports and a count of the local rows. */
import { errorMessage } from "../../core/errors.ts";
import type { Progress } from "../../core/runtime_interface.ts";
import { readSchema } from "../../sqlite/catalog/introspect.ts";
import { findKeyAtOffset } from "../../sqlite/catalog/table_reader.ts";
import { openDatabase } from "../../sqlite/driver/connection.ts";
import { fold } from "../../sqlite/driver/quote.ts";
import { readCapturedTables } from "../../sqlite/metadata/id_partitions.ts";
import type { VerifyReport } from "../../state/verify_report.ts";
import type { SqlValue } from "../../wire/change.ts";
import type { CommandContext } from "./context.ts";
import { cooperativeReads } from "../../snapshot/cooperative_reads.ts";

/** A verification that ends sooner is not worth counting rows for. */
const COUNT_DELAY_MS = 500;
const BATCH_ROWS = 16_384;

export class VerifyProgress implements AsyncDisposable {
  private total: number | undefined;
  private readonly stop = new AbortController();
  private readonly counting: Promise<void>;

  /** @param table the only table that is compared, if any */
  constructor(context: CommandContext, table: string | undefined) {
    const { clock, log } = context.runtime;
    const signal = AbortSignal.any([context.signal, this.stop.signal]);
    this.counting = clock.sleep(COUNT_DELAY_MS, signal).then(async () => {
      this.total = await countReplicatedRows({ ...context, signal }, table);
    }).catch((error) => {
      // A migration can make the count fail, which does not affect the verification.
      if (!signal.aborted) log.debug("cannot estimate the remaining time", { reason: errorMessage(error) });
    });
  }

  read(latest: VerifyReport | undefined): Progress {
    const { table = null, tables = 0, rows = 0 } = latest ?? {};
    if (table === null && tables > 0) return { task: "finishing the comparison" };
    return { task: "comparing", detail: table ?? undefined, amount: { unit: "rows", done: rows, total: this.total } };
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.stop.abort();
    await this.counting;
  }
}

/** Counts in short reads, because a long one would block the application's commits with a rollback journal. */
export async function countReplicatedRows(
  { dbPath, runtime, signal }: Pick<CommandContext, "dbPath" | "runtime" | "signal">,
  only: string | undefined,
): Promise<number> {
  const run = cooperativeReads(dbPath, runtime, signal);
  using db = await run(() => openDatabase(dbPath, { readOnly: true }));
  const { tables, encoding } = await run(() => ({ ...readSchema(db, true), ...readCapturedTables(db) }));
  let rows = 0;
  for (const table of tables.filter(({ name }) => only === undefined || fold(name) === fold(only))) {
    let after: SqlValue[] | undefined;
    // Near the end of the table, halving the step finds the exact count.
    for (let count = BATCH_ROWS; count >= 1;) {
      const key = await run(() => findKeyAtOffset(db, table, encoding, { after, count }));
      if (key === undefined) count /= 2;
      else [after, rows] = [key, rows + count];
    }
  }
  return rows;
}
