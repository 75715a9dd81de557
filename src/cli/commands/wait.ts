/** `marmot wait`: waits until one node's writes are published, or visible on another node or on all nodes. */
import { parseDuration } from "../../config/value_parsers.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import {
  formatPosition,
  parsePosition,
  waitFailedError,
  waitForPosition,
  type WaitOptions,
  waitUntilPublished,
} from "../../state/position.ts";
import { describeLaggingNodes } from "../../cluster/node_directory.ts";
import { type CommandContext, withBroker } from "./nodes.ts";
import type { WaitRequest } from "../args/requests.ts";

const DEFAULT_TIMEOUT_MS = 30_000;
/** Each poll queries every node. */
const POLL_INTERVAL_MS = 100;

/**
 * Waits for the requested position and returns it in printable form.
 * @throws MarmotError if an option is invalid or the wait times out
 */
export async function wait(context: CommandContext, { position, nodes, timeout }: WaitRequest): Promise<string> {
  const { dbPath, runtime: { clock }, signal } = context;
  if (nodes !== undefined && nodes !== "all") {
    throw usageError(
      `--nodes ${nodes}: the only supported value is all. To wait for a single node, run the command with its --db-path`,
    );
  }
  const timeoutMs = timeout === undefined ? DEFAULT_TIMEOUT_MS : parseDuration(timeout);
  if (timeoutMs === undefined) throw usageError(`--timeout ${timeout}: expected a duration such as 30s or 5m`);
  const deadline = clock.now() + timeoutMs;
  const waitOptions: WaitOptions = { clock, timeoutMs, signal };
  const target = position === undefined ? await waitUntilPublished(dbPath, waitOptions) : parsePosition(position);
  if (position !== undefined) await waitForPosition(dbPath, target, waitOptions);
  if (nodes === "all") {
    await withBroker(context, async (broker) => {
      for (;; await clock.sleep(POLL_INTERVAL_MS, signal)) {
        const behind = await describeLaggingNodes(broker, target.sequences, context.runtime, signal);
        if (behind.length === 0) return;
        if (clock.now() > deadline) throw waitFailedError(behind.join("; "));
      }
    });
  }
  return formatPosition(target);
}

function usageError(reason: string): MarmotError {
  return new MarmotError(`Cannot use ${reason}.`, EXIT.usage);
}
