/** Schedules the snapshots of a backup store, and removes the blocks and table reports that expire with them. */
import type { Registry } from "../../../core/broker_interface.ts";
import { supportsKeys } from "../../../core/registry_client.ts";
import type { TaskProblem } from "../../../core/task_runner.ts";
import { BackupProblem } from "./backup_problem.ts";
import { TableReports } from "./table_reports.ts";
import type { BlockBackup } from "./block_backup.ts";
import { type SnapshotContext, type SnapshotPlan, SnapshotScheduler } from "../../../snapshot/scheduler.ts";

type SchedulerContext = SnapshotContext & { readonly blocks?: BlockBackup | undefined };

/** Takes snapshots until the signal is aborted. Does nothing if the registry lacks the keys needed for a lease. */
export async function runSnapshotScheduler(
  plan: SnapshotPlan,
  registry: Registry,
  context: SchedulerContext,
): Promise<void> {
  if (supportsKeys(registry)) await new BackupScheduler(plan, registry, context).run();
}

export class BackupScheduler extends SnapshotScheduler<SchedulerContext> {
  protected createProblem(): TaskProblem {
    return new BackupProblem("cannot store snapshot", this.context);
  }

  protected override async pruneDependents(cluster: string | null, oldestRetainedAt: number): Promise<void> {
    const { blocks, monitor, signal } = this.context;
    await blocks?.stored.prune(Date.now());
    if (monitor === undefined || cluster === null) return;
    await new TableReports(this.plan.store, cluster, signal).prune(oldestRetainedAt);
  }
}
