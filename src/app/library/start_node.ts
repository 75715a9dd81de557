/** `startNode` of the library: what the command line does, for a program that has the node inside itself. */
import process from "node:process";
import type { Broker } from "../../core/broker_interface.ts";
import { parseStoredFlags } from "../../config/stored_flags.ts";
import { brokerSource } from "../broker_provider.ts";
import { bringDatabaseOfMember, joinedBy } from "../join_by_invitation.ts";
import { STDERR, writeNow } from "../../runtime/stdio.ts";
import { httpOf, storeOf } from "../resolve_config.ts";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { type HttpServer, startHttp } from "../../http/server.ts";
import { createLog } from "../../runtime/logger.ts";
import { startNode as startPlainNode } from "../../node/node.ts";
import type { Node as PlainNode, NodeOptions } from "../../node/options.ts";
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
    const { connect } = options;
    const isWhole = connect !== undefined;
    const starting = isWhole
      ? start({ ...options, connect, runtime }, runtime, http)
      : startWithBroker(options, runtime, http);
    const node = await starting;
    return http === undefined ? node : closing(node, http.close);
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

function closing(node: Node, close: () => Promise<void>): Node {
  const stop = node.stop.bind(node);
  return Object.assign(node, { stop: () => stop().finally(close) });
}

function toStderr(): Log {
  return createLog({ format: "text", level: "warn", colors: false, write: (line) => writeNow(STDERR, line) });
}

async function startWithBroker(
  options: StartOptions,
  runtime: Runtime,
  http: HttpServer | undefined,
): Promise<Node> {
  const { log } = runtime;
  const signal = options.signal ?? new AbortController().signal;
  const given = configured(options);
  const joined = await joinedBy(given, log, signal);
  const effective = joined === undefined ? given : configured(options, parseStoredFlags(joined.flags));
  if (joined !== undefined) await bringDatabaseOfMember(effective, runtime, signal);
  const { store, snapshotEvery: everyMs, snapshotKeep: keep, snapshotMaxAge: maxAgeMs } = effective.config;
  const snapshots = store === undefined ? options.snapshots : {
    store: await storeOf(effective, { variables: process.env, directory: process.cwd() }),
    everyMs,
    keep,
    maxAgeMs,
  };
  const { connect, close } = brokerSource(effective, log);
  const { include, exclude, rowidTables, fixedColumns, shards, idBlock, schema } = effective.config;
  const shared = { include, exclude, rowidTables, fixedColumns, shards, idBlock, schema };
  try {
    const all = {
      ...options,
      ...shared,
      create: options.create ?? true,
      snapshots,
      snapshotEveryMs: everyMs,
      connect,
      runtime,
    };
    return closing(await start(all, runtime, http), close);
  } catch (error) {
    if (error instanceof MarmotError && error.exitCode === EXIT.refused) joined?.undo();
    await close();
    throw error;
  }
}

async function start(options: NodeOptions, runtime: Runtime, http: HttpServer | undefined): Promise<Node> {
  let broker: Broker | undefined;
  const connect: NodeOptions["connect"] = async (...place) => broker = await options.connect(...place);
  const node = await startPlainNode({ ...options, connect });
  http?.show(node, options.snapshots?.store);
  const settled = node.settled.bind(node);
  const settledAs = async (until: AbortSignal | Settling = {}) => {
    const { on, signal } = until instanceof AbortSignal ? { on: undefined, signal: until } : until;
    await settled(signal);
    const sequences = node.status().shards.map(({ cursor }) => cursor);
    if (on === "all nodes") await onAllNodes(() => broker!, sequences, runtime, signal);
  };
  return Object.assign(node, { settled: settledAs });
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
