/**
 * The replication loop. Each step scans the change logs, publishes local changes, applies remote changes, does the
 * housekeeping and advances the lease. Steps are short, so that none of these delays another or the application for
 * long. Every part returns the milliseconds until it is due again, and the loop sleeps until then or until an event.
 */
import type { Alarm } from "../core/async.ts";
import { linkDemand } from "../runtime/link_demand.ts";
import { ReplacedError, SERVING_INTERVAL_MS } from "./capture/commit_watcher.ts";
import { RECHECK_MS } from "./commit_decision.ts";
import { READ_POLL_MS } from "./lease/read_guard.ts";
import { isCommand } from "./lease/write_lease.ts";
import type { LoopComponents } from "./loop_components.ts";
import { StepTimer } from "./step_timer.ts";
import { PostponedError } from "./work_gaps.ts";

/**
 * The time for which replication may work before it lets the runtime poll its sockets. Deno polls them only on every
 * 61st iteration of a busy event loop. With one iteration per step, messages and acknowledgements would wait for
 * seconds and the broker would seem unreachable. Replication therefore yields POLL_TURNS times in a row. A short timer
 * would not help, because on a loaded machine it expires before the runtime becomes idle and polls.
 */
const MAX_WORK_WITHOUT_POLL_MS = 50;
const POLL_TURNS = 64;
const MIGRATION_POLL_MS = 100;

/**
 * @param afterStep called after each step, even if it has failed
 * @throws the signal's reason, or ReplacedError if the database was replaced
 */
export async function runLoop(
  parts: LoopComponents,
  alarm: Alarm,
  afterStep: () => void,
  signal: AbortSignal,
): Promise<void> {
  const { runtime: { clock }, commits, capture } = parts;
  const timer = new StepTimer(parts, alarm);
  parts.reporter.answerRequests(signal);
  let workMs = 0;
  try {
    while (!signal.aborted) {
      const woken = alarm.next();
      const start = clock.now();
      const pause = Math.min(
        attempt(replicate, parts),
        attempt(({ outageIds }) => outageIds.step(), parts),
        // A migration that locks the database must not stop the heartbeats.
        attempt(advanceLease, parts),
        commits.getStepDelayMs(clock.now()),
      );
      capture.finishStep();
      afterStep();
      const stepMs = clock.now() - start;
      capture.recordWork(stepMs);
      workMs += stepMs;
      if (workMs >= MAX_WORK_WITHOUT_POLL_MS) {
        workMs = 0;
        // Limit the time, because an application in the same process may keep every event loop iteration busy.
        const until = clock.now() + MAX_WORK_WITHOUT_POLL_MS;
        for (let turn = 0; turn < POLL_TURNS && clock.now() < until; turn++) await clock.sleep(0, signal);
      } else if (pause === 0) await clock.sleep(0, signal);
      else {
        timer.ringAfter(pause, start);
        await woken;
      }
    }
  } finally {
    timer.cancel();
  }
}

/** Scans, publishes and applies, and then does the housekeeping. */
function replicate(parts: LoopComponents, now: number): number {
  const { db, link, commits, apply, migrations, housekeeping, lease } = parts;
  beginStep(parts, now);

  const scanDelayMs = scan(parts, now);
  if (!link.isConnected && commits.isWriting(now)) linkDemand.record();
  if (!migrations.allows("write") || lease.fence.isFenced || db.isSuspended) {
    housekeeping.reportSuccess(now);
    return Math.min(scanDelayMs, commits.isServingRequests(now) ? SERVING_INTERVAL_MS : Infinity);
  }

  const pause = Math.min(scanDelayMs, publish(parts), apply.step(link.subscribers));
  if (lease.fence.isFenced) return 0;

  if (migrations.allows("maintain")) return housekeeping.step(now, pause);
  housekeeping.reportSuccess(now);
  return Math.min(pause, MIGRATION_POLL_MS);
}

/** @throws ReplacedError if Marmot's internal tables are gone */
function beginStep(parts: LoopComponents, now: number): void {
  const { commits, apply, lease, migrations, stepErrors } = parts;
  apply.beginStep();
  migrations.reportProgress(now);
  lease.announceReceived();
  if (hasRequests(parts)) commits.recordRequest(now);
  // A schema tool is dropping Marmot's tables. Restart once it has finished, or it would drop the new tables too.
  if (stepErrors.hasDroppedTables && commits.debounceSchemaChange(now) === 0) {
    throw new ReplacedError("Marmot's internal tables were dropped by another process");
  }
}

/** Looks for the application's commits and schema changes. */
function scan(parts: LoopComponents, now: number): number {
  const { db, commits, capture, migrations, schema, engine, work, deviceHold } = parts;
  if (db.isSuspended) return MIGRATION_POLL_MS;
  migrations.jobs.reloadIfNeeded();
  if (!migrations.allows("scan")) return MIGRATION_POLL_MS;
  const [scans, hadSchema] = [capture.scans, schema.isApplied];
  const captureDelayMs = capture.pollForCommits(now);
  if (!migrations.allows("scan")) return MIGRATION_POLL_MS;
  // The rows of a data migration must not be published before its entry in the migration history.
  if (engine.tracksMigrations && capture.scans > scans && work.running.values().some(isCommand)) schema.requestCheck();
  const schemaDelayMs = schema.step(now, commits.isWriting(now), capture.observations);
  if (schema.isApplied && !hadSchema) engine.checkTracking();
  const migrationDelayMs = migrations.step(now);
  if (migrations.allows("write")) deviceHold?.step(capture.scans);
  return Math.min(captureDelayMs, schemaDelayMs, migrationDelayMs);
}

function publish({ capture, lease }: LoopComponents): number {
  if (!lease.admitBatch()) return READ_POLL_MS;
  const delayMs = capture.publish(lease.isPublishUrgent);
  // A request's rows normally fit in one message, and a further step to find nothing more would delay it.
  return delayMs === 0 && lease.isPublishUrgent ? capture.publish(true) : delayMs;
}

function advanceLease({ gaps, link, lease }: LoopComponents, now: number): number {
  return Math.min(gaps.finishStep(link.subscribers.some(({ queue }) => queue.length > 0)), lease.step(now));
}

/** Returns true if a local request wants the lease, or if messages are arriving while any node holds it for requests. */
function hasRequests({ lease, link, work: { waiters, running } }: LoopComponents): boolean {
  if (lease.holder?.use === "request" && link.subscribers[0]?.queue.length) return true;
  return [waiters, running].some((work) => work.size > 0 && work.values().some(({ use }) => use === "request"));
}

/** Turns a failure into the delay before the next attempt. */
function attempt(part: (parts: LoopComponents, now: number) => number, parts: LoopComponents): number {
  const now = parts.runtime.clock.now();
  try {
    return part(parts, now);
  } catch (error) {
    if (error instanceof ReplacedError) throw error;
    const pause = error instanceof PostponedError ? RECHECK_MS : parts.stepErrors.recordFailure(error, now);
    parts.reporter.write(now);
    return pause;
  }
}
