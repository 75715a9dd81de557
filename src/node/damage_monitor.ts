/** Confirms the damage that a check has met, and then fails the node's health checks until the file is replaced. */
import { existsSync } from "node:fs";
import type { Problems } from "../core/problems.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";
import { rmSync } from "../runtime/file_entries.ts";
import { isDamaged } from "../sqlite/copy/finalize_restore.ts";
import { isStatementRejected } from "../sqlite/driver/connection.ts";
import { DAMAGE_REASON, damageMarkerPath } from "../state/damage_marker.ts";
import type { NodePlace } from "../state/data_directory.ts";

const INTERVAL_MS = 10_000;

/** Runs until the signal is aborted. The marker outlasts a restart, after which the file is checked again. */
export function monitorDamage(
  context: TaskContext & { readonly place: NodePlace; readonly problems: Problems },
): Promise<void> {
  const { place: { dbPath }, problems, signal } = context;
  const marker = damageMarkerPath(dbPath);
  const damaged = problems.condition({ subject: "node", message: "this node must be repaired" });
  const run = async () => {
    if (damaged.reason !== undefined || !existsSync(marker) || !existsSync(dbPath)) return;
    try {
      if (!await isDamaged(dbPath, signal)) return rmSync(marker);
    } catch (error) {
      if (!isStatementRejected(error)) throw error;
      // Without the application's functions, no check could confirm a repair, so the problem ends with this process.
      rmSync(marker);
    }
    damaged.raise(DAMAGE_REASON);
  };
  return runTask({ name: "check the database for damage", intervalMs: INTERVAL_MS, run }, context);
}
