/** Distinguishes a row that its table rejects, which parks the table, from all other errors. */
import { describeWriteError, isStatementRejected } from "../driver/connection.ts";

/** Thrown when a table rejects a change. The transaction is rolled back and retried with the table parked. */
export class RowRejectedError extends Error {
  override name = "RowRejectedError";
  constructor(readonly table: string, readonly reason: string, options?: ErrorOptions) {
    super(`${table}: ${reason}`, options);
  }
}

/** Runs `write`, and turns SQLite's rejection of a statement into a RowRejectedError. Other errors pass through. */
export function rejectRowErrors(table: string, write: () => void): void {
  try {
    write();
  } catch (error) {
    if (!isStatementRejected(error)) throw error;
    throw new RowRejectedError(table, describeWriteError(error), { cause: error });
  }
}
