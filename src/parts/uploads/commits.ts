/** Commits to the files' database, which the node writes too. */
import { retry } from "../../core/retry.ts";
import { sqliteProblem } from "../../sqlite/driver/connection.ts";
import type { SyncContext } from "./context.ts";

const BUSY_RETRY_MS = 5;

export function writeWhenFree<T>(context: SyncContext, body: () => T): Promise<T> {
  return retryWhileBusy(context, () => context.tables.write(body));
}

export function retryWhileBusy<T>({ clock, signal }: SyncContext, action: () => T): Promise<T> {
  const policy = (error: unknown) => sqliteProblem(error) === "busy" ? BUSY_RETRY_MS : undefined;
  return retry(action, policy, clock, signal);
}
