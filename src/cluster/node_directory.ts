/**
 * Which nodes a cluster has, and how each of them is doing. The registry has one fact about all of them, into which a node writes
 * when it connects, when it stops, and when somebody calls the roll.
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
/** Calls that begin so are followed by what came of them, for all */
const TOLD = "told-";
/** A node that runs answers within this time, ms */
const ANSWER_MS = 3_000;
const LOOK_MS = 100;
/** Then it is told, and others look for it so often, ms */
const FOUND_MS = ANSWER_MS + 1_000;
const FOUND_LOOK_MS = 100;
/** What was found so long ago is told again to those who ask all the time, ms */
const RECENT_MS = 10_000;
/** By node */
const digests = new WeakMap<NodePlace, SchemaDigest>();

/** A node, as it was when it last said something. */
export interface NodeReport {
  readonly id: string;
  /** public key of one that came by an invitation */
  readonly key?: string | undefined;
  /** machine and database file */
  readonly name: string;
  /** name of the broker that it runs */
  readonly server?: string | undefined;
  readonly version: string;
  /** ISO 8601, by the clock of its machine */
  readonly time: string;
  /** the call that it answered last; null when it has stopped */
  readonly call: string | null;
  /** last applied sequence of each shard */
  readonly cursors: readonly number[];
  /** what it has accepted of the shards that stand still, by their number; older nodes don't say */
  readonly accepted?: Readonly<Record<string, Accepted>> | undefined;
  /** changes that no other node has yet */
  readonly pending: number;
  /** the same on nodes whose replicated tables are the same */
  readonly schema: string;
  /** what it has of the schema that the cluster has agreed on; older nodes don't say */
  readonly agreed?: SchemaReport | undefined;
  /** why it, or a part of it, does not go on */
  readonly stops: readonly string[];
}

interface Answering {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
  readonly server?: (() => string | undefined) | undefined;
  /** id of the node that was at this place before this process: another one where the database was lost, and came from the cluster */
  readonly before?: string | undefined;
  status(): Pick<NodeStatus, "id" | "rows" | "parked">;
}

/** Until the signal is aborted. */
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
    onError: (error) => log.debug("the roll call is not answered", { error: String(error) }),
  });
}

/** Says that this node stops: until it is back, nobody waits for it. */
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
  if (held === undefined) throw new Error("the database is not replicated any more");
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

/** @param former ids of nodes that were at its place: they are gone, unless their database was moved, and has another name now */
async function tell(registry: Registry, report: NodeReport, former: ReadonlySet<unknown> = new Set()): Promise<void> {
  const isReplaced = ({ id, name }: NodeReport) => id === report.id || (former.has(id) && name === report.name);
  await NODES.update(registry, (nodes) => [...nodes.filter((node) => !isReplaced(node)), report]);
}

/** A node, and how far behind the cluster it is. */
export interface ListedNode extends Omit<NodeReport, "call"> {
  /** silent: it runs no more, or can't be reached */
  readonly state: "runs" | "stopped" | "silent";
  /** messages of the streams that it has not applied, and how old the first of them is */
  readonly behind: { readonly messages: number; readonly seconds: number };
}

/** What came of a call. */
interface Found {
  readonly call: string;
  readonly nodes: readonly ListedNode[];
}

/** Calls the roll. */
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
 * For those who ask all the time: what was found lately will do, whoever has called. Each call keeps all nodes at work.
 * @param own id of the node that asks. Its own answer tells how old the others are: clocks of machines differ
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
    // one that was stopped then has been started since
    if (before?.state === "runs" && isYoung(before, RECENT_MS)) return last.nodes;
    const answer = (await NODES.get(registry)).find(({ id }) => id === own);
    // somebody may have called just now, and tells soon
    const isAsked = answer?.call?.startsWith(TOLD) && answer.call !== last.call && isYoung(answer, FOUND_MS);
    if (!isAsked) break;
  }
  const found = await find(broker, TOLD + newCall(runtime), runtime, signal);
  await FOUND.set(registry, found);
  return found.nodes;
}

/** How far nodes are behind the streams: each stream is asked once, and once about each place where some node stands. */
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
    // the broker's clock may be ahead of this machine's
    const ms = Math.max(0, Date.now() - ((await asked)?.time ?? Infinity));
    return { messages: lastSequence - cursor, seconds: Math.round(ms / 1_000) };
  }
}

function newCall({ random }: Pick<Runtime, "random">): string {
  return hex(random.bytes(8));
}

/** @returns all nodes, those that answer in time as they are now, and with this call */
async function callRoll(
  registry: Registry,
  call: string,
  clock: Clock,
  signal: AbortSignal,
): Promise<readonly NodeReport[]> {
  if (!supportsKeys(registry)) return [];
  const before = new Map((await NODES.get(registry)).map((node) => [node.id, node.call]));
  await CALL.set(registry, call);
  // if others call at the same time, a node answers the last of them only
  const isAnswer = (node: NodeReport) => node.call !== null && node.call !== before.get(node.id);
  for (const end = clock.now() + ANSWER_MS;;) {
    const nodes = (await NODES.get(registry)).map((node) => isAnswer(node) ? { ...node, call } : node);
    const isComplete = nodes.every((node) => node.call === call || node.call === null);
    if (isComplete || clock.now() > end) return nodes;
    await clock.sleep(LOOK_MS, signal);
  }
}

/** @returns the nodes that have not applied all up to these sequences, and why; those that have stopped are among them */
export async function nodesBehind(
  { registry }: Pick<Broker, "registry">,
  sequences: readonly number[],
  runtime: Pick<Runtime, "clock" | "random">,
  signal: AbortSignal,
): Promise<string[]> {
  const call = newCall(runtime);
  const nodes = await callRoll(registry, call, runtime.clock, signal);
  return nodes.flatMap(({ name, call: answered, cursors, stops, time }) => {
    if (answered !== call) return [`${name} ${answered === null ? "has stopped" : "does not answer"} since ${time}`];
    if (stops.length > 0) return [`${name} stands still: ${stops[0]}`];
    const isThere = sequences.every((sequence, shard) => sequence <= (cursors[shard] ?? 0));
    return isThere ? [] : [`${name} is behind`];
  });
}

/** Names of the nodes that the cluster has besides one. */
export async function othersOnRoll(registry: Registry, own: string): Promise<string[]> {
  const nodes = await NODES.get(registry);
  return nodes.map(({ name }) => name).filter((name) => name !== own);
}

/** Forgets nodes. */
export async function removeFromRoll(registry: Registry, ids: readonly string[]): Promise<void> {
  await NODES.update(registry, (nodes) => nodes.filter(({ id }) => !ids.includes(id)));
}
