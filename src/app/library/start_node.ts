/** `startNode` of the library: what the command line does, for a program that has the node inside itself. */
import type { Broker } from "../../core/broker_interface.ts";
import { STDERR, writeNow } from "../../runtime/stdio.ts";
import { httpOf } from "../resolve_config.ts";
import { type StartedNode, startFromConfig, startFromOptions } from "../start.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { type HttpServer, startHttp } from "../../http/server.ts";
import { createLog } from "../../runtime/logger.ts";
import type { Node as PlainNode } from "../../node/options.ts";
import { nodesBehind } from "../../cluster/node_directory.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { checkNames, configured, errorInOptions, logInOptions } from "./options_to_config.ts";
import type { StartOptions } from "./options.ts";

/** Each look asks every node, ms */
const LOOK_MS = 100;

export interface Settling {
  /** "this node": the cluster has put it in order, which is enough to read it everywhere later */
  readonly on?: "this node" | "all nodes";
  /** ends the wait, with an error that says what is missing */
  readonly signal?: AbortSignal;
}

/** A running node. */
export interface Node extends Omit<PlainNode, "settled"> {
  /**
   * Resolves when all that was committed before the call was read back from the stream; with `{ on: "all nodes" }`, when every
   * node of the cluster has it, so it waits for one that has stopped until that is back.
   */
  settled(until?: AbortSignal | Settling): Promise<void>;
}

/**
 * Starts a node: `await startNode({ dbPath: "app.db" })` is enough. A program starts one for each database, and stops it before
 * it ends.
 * @throws MarmotError that says what to do
 */
export async function startNode(options: StartOptions): Promise<Node> {
  let http: HttpServer | undefined;
  try {
    checkNames(options);
    const runtime = options.runtime ?? systemRuntime(logInOptions(options.log ?? toStderr()));
    http = await listening(options);
    const started = await start(options, runtime);
    http?.show(started.node, started.store);
    return publicNode(started, runtime, http);
  } catch (error) {
    await http?.close();
    throw errorInOptions(error);
  }
}

/** As the command does, it answers before the node has started. */
async function listening({ dbPath, http, httpTokenFile }: StartOptions): Promise<HttpServer | undefined> {
  if (http === undefined) return undefined;
  const address = await httpOf(configured({ dbPath, http, httpTokenFile }));
  return address && await startHttp(address);
}

function toStderr(): Log {
  return createLog({ format: "text", level: "warn", colors: false, write: (line) => writeNow(STDERR, line) });
}

function start(options: StartOptions, runtime: Runtime): Promise<StartedNode> {
  const { connect, dbPath, create = true, maxLockMs, verifyEveryMs, snapshots, snapshotEveryMs } = options;
  if (connect !== undefined) return startFromOptions({ ...options, connect, runtime });
  return startFromConfig({
    given: configured(options),
    reconfigure: (memberFlags) => configured(options, memberFlags),
    overrides: {
      dbPath,
      create,
      maxLockMs,
      verifyEveryMs,
      snapshots,
      ...snapshotEveryMs !== undefined && { snapshotEveryMs },
    },
    runtime,
    signal: options.signal ?? new AbortController().signal,
  });
}

function publicNode({ node, broker, close }: StartedNode, runtime: Runtime, http: HttpServer | undefined): Node {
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
    stop: () => node.stop().finally(close).finally(() => http?.close()),
    settled: async (until = {}) => {
      const { on, signal } = until instanceof AbortSignal ? { on: undefined, signal: until } : until;
      await node.settled(signal);
      const sequences = node.status().shards.map(({ cursor }) => cursor);
      if (on === "all nodes") await onAllNodes(() => broker()!, sequences, runtime, signal);
    },
  };
}

async function onAllNodes(
  broker: () => Broker,
  sequences: readonly number[],
  runtime: Runtime,
  signal = new AbortController().signal,
): Promise<void> {
  let behind: readonly string[] = [];
  try {
    do {
      behind = await nodesBehind(broker(), sequences, runtime, signal);
      if (behind.length > 0) await runtime.clock.sleep(LOOK_MS, signal);
    } while (behind.length > 0);
  } catch (cause) {
    if (!signal.aborted || behind.length === 0) throw cause;
    throw new MarmotError(`Not all nodes have it: ${behind.join("; ")}.`, EXIT.failure, { cause });
  }
}
