/** Decides when the failure of a backup task is reported as the problem `backup_failing`. */
import { BrokerUnreachableError, errorMessage } from "../../../core/errors.ts";
import type { Condition, Problems } from "../../../core/problems.ts";
import type { Runtime } from "../../../core/runtime_interface.ts";

/** A broker failover ends well within this time. */
export const BROKER_GRACE_MS = 60_000;

/**
 * Backup tasks also need the broker, for their leases and the changes. Its interruptions only delay the backup and have
 * their own problem, so they count only if they last. Any other failure is reported at once.
 */
export class BackupProblem {
  private readonly condition: Condition;
  /** When the broker first failed since the task last succeeded. */
  private interruptedAt: number | undefined;

  constructor(
    private readonly message: string,
    private readonly context: { readonly problems: Problems; readonly runtime: Pick<Runtime, "clock" | "log"> },
  ) {
    this.condition = context.problems.condition({ subject: "node", message, warnsOnly: true });
  }

  fail(error: unknown): void {
    const { clock, log } = this.context.runtime;
    const reason = errorMessage(error);
    if (error instanceof BrokerUnreachableError) {
      this.interruptedAt ??= clock.now();
      if (clock.now() - this.interruptedAt < BROKER_GRACE_MS) return log.debug(this.message, { reason });
    }
    this.condition.raise(reason, {}, "backup_failing");
  }

  clear(): void {
    this.interruptedAt = undefined;
    this.condition.clear();
  }
}
