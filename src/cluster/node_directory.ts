/**
 * Lists the nodes of a cluster and their status. One registry entry holds a report from every node. A node updates its
 * report when it connects, when it stops, and when any process starts a status poll by writing a new poll ID.
 */
import { type Accepted, acceptedBy } from "./version_vector.ts";
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { ChangeStream, MessageIdentity, StreamState } from "../core/change_stream_interface.ts";
import { readMember } from "../state/membership_file.ts";
import { holderOf, type NodePlace } from "../state/data_directory.ts";
import { msSince } from "../core/problems.ts";
import type { Clock, Runtime } from "../core/runtime_interface.ts";
import { reportSchema, type SchemaReport } from "../schema/admin.ts";
import { SchemaDigest } from "../sqlite/copy/content_digest.ts";
import { type NodeStatus, readOwnStatus } from "../state/status.ts";
import { VERSION } from "../core/version.ts";
import { jsonKey, runWatchLoop, supportsKeys, supportsWatch, textKey } from "../core/registry_client.ts";
import { hex } from "../wire/bytes.ts";

const NODES = jsonKey<readonly NodeReport[]>("nodes", []);
const CALL = textKey("roll-call");
const FOUND = jsonKey<Found>("roll-found", { call: "", nodes: [] });
/** The result of a poll whose ID has this prefix is stored in the registry for other nodes to reuse. */
const TOLD = "told-";
/** A running node is expected to respond to a poll within this time. */
const ANSWER_MS = 3_000;
const LOOK_MS = 100;
/** How long to wait for the result of a shared poll that another node started. */
const FOUND_MS = ANSWER_MS + 1_000;
const FOUND_LOOK_MS = 100;
/** `listNodesCached` reuses a shared result up to this age. */
const RECENT_MS = 10_000;
/** Caches the schema digest of each node in this process. */
const digests = new WeakMap<NodePlace, SchemaDigest>();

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
  /** The time of the report by the node's clock, in ISO 8601 format. */
  readonly time: string;
  /** The ID of the last poll that the node responded to, or null if the node has stopped. */
  readonly call: string | null;
  /** The last applied sequence of each shard. */
  readonly cursors: readonly number[];
  /** The version vector of each stopped shard, keyed by shard number. Older versions omit it. */
  readonly accepted?: Readonly<Record<string, Accepted>> | undefined;
  /** The number of local changes that have not been replicated. */
  readonly pending: number;
  /** A digest that is equal on nodes whose replicated tables have the same schema. */
  readonly schema: string;
  /** How the node's schema relates to the cluster schema. Older versions omit it. */
  readonly agreed?: SchemaReport | undefined;
  /** The reasons why the node, or one of its shards or tables, is not replicating. */
  readonly stops: readonly string[];
}

interface Answering {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  readonly server?: (() => string | undefined) | undefined;
  /** The node ID that last used this data directory. It differs if the database was lost and fetched from a peer. */
  readonly before?: string | undefined;
  status(): Pick<NodeStatus, "id" | "rows" | "parked">;
}

/** Writes this node's report now and after every status poll, until the signal is aborted. */
export async function answerRollCalls(registry: Registry, node: Answering): Promise<void> {
  const { runtime: { log }, signal } = node;
  if (!supportsWatch(registry)) return;
  const former = new Set([node.before]);
  await runWatchLoop(registry, {
    keys: [CALL],
    signal,
    handle: async () => {
      const report = reportOf(node, await CALL.get(registry) ?? "");
      await tell(registry, report, former);
      former.add(report.id);
    },
    onError: (error) => log.debug("failed to respond to node status poll", { error: String(error) }),
  });
}

/** Marks this node as stopped, so that polls do not wait for it. */
export async function sayGoodbye(registry: Registry, node: Omit<Answering, "signal">): Promise<void> {
  if (supportsWatch(registry)) await tell(registry, reportOf(node, null));
}

function reportOf(
  { place, server, status }: Omit<Answering, "signal">,
  call: string | null,
): NodeReport {
  const now = status();
  const digest = digests.get(place) ?? new SchemaDigest();
  digests.set(place, digest);
  const [{ pending, shards, parked, stops }, held] = readOwnStatus(place.dbPath, now, (db, shards) => ({
    accepted: Object.fromEntries(
      shards.flatMap(({ stopped }, shard) => stopped === null ? [] : [[shard, acceptedBy(db, shard)]]),
    ),
    schema: digest.read(db),
    agreed: reportSchema(db),
  }));
  if (held === undefined) throw new Error("Cannot report node status: the database is no longer replicated.");
  return {
    id: now.id,
    key: readMember(place.folder)?.key,
    name: holderOf(place),
    server: server?.(),
    version: VERSION,
    time: new Date().toISOString(),
    call,
    cursors: shards.map(({ cursor }) => cursor),
    pending: pending.reduce((sum, { entries }) => sum + entries, 0),
    ...held,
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
async function tell(registry: Registry, report: NodeReport, former: ReadonlySet<unknown> = new Set()): Promise<void> {
  const isReplaced = ({ id, name }: NodeReport) => id === report.id || (former.has(id) && name === report.name);
  await NODES.update(registry, (nodes) => [...nodes.filter((node) => !isReplaced(node)), report]);
}

/** A node's report, with its state and replication lag. */
export interface ListedNode extends Omit<NodeReport, "call"> {
  /** "silent" means that the node did not respond: it has crashed or cannot reach the broker. */
  readonly state: "runs" | "stopped" | "silent";
  /** The number of stream messages that the node has not applied, and the age of the oldest. */
  readonly behind: { readonly messages: number; readonly seconds: number };
}

/** The result of a status poll, as stored in the registry. `call` is the poll ID. */
interface Found {
  readonly call: string;
  readonly nodes: readonly ListedNode[];
}

/** Polls all nodes and returns them sorted by name. */
export async function listNodes(
  broker: Pick<Broker, "registry" | "streams">,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<readonly ListedNode[]> {
  return (await find(broker, newCall(runtime), runtime, signal)).nodes;
}

async function find(
  { registry, streams }: Pick<Broker, "registry" | "streams">,
  call: string,
  { clock }: Pick<Runtime, "clock">,
  signal: AbortSignal,
): Promise<Found> {
  const nodes = await callRoll(registry, call, clock, signal);
  const lag = new Lag(streams, await Promise.all(streams.map((stream) => stream.state())));
  const byName = nodes.toSorted((a, b) => a.name < b.name ? -1 : 1);
  const listed = await Promise.all(byName.map(async ({ call: answered, ...node }): Promise<ListedNode> => ({
    ...node,
    state: answered === call ? "runs" : answered === null ? "stopped" : "silent",
    behind: await lag.of(node.cursors),
  })));
  return { call, nodes: listed };
}

/**
 * Like `listNodes`, but reuses the result of a recent poll by any node. Frequent callers should use this function,
 * because each poll causes work on every node.
 * @param ownId the calling node. A result's age is taken from this node's report, because other clocks may differ.
 */
export async function recentNodes(
  broker: Pick<Broker, "registry" | "streams">,
  own: string,
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<readonly ListedNode[]> {
  const { clock } = runtime;
  const { registry } = broker;
  const isYoung = ({ time }: NodeReport | ListedNode, ms: number) => Math.abs(msSince(time)) < ms;
  for (const end = clock.now() + FOUND_MS; clock.now() < end; await clock.sleep(FOUND_LOOK_MS, signal)) {
    const last = await FOUND.get(registry);
    const before = last.nodes.find(({ id }) => id === own);
    // This node is running, so a result that says otherwise is outdated.
    if (before?.state === "runs" && isYoung(before, RECENT_MS)) return last.nodes;
    const answer = (await NODES.get(registry)).find(({ id }) => id === own);
    // Another node may have just started a shared poll. If so, wait for its result.
    const isAsked = answer?.call?.startsWith(TOLD) && answer.call !== last.call && isYoung(answer, FOUND_MS);
    if (!isAsked) break;
  }
  const found = await find(broker, TOLD + newCall(runtime), runtime, signal);
  await FOUND.set(registry, found);
  return found.nodes;
}

/** Computes replication lag. Nodes with the same cursor share one request to the stream. */
class Lag {
  private readonly next = new Map<string, Promise<MessageIdentity | undefined>>();

  constructor(private readonly streams: readonly ChangeStream[], private readonly states: readonly StreamState[]) {}

  async of(cursors: readonly number[]): Promise<ListedNode["behind"]> {
    const shards = await Promise.all(
      this.states.map((state, shard) => this.inShard(shard, state, cursors[shard] ?? 0)),
    );
    return {
      messages: shards.reduce((sum, { messages }) => sum + messages, 0),
      seconds: Math.max(0, ...shards.map(({ seconds }) => seconds)),
    };
  }

  private async inShard(shard: number, { firstSequence, lastSequence }: StreamState, cursor: number) {
    if (cursor >= lastSequence) return { messages: 0, seconds: 0 };
    const sequence = Math.max(cursor + 1, firstSequence);
    const place = `${shard} ${sequence}`;
    const asked = this.next.get(place) ?? this.streams[shard]!.identity(sequence);
    this.next.set(place, asked);
    // The broker's clock may be ahead of the local clock.
    const ms = Math.max(0, Date.now() - ((await asked)?.time ?? Infinity));
    return { messages: lastSequence - cursor, seconds: Math.round(ms / 1_000) };
  }
}

function newCall({ random }: Pick<Runtime, "random">): string {
  return hex(random.bytes(8));
}

/** Starts a poll and returns every node's latest report. Reports that arrived in time have `call` set to `pollId`. */
async function callRoll(
  registry: Registry,
  call: string,
  clock: Clock,
  signal: AbortSignal,
): Promise<readonly NodeReport[]> {
  if (!supportsKeys(registry)) return [];
  const before = new Map((await NODES.get(registry)).map((node) => [node.id, node.call]));
  await CALL.set(registry, call);
  // Any new response counts, because a node responds only to the latest of several concurrent polls.
  const isAnswer = (node: NodeReport) => node.call !== null && node.call !== before.get(node.id);
  for (const end = clock.now() + ANSWER_MS;;) {
    const nodes = (await NODES.get(registry)).map((node) => isAnswer(node) ? { ...node, call } : node);
    const isComplete = nodes.every((node) => node.call === call || node.call === null);
    if (isComplete || clock.now() > end) return nodes;
    await clock.sleep(LOOK_MS, signal);
  }
}

/** Returns a description of each node that is stopped, unresponsive, blocked, or has not reached `sequences`. */
export async function nodesBehind(
  { registry }: Pick<Broker, "registry">,
  sequences: readonly number[],
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<string[]> {
  const call = newCall(runtime);
  const nodes = await callRoll(registry, call, runtime.clock, signal);
  return nodes.flatMap(({ name, call: answered, cursors, stops, time }) => {
    if (answered !== call) {
      return [`${name} ${answered === null ? "has been stopped" : "has not responded"} since ${time}`];
    }
    if (stops.length > 0) return [`${name} is blocked: ${stops[0]}`];
    const isThere = sequences.every((sequence, shard) => sequence <= (cursors[shard] ?? 0));
    return isThere ? [] : [`${name} is behind`];
  });
}

/** Returns the names of all nodes except the one named `ownName`. */
export async function othersOnRoll(registry: Registry, own: string): Promise<string[]> {
  const nodes = await NODES.get(registry);
  return nodes.map(({ name }) => name).filter((name) => name !== own);
}

/** Removes nodes from the directory. */
export async function removeFromRoll(registry: Registry, ids: readonly string[]): Promise<void> {
  await NODES.update(registry, (nodes) => nodes.filter(({ id }) => !ids.includes(id)));
}
