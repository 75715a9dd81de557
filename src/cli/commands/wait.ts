/** `marmot wait`: waits until one node's writes are published, or visible on another node or on all nodes. */
import { parseDuration } from "../../config/value_parsers.ts";
import { invalidOptionError, MarmotError } from "../../core/errors.ts";
import { findHeldChanges } from "../../core/problems.ts";
import { retryBroker } from "../../core/retry.ts";
import { FileCommitSync } from "../../runtime/commit_sync.ts";
import { findDatabase, isRunning } from "../../state/data_directory.ts";
import { waitFailedError } from "../../state/position.ts";
import { waitForSite } from "../../state/site_position.ts";
import { readStatusFile, requestStatus } from "../../state/status.ts";
import { describeLaggingNodes } from "../../cluster/node_directory.ts";
import { withBroker } from "./connect.ts";
import { type CommandContext, withDatabasePath } from "./context.ts";
import type { Report } from "./output.ts";

const DEFAULT_TIMEOUT_MS = 30_000;
/** Each poll queries every node. */
const POLL_INTERVAL_MS = 100;

interface WaitRequest {
  /** The position to wait for. If undefined, the command waits for this node's own writes. */
  readonly position: string | undefined;
  readonly nodes: string | undefined;
  readonly timeout: string | undefined;
}

/**
 * Waits for the requested position and reports it.
 * @throws MarmotError if an option is invalid or the wait times out
 */
export async function wait(context: CommandContext, { position, nodes, timeout }: WaitRequest): Promise<Report> {
  const { dbPath, runtime: { clock, log }, signal } = context;
  if (nodes !== undefined && nodes !== "all") {
    throw invalidOptionError(
      `--nodes ${nodes}`,
      "the only supported value is all. To wait for a single node, run the command with its --db-path",
    );
  }
  const timeoutMs = timeout === undefined ? DEFAULT_TIMEOUT_MS : parseDuration(timeout);
  if (timeoutMs === undefined) {
    throw invalidOptionError(`--timeout ${timeout}`, "expected a duration such as 30s or 5m");
  }
  // The request makes a quiet device test its link.
  await requestStatus(findDatabase(dbPath, false));
  const deadline = clock.now() + timeoutMs;
  const { text, parts } = await waitForSite(dbPath, position, { clock, log, timeoutMs, signal })
    .catch((error) => Promise.reject(position === undefined ? addHeldCause(error, dbPath) : error));
  for (const part of parts) await new FileCommitSync(findDatabase(part.dbPath, false).dbPath).makeDurable();
  for (const target of nodes === "all" ? parts : []) {
    const poll = () =>
      withBroker(withDatabasePath(context, target.dbPath), async (broker) => {
        for (;; await clock.sleep(POLL_INTERVAL_MS, signal)) {
          const behind = await describeLaggingNodes(broker, target.sequences, context.runtime, signal, context.dbPath);
          if (behind.length === 0) return;
          if (clock.now() > deadline) throw waitFailedError(behind.join("; "));
        }
      });
    // A busy broker can miss a request, but the embedded broker of a stopped node will not return.
    await retryBroker(poll, clock, signal, isRunning(findDatabase(dbPath, false)) ? deadline - clock.now() : 0);
  }
  return { text, json: { position: text } };
}

/** The database shows only that changes are pending. The node's status says whether they are held back, and why. */
function addHeldCause(error: unknown, dbPath: string): unknown {
  if (!(error instanceof MarmotError)) return error;
  const held = findHeldChanges(readStatusFile(findDatabase(dbPath, false))?.problems);
  return held === undefined ? error : new MarmotError(`${error.message} Cause: ${held.reason}`, error.exitCode);
}
