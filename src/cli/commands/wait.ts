/** `marmot wait`: waits until one node's writes are published, or visible on another node or on all nodes. */
import { parseDuration } from "../../config/value_parsers.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { arrived, formatPosition, inVain, parsePosition, published, type Waiting } from "../../state/position.ts";
import { nodesBehind } from "../../cluster/node_directory.ts";
import { type Asking, withBroker } from "./nodes.ts";
import type { WaitRequest } from "../args/requests.ts";

const TIMEOUT_MS = 30_000;
/** Each poll queries every node. */
const LOOK_MS = 100;

/**
 * Waits for the requested position and returns it in printable form.
 * @throws MarmotError if an option is invalid or the wait times out
 */
export async function wait(asking: Asking, { position, nodes, timeout }: WaitRequest): Promise<string> {
  const { dbPath, runtime: { clock }, signal } = asking;
  if (nodes !== undefined && nodes !== "all") {
    throw usage(
      `--nodes ${nodes}: the only supported value is all. To wait for a single node, run the command with its --db-path`,
    );
  }
  const timeoutMs = timeout === undefined ? TIMEOUT_MS : parseDuration(timeout);
  if (timeoutMs === undefined) throw usage(`--timeout ${timeout}: expected a duration such as 30s or 5m`);
  const end = clock.now() + timeoutMs;
  const waiting: Waiting = { clock, timeoutMs, signal };
  const wanted = position === undefined ? await published(dbPath, waiting) : parsePosition(position);
  if (position !== undefined) await arrived(dbPath, wanted, waiting);
  if (nodes === "all") {
    await withBroker(asking, async (broker) => {
      for (;; await clock.sleep(LOOK_MS, signal)) {
        const behind = await nodesBehind(broker, wanted.sequences, asking.runtime, signal);
        if (behind.length === 0) return;
        if (clock.now() > end) throw inVain(behind.join("; "));
      }
    });
  }
  return formatPosition(wanted);
}

function usage(reason: string): MarmotError {
  return new MarmotError(`Cannot use ${reason}.`, EXIT.usage);
}
