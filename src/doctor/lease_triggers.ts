/** Detects and removes the undo triggers that `marmot lock` has left on a node without a proxy. */
import { EXIT, MarmotError } from "../core/errors.ts";
import { hasUndoTriggers, requestUndoPause } from "../sqlite/install/undo_install.ts";
import { waitForCommit } from "../state/commit_request.ts";
import { withDatabase } from "../state/data_directory.ts";
import type { StatusReport } from "../state/status.ts";
import { isBehindMainProxy } from "./proxy_check.ts";

const TIMEOUT_MS = 30_000;

export function hasIdleLeaseTriggers(report: StatusReport): boolean {
  return report.lease?.holder === null && report.proxy === undefined && !isBehindMainProxy(report) &&
    withDatabase(report.db, { readOnly: true }, hasUndoTriggers);
}

/** The node drops the triggers itself, because it would take another process's DDL for a migration. */
export async function removeLeaseTriggers(dbPath: string, wait: Parameters<typeof waitForCommit>[2]): Promise<void> {
  withDatabase(dbPath, {}, requestUndoPause);
  const isRemoved = () => !withDatabase(dbPath, { readOnly: true }, hasUndoTriggers);
  if (await waitForCommit(dbPath, isRemoved, wait, TIMEOUT_MS)) return;
  throw new MarmotError(
    `Cannot remove the write lease's triggers from ${dbPath}: the node has kept them. Check with \`marmot status\` ` +
      "that no node uses the lease, and restart Marmot if it is older than this command.",
    EXIT.failure,
  );
}
