/** Shows the user of `marmot lock` what becomes of a migration after the command has ended. */
import type { RemoteHold } from "../../channel/client.ts";
import { sleepUnlessAborted } from "../../core/async.ts";
import { EVENTS } from "../../core/events.ts";
import { ProgressReporter } from "../../core/progress.ts";
import type { LogContext, Runtime } from "../../core/runtime_interface.ts";
import type { NodePlace } from "../../state/data_directory.ts";
import { STATUS_LAG_MS } from "../../state/health_check.ts";
import { findAdvancingMigration, setTimeoutAfterMigration } from "../../state/migration_status.ts";
import { readStatusFile } from "../../state/status.ts";

/** The longest wait for a confirmation while no migration advances. */
const CONFIRM_TIMEOUT_MS = 600_000;

/** Releases the lease, and reports the progress until the writes are confirmed. @throws OutcomeUnknownError */
export async function releaseWithProgress(
  hold: RemoteHold,
  { dbPath }: NodePlace,
  runtime: LogContext,
  stop: AbortSignal,
): Promise<void> {
  const stalled = new AbortController();
  const timer = setTimeoutAfterMigration(dbPath, CONFIRM_TIMEOUT_MS, () => stalled.abort());
  using _progress = new ProgressReporter(runtime, () => {
    const migration = findAdvancingMigration(dbPath);
    if (migration === undefined) return { task: "confirming the writes" };
    const { phase, bytes: done, totalBytes: total } = migration;
    const amount = phase === "transferring" ? { unit: "bytes", done, total } as const : undefined;
    return { task: "replicating the migration", detail: phase, amount };
  });
  await hold.release(AbortSignal.any([stop, stalled.signal])).finally(() => clearInterval(timer));
}

/** Returns a function that explains how Marmot may have caused a failure. SQLite's error names only a trigger. */
export function watchRenames(place: NodePlace, { clock, log }: Runtime, stop: AbortSignal): () => Promise<void> {
  const countRenames = () =>
    readStatusFile(place)?.events?.find(({ code }) => code === EVENTS.columnRenamed.code)?.times;
  const before = countRenames();
  return async () => {
    await sleepUnlessAborted(clock, STATUS_LAG_MS, stop);
    if (countRenames() === before) {
      return log.info("if the command failed on a __marmot__ trigger or a locked database, run it with --maintenance");
    }
    log.warn("the command has renamed a column before it failed", {
      hint:
        "if SQLite named a __marmot__ trigger when it dropped that column, run the DROP COLUMN again; it works now. " +
        "To run the whole migration without these triggers, use `marmot lock --maintenance -- COMMAND`",
    });
  };
}
