/** Implements the library's `Node` with the running node and the operations that the commands use. */
import { describeLaggingNodes } from "../../cluster/node_directory.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../core/errors.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { completeError } from "../../core/suggested_commands.ts";
import { getPositionAfterWrites, waitUntilReached } from "../../http/position.ts";
import type { Node as RunningNode } from "../../node/options.ts";
import { linkDemand } from "../../runtime/link_demand.ts";
import { createInvitation, type IssuedInvitation } from "../create_invitation.ts";
import { isSummed, requestMergePolicy } from "../merge_settings.ts";
import { type OperationContext, requireManager } from "../operation_context.ts";
import type { StartedNode } from "../start.ts";
import type { InviteOptions, Node, WaitOptions } from "./node_interface.ts";
import type { StartOptions } from "./options.ts";
import { buildConfig, translateError } from "./options_to_config.ts";

/** Each poll queries every node, or opens the database. */
const POLL_INTERVAL_MS = 100;
/** The caller's signal limits these waits. */
const PATIENT = { failsFast: false };

/** @param release frees what `startNode` holds besides the node */
export function createPublicNode(
  { node, broker, close }: StartedNode,
  startOptions: StartOptions,
  runtime: Runtime,
  release: () => Promise<void>,
): Node {
  const stopped = new AbortController();
  const stop = () => {
    stopped.abort(new MarmotError("The node was stopped.", EXIT.ok));
    return node.stop().finally(close).finally(release);
  };
  const withBroker: OperationContext["withBroker"] = (action) => {
    const connected = broker();
    return connected
      ? action(connected)
      : Promise.reject(new BrokerUnreachableError("The node has not reached its broker yet."));
  };
  const operate = async <T>(options: WaitOptions | undefined, operation: (context: OperationContext) => Promise<T>) => {
    stopped.signal.throwIfAborted();
    // A quiet device tests its link now.
    linkDemand.record();
    const signal = AbortSignal.any([stopped.signal, ...options?.signal ? [options.signal] : []]);
    return await operation({ dbPath: node.dbPath, runtime, signal, withBroker })
      .catch((error) => Promise.reject(translateError(completeError(error, node))));
  };
  return {
    // The ID changes if the database file is replaced.
    get id() {
      return node.id;
    },
    dbPath: node.dbPath,
    failed: node.failed,
    status: () => node.status(),
    cursors: () => node.cursors(),
    nodes: (options) => node.nodes(options),
    changes: (options) => node.changes(options),
    withWriteLease: (action, options) => node.withWriteLease(action, options),
    position: (options) => operate(options, ({ signal }) => getPositionAfterWrites(node, signal, PATIENT)),
    waitFor: (position, options) => operate(options, ({ signal }) => waitUntilReached(node, position, signal, PATIENT)),
    invite: (options = {}) => operate(undefined, (context) => invite(context, startOptions, options)),
    declareSum: (table, column, options) => operate(options, (context) => declareSum(context, node, table, column)),
    settled: async (until = {}) => {
      const { on, signal } = until instanceof AbortSignal ? { on: undefined, signal: until } : until;
      await node.settled(signal);
      const sequences = node.status().shards.map(({ cursor }) => cursor);
      if (on === "all nodes") await waitForAllNodes(node.dbPath, () => broker()!, sequences, runtime, signal);
    },
    stop,
    [Symbol.asyncDispose]: stop,
  };
}

async function invite(
  context: OperationContext,
  { connect, natsUrl, brokerAddr, advertiseAddr }: StartOptions,
  options: InviteOptions,
): Promise<IssuedInvitation> {
  const { dbPath, runtime: { log } } = context;
  if (connect !== undefined) {
    throw new MarmotError(
      "Cannot create an invitation: this node uses a custom broker. Start the new node with the same connect option.",
      EXIT.usage,
    );
  }
  requireManager(dbPath, "create an invitation");
  const { config } = buildConfig({ dbPath, natsUrl, brokerAddr, advertiseAddr });
  const { issued, warnings } = await createInvitation(context, config, { ...options, uses: options.uses?.toString() });
  for (const warning of warnings) log.warn(warning);
  return issued;
}

async function declareSum(context: OperationContext, node: RunningNode, table: string, column: string): Promise<void> {
  const { dbPath, runtime: { clock, log }, signal } = context;
  const isDeclared = () => isSummed(dbPath, table, column);
  if (isDeclared()) return;
  // The node may not have seen the table yet, if the program has just created it.
  await node.settled(signal);
  const { warning } = await retryBroker(() => requestMergePolicy(context, { table, sum: column }), clock, signal);
  if (warning !== undefined) log.warn(warning);
  await pollUntil(isDeclared, POLL_INTERVAL_MS, clock, signal);
}

/** Waits until every node has applied each shard up to the given sequence number. */
async function waitForAllNodes(
  dbPath: string,
  broker: () => Broker,
  sequences: readonly number[],
  runtime: Runtime,
  signal = new AbortController().signal,
): Promise<void> {
  let behind: readonly string[] = [];
  try {
    do {
      behind = await describeLaggingNodes(broker(), sequences, runtime, signal, dbPath);
      if (behind.length > 0) await runtime.clock.sleep(POLL_INTERVAL_MS, signal);
    } while (behind.length > 0);
  } catch (cause) {
    if (!signal.aborted || behind.length === 0) throw cause;
    throw new MarmotError(`Not all nodes have applied the changes: ${behind.join("; ")}.`, EXIT.failure, { cause });
  }
}
