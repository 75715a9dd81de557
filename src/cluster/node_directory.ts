/**
 * Lists the nodes of a cluster and their status. One registry entry holds a report from every node. A node updates its
 * report when it connects, when it stops, and when any process starts a status poll by writing a new poll ID.
 */
import { readVersionVector, type VersionVector } from "./version_vector.ts";
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { ChangeStream, MessageIdentity, StreamState } from "../core/change_stream_interface.ts";
import { readMemberFile } from "../state/membership_file.ts";
import { formatLeaseHolder, type NodePlace } from "../state/data_directory.ts";
import { msSince } from "../core/problems.ts";
import type { Clock, Runtime } from "../core/runtime_interface.ts";
import { reportSchema, type SchemaReport } from "../schema/admin.ts";
import { SchemaDigestCache } from "../sqlite/copy/content_digest.ts";
import { type NodeStatus, readStatusInProcess } from "../state/status.ts";
import { VERSION } from "../core/version.ts";
import { jsonKey, runWatchLoop, supportsKeys, supportsWatch, textKey } from "../core/registry_client.ts";
import { bytesToHex } from "../wire/bytes.ts";

const NODES_KEY = jsonKey<readonly NodeReport[]>("nodes", []);
const POLL_KEY = textKey("roll-call");
const POLL_RESULT_KEY = jsonKey<PollResult>("roll-found", { call: "", nodes: [] });
/** The result of a poll whose ID has this prefix is stored in the registry for other nodes to reuse. */
const SHARED_POLL_PREFIX = "told-";
/** A running node is expected to respond to a poll within this time. */
const RESPONSE_TIMEOUT_MS = 3_000;
const RESPONSE_CHECK_INTERVAL_MS = 100;
/** How long to wait for the result of a shared poll that another node started. */
const RESULT_TIMEOUT_MS = RESPONSE_TIMEOUT_MS + 1_000;
const RESULT_CHECK_INTERVAL_MS = 100;
/** `listNodesCached` reuses a shared result up to this age. */
const MAX_RESULT_AGE_MS = 10_000;
/** The feature of the nodes that read message version 5. */
export const VERSION_5_FEATURE = "messages-5";
/** These names are checked before a feature is used in the whole cluster. */
const FEATURES = ["keyless", "merge", VERSION_5_FEATURE];
/** Caches the schema digest of each node in this process. */
const digests = new WeakMap<NodePlace, SchemaDigestCache>();

/** A node's status at the time of its last report, as stored in the registry. */
export interface NodeReport {
  readonly id: string;
  /** The node's public key, if it joined by invitation. */
  readonly key?: string | undefined;
  /** The host name and database path. */
  readonly name: string;
  /** The server name of the node's embedded broker. */
  readonly server?: string | undefined;
  readonly version: string;
  /** The cluster-wide features that the node's version supports. Older versions omit it. */
  readonly features?: readonly string[] | undefined;
  /** The time of the report by the node's clock, in ISO 8601 format. */
  readonly time: string;
  /** The ID of the last poll that the node responded to, or null if the node has stopped. */
  readonly call: string | null;
  /** The last applied sequence of each shard. */
  readonly cursors: readonly number[];
  /** The version vector of each stopped shard, keyed by shard number. Older versions omit it. */
  readonly accepted?: Readonly<Record<string, VersionVector>> | undefined;
  /** The number of local changes that have not been replicated. */
  readonly pending: number;
  /** A digest that is equal on nodes whose replicated tables have the same schema. */
  readonly schema: string;
  /** How the node's schema relates to the cluster schema. Older versions omit it. */
  readonly agreed?: SchemaReport | undefined;
  /** The reasons why the node, or one of its shards or tables, is not replicating. */
  readonly stops: readonly string[];
}

interface ReportingNode {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  readonly server?: (() => string | undefined) | undefined;
  /** The node ID that last used this data directory. It differs if the database was lost and fetched from a peer. */
  readonly previousId?: string | undefined;
  status(): Pick<NodeStatus, "id" | "rows" | "parked">;
}

/** Writes this node's report now and after every status poll, until the signal is aborted. */
export async function respondToStatusPolls(registry: Registry, node: ReportingNode): Promise<void> {
  const { runtime: { log }, signal } = node;
  if (!supportsWatch(registry)) return;
  const formerIds = new Set([node.previousId]);
  await runWatchLoop(registry, {
    keys: [POLL_KEY],
    signal,
    handle: async () => {
      const report = buildReport(node, await POLL_KEY.get(registry) ?? "");
      await storeReport(registry, report, formerIds);
      formerIds.add(report.id);
    },
    onError: (error) => log.debug("failed to respond to node status poll", { error: String(error) }),
  });
}

/** Marks this node as stopped, so that polls do not wait for it. */
export async function reportStopped(registry: Registry, node: Omit<ReportingNode, "signal">): Promise<void> {
  if (supportsWatch(registry)) await storeReport(registry, buildReport(node, null));
}

function buildReport(
  { place, server, status }: Omit<ReportingNode, "signal">,
  pollId: string | null,
): NodeReport {
  const current = status();
  const digest = digests.get(place) ?? new SchemaDigestCache();
  digests.set(place, digest);
  const [{ pending, shards, parked, stops }, details] = readStatusInProcess(place.dbPath, current, (db, shards) => ({
    accepted: Object.fromEntries(
      shards.flatMap(({ stopped }, shard) => stopped === null ? [] : [[shard, readVersionVector(db, shard)]]),
    ),
    schema: digest.read(db),
    agreed: reportSchema(db),
  }));
  if (details === undefined) {
    throw new Error(
      "Cannot report node status: Marmot's tables are missing from the database. " +
        "Run `marmot status` on this node to see whether it is recovering.",
    );
  }
  return {
    id: current.id,
    key: readMemberFile(place.folder)?.key,
    name: formatLeaseHolder(place),
    server: server?.(),
    version: VERSION,
    features: FEATURES,
    time: new Date().toISOString(),
    call: pollId,
    cursors: shards.map(({ cursor }) => cursor),
    pending: pending.reduce((sum, { entries }) => sum + entries, 0),
    ...details,
    stops: [
      ...stops,
      ...shards.flatMap(({ stream, stopped }) => stopped === null ? [] : [`${stream}: ${stopped}`]),
      ...parked.map(({ table, reason }) => `${table}: ${reason}`),
    ],
  };
}

/**
 * Stores a report in the registry, replacing the node's previous one.
 * @param formerIds IDs that this node had earlier. Their reports are removed too, unless they have a different name,
 * which means that the database was moved and may be running elsewhere.
 */
async function storeReport(
  registry: Registry,
  report: NodeReport,
  formerIds: ReadonlySet<unknown> = new Set(),
): Promise<void> {
  const isReplaced = ({ id, name }: NodeReport) => id === report.id || (formerIds.has(id) && name === report.name);
  await NODES_KEY.update(registry, (nodes) => [...nodes.filter((node) => !isReplaced(node)), report]);
}

/** A node's report, with its state and replication lag. */
export interface ListedNode extends Omit<NodeReport, "call"> {
  /** "silent" means that the node did not respond: it has crashed or cannot reach the broker. */
  readonly state: "runs" | "stopped" | "silent";
  /** The number of stream messages that the node has not applied, and the age of the oldest. */
  readonly behind: { readonly messages: number; readonly seconds: number };
}

/** The result of a status poll, as stored in the registry. `call` is the poll ID. */
interface PollResult {
  readonly call: string;
  readonly nodes: readonly ListedNode[];
}

/** Polls all nodes and returns them sorted by name. */
export async function listNodes(
  broker: Pick<Broker, "registry" | "streams">,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<readonly ListedNode[]> {
  return (await pollNodes(broker, newPollId(runtime), runtime, signal)).nodes;
}

async function pollNodes(
  { registry, streams }: Pick<Broker, "registry" | "streams">,
  call: string,
  { clock }: Pick<Runtime, "clock">,
  signal: AbortSignal,
): Promise<PollResult> {
  const nodes = await collectReports(registry, call, clock, signal);
  const lag = new LagCalculator(streams, await Promise.all(streams.map((stream) => stream.state())));
  const byName = nodes.toSorted((a, b) => a.name < b.name ? -1 : 1);
  const listed = await Promise.all(byName.map(async ({ call: respondedTo, ...node }): Promise<ListedNode> => ({
    ...node,
    state: respondedTo === call ? "runs" : respondedTo === null ? "stopped" : "silent",
    behind: await lag.computeLag(node.cursors),
  })));
  return { call, nodes: listed };
}

/**
 * Like `listNodes`, but reuses the result of a recent poll by any node. Frequent callers should use this function,
 * because each poll causes work on every node.
 * @param ownId the calling node. A result's age is taken from this node's report, because other clocks may differ.
 */
export async function listNodesCached(
  broker: Pick<Broker, "registry" | "streams">,
  ownId: string,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<readonly ListedNode[]> {
  const { clock } = runtime;
  const { registry } = broker;
  const isRecent = ({ time }: NodeReport | ListedNode, ms: number) => Math.abs(msSince(time)) < ms;
  for (
    const deadline = clock.now() + RESULT_TIMEOUT_MS;
    clock.now() < deadline;
    await clock.sleep(RESULT_CHECK_INTERVAL_MS, signal)
  ) {
    const last = await POLL_RESULT_KEY.get(registry);
    const ownEntry = last.nodes.find(({ id }) => id === ownId);
    // This node is running, so a result that says otherwise is outdated.
    if (ownEntry?.state === "runs" && isRecent(ownEntry, MAX_RESULT_AGE_MS)) return last.nodes;
    const ownReport = (await NODES_KEY.get(registry)).find(({ id }) => id === ownId);
    // Another node may have just started a shared poll. If so, wait for its result.
    const isPollInProgress = ownReport?.call?.startsWith(SHARED_POLL_PREFIX) && ownReport.call !== last.call &&
      isRecent(ownReport, RESULT_TIMEOUT_MS);
    if (!isPollInProgress) break;
  }
  const result = await pollNodes(broker, SHARED_POLL_PREFIX + newPollId(runtime), runtime, signal);
  await POLL_RESULT_KEY.set(registry, result);
  return result.nodes;
}

/** Computes replication lag. Nodes with the same cursor share one request to the stream. */
class LagCalculator {
  private readonly nextMessages = new Map<string, Promise<MessageIdentity | undefined>>();

  constructor(private readonly streams: readonly ChangeStream[], private readonly states: readonly StreamState[]) {}

  async computeLag(cursors: readonly number[]): Promise<ListedNode["behind"]> {
    const shards = await Promise.all(
      this.states.map((state, shard) => this.computeShardLag(shard, state, cursors[shard] ?? 0)),
    );
    return {
      messages: shards.reduce((sum, { messages }) => sum + messages, 0),
      seconds: Math.max(0, ...shards.map(({ seconds }) => seconds)),
    };
  }

  private async computeShardLag(shard: number, { firstSequence, lastSequence }: StreamState, cursor: number) {
    if (cursor >= lastSequence) return { messages: 0, seconds: 0 };
    const sequence = Math.max(cursor + 1, firstSequence);
    const cacheKey = `${shard} ${sequence}`;
    const nextMessage = this.nextMessages.get(cacheKey) ?? this.streams[shard]!.identity(sequence);
    this.nextMessages.set(cacheKey, nextMessage);
    // The broker's clock may be ahead of the local clock.
    const ms = Math.max(0, Date.now() - ((await nextMessage)?.time ?? Infinity));
    return { messages: lastSequence - cursor, seconds: Math.round(ms / 1_000) };
  }
}

function newPollId({ random }: Pick<Runtime, "random">): string {
  return bytesToHex(random.bytes(8));
}

/** Starts a poll and returns every node's latest report. Reports that arrived in time have `call` set to `pollId`. */
async function collectReports(
  registry: Registry,
  pollId: string,
  clock: Clock,
  signal: AbortSignal,
): Promise<readonly NodeReport[]> {
  if (!supportsKeys(registry)) return [];
  const previousPollIds = new Map((await NODES_KEY.get(registry)).map((node) => [node.id, node.call]));
  await POLL_KEY.set(registry, pollId);
  // Any new response counts, because a node responds only to the latest of several concurrent polls.
  const hasResponded = (node: NodeReport) => node.call !== null && node.call !== previousPollIds.get(node.id);
  for (const deadline = clock.now() + RESPONSE_TIMEOUT_MS;;) {
    const nodes = (await NODES_KEY.get(registry)).map((node) => hasResponded(node) ? { ...node, call: pollId } : node);
    const isComplete = nodes.every((node) => node.call === pollId || node.call === null);
    if (isComplete || clock.now() > deadline) return nodes;
    await clock.sleep(RESPONSE_CHECK_INTERVAL_MS, signal);
  }
}

/** Returns a description of each node that is stopped, unresponsive, blocked, or has not reached `sequences`. */
export async function describeLaggingNodes(
  { registry }: Pick<Broker, "registry">,
  sequences: readonly number[],
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<string[]> {
  const call = newPollId(runtime);
  const nodes = await collectReports(registry, call, runtime.clock, signal);
  return nodes.flatMap(({ name, call: respondedTo, cursors, stops, time }) => {
    if (respondedTo !== call) {
      return [`${name} ${respondedTo === null ? "has been stopped" : "has not responded"} since ${time}`];
    }
    if (stops.length > 0) return [`${name} is blocked: ${stops[0]}`];
    const hasReached = sequences.every((sequence, shard) => sequence <= (cursors[shard] ?? 0));
    return hasReached ? [] : [`${name} is behind`];
  });
}

/** Returns the latest report of every node, without polling. */
export function readNodeReports(registry: Registry): Promise<readonly NodeReport[]> {
  return NODES_KEY.get(registry);
}

/** Returns the names of all nodes except the one named `ownName`. */
export async function listPeerNames(registry: Registry, ownName: string): Promise<string[]> {
  const nodes = await NODES_KEY.get(registry);
  return nodes.map(({ name }) => name).filter((name) => name !== ownName);
}

/** Removes nodes from the directory. */
export async function removeFromDirectory(registry: Registry, ids: readonly string[]): Promise<void> {
  await NODES_KEY.update(registry, (nodes) => nodes.filter(({ id }) => !ids.includes(id)));
}
