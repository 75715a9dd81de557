/**
 * Recovers from stream truncation, which occurs when the broker's store is restored, damaged or deleted.
 *
 * The lost changes survive in the nodes that applied them. The nodes choose one that has accepted everything the others
 * have, and it reinitializes the stream from its own state. A node that has changes which the continuing stream lacks
 * keeps its rows, stops the shard and reports an error. See docs/internals/repair.md.
 */
import type { Broker } from "../core/broker_interface.ts";
import type { ChangeStream } from "../core/change_stream_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { type ListedNode, listNodes } from "../cluster/node_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { jsonKey, supportsKeys } from "../core/registry_client.ts";
import { type Cursor, moveCursor, readAhead, readPositions } from "../sqlite/metadata/cursors.ts";
import { readFact } from "../sqlite/catalog/internal_tables.ts";
import { type Accepted, acceptedBy, knows } from "../cluster/version_vector.ts";
import { decodeMessage } from "../wire/message_codec.ts";

const READ_BYTES = 1024 * 1024;
const BEGINNINGS = jsonKey<Beginnings>("beginnings", {});
/** Ends the errors that need an operator. See docs/guides/troubleshooting.md. */
const KEPT = "this node's rows are left unchanged";

/** A shard whose stream lacks messages that this node has applied. */
interface Loss {
  readonly shard: number;
  readonly stream: ChangeStream;
  /** The newest message whose rows may be in the database. */
  readonly top: Cursor;
  /** The stream's current last sequence. */
  readonly lastSequence: number;
  readonly seen: Accepted;
}

/** The registry's record that a stream was reinitialized from one node's state. */
interface Beginning {
  /** The ID of that node. */
  readonly by: string;
  /** The new first sequence. It is higher than any earlier one, so that old cursors cannot be mistaken for new ones. */
  readonly start: number;
  /** That node's version vector. */
  readonly seen: Accepted;
}

/** The records of each shard, oldest first. A record has no effect if its node crashed before purging the stream. */
type Beginnings = Readonly<Record<string, readonly Beginning[]>>;

interface Deciding {
  readonly db: Database;
  readonly broker: Broker;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/** How this node should respond to truncation. "begin" means that it should reinitialize the streams. */
export type Decision =
  | { readonly kind: "nothing is lost" }
  | { readonly kind: "wait"; readonly reason: string }
  | { readonly kind: "begin"; readonly losses: readonly Loss[]; readonly nodes: readonly ListedNode[] };

/** This node has changes that the cluster has continued without. A resync would lose them. */
export class HasMoreError extends Error {
  constructor(stream: string) {
    super(
      `${stream} has continued without changes that this node has applied; ${KEPT}`,
    );
  }
}

async function findLosses(db: Database, streams: readonly ChangeStream[]): Promise<Loss[]> {
  const ahead = readAhead(db);
  const losses: Loss[] = [];
  for (const [shard, cursor] of readPositions(db)) {
    const stream = streams[shard];
    const later = ahead.get(shard);
    const top = later !== undefined && later.sequence > cursor.sequence ? later : cursor;
    if (stream === undefined) continue;
    const { lastSequence } = await stream.state();
    const isAny = await isLost(stream, top) || await isLost(stream, cursor);
    if (isAny) losses.push({ shard, stream, top, lastSequence, seen: acceptedBy(db, shard) });
  }
  return losses;
}

async function isLost(stream: ChangeStream, { sequence, digest, time }: Cursor): Promise<boolean> {
  const { firstSequence, lastSequence } = await stream.state();
  if (sequence > lastSequence) return true;
  if (sequence < firstSequence || digest === null) return false;
  const there = await stream.identity(sequence);
  return there !== undefined && (there.digest !== digest || there.time !== time);
}

/**
 * Decides whether this node should reinitialize the truncated streams. It does not wait for offline nodes. If one of
 * them has additional changes, it stops the shard and reports an error when it returns.
 */
export async function decide({ db, broker, runtime, signal }: Deciding): Promise<Decision> {
  const losses = await findLosses(db, broker.streams);
  if (losses.length === 0) return { kind: "nothing is lost" };
  const id = idOf(db);
  const nodes = await listNodes(broker, runtime, signal);
  const others = nodes.filter((node) => node.state === "runs" && node.id !== id);
  for (const loss of losses) {
    const at = ({ cursors: { [loss.shard]: cursor = 0 } }: ListedNode) => cursor;
    // Check the most advanced node first, so that the reason names it.
    const first = others.toSorted((one, other) => at(other) - at(one));
    const reason = first.map((node) => whyAfter(node, loss, id)).find((why) => why !== undefined) ??
      await whyNotDropped(loss);
    if (reason !== undefined) {
      return { kind: "wait", reason: `${loss.stream.name} is missing changes that this node has applied. ${reason}` };
    }
  }
  return { kind: "begin", losses, nodes };
}

/** Returns the reason why a running peer prevents this node from reinitializing the stream, if it does. */
function whyAfter(node: ListedNode, { shard, stream, lastSequence, seen }: Loss, id: string): string | undefined {
  const { name, accepted: { [shard]: other } = {}, cursors: { [shard]: at = 0 } } = node;
  if (other === undefined) {
    // Older versions report no version vector, only that the shard has stopped.
    if (node.stops.some((stop) => stop.startsWith(`${stream.name}: `))) return undefined;
    return at > lastSequence
      ? `${name} has not detected the truncation yet`
      : `${name} has continued without them; ${KEPT}`;
  }
  const [hasAll, isAll] = [knows(seen, other), knows(other, seen)];
  if (hasAll && (!isAll || id < node.id)) return undefined;
  if (!isAll) return `${name} and this node each have changes that the other lacks; ${KEPT}`;
  return `Waiting for ${name} to reinitialize the stream. If that node runs with --no-heal, restart it without that flag`;
}

/** Returns a reason not to purge the stream if it may contain changes that this node lacks. */
async function whyNotDropped({ stream, top, seen }: Loss): Promise<string | undefined> {
  const { firstSequence, lastSequence: to } = await stream.state();
  const wentOn = `The stream has since received other changes; ${KEPT}`;
  if (to >= top.sequence) return wentOn;
  for (let from = firstSequence; from <= to;) {
    const messages = await stream.read!({ from, to, maxBytes: READ_BYTES });
    if (messages.length === 0) throw new Error(`timed out reading ${stream.name}`);
    const isUnknown = messages.some(({ data }) => {
      const { origin, nonce, epoch, number, frame } = decodeMessage(data);
      return frame.length > 0 && !knows(seen, { [origin]: { nonce, epoch, number } });
    });
    if (isUnknown) return wentOn;
    from = messages.at(-1)!.sequence + 1;
  }
  return undefined;
}

interface Moving extends Deciding {
  /** Runs an action in a write transaction. */
  readonly write: (action: () => void) => Promise<void>;
}

/**
 * Reinitializes the truncated streams from this database's state. The registry is updated first, so that after a crash
 * the node either skips to the new start or repeats the operation.
 * @returns the names of the streams, or an empty list if this node should not reinitialize them
 */
export async function beginAnew(moving: Moving): Promise<string[]> {
  const { db, broker, write } = moving;
  // Decide again, because the node may have stalled since the first decision.
  const decision = await decide(moving);
  if (decision.kind !== "begin") return [];
  const begun = await note(broker, idOf(db), decision);
  for (const { loss: { shard, stream, lastSequence }, beginning } of begun) {
    const isNoted = async () => (await BEGINNINGS.get(broker.registry))[shard]?.at(-1)?.start === beginning.start;
    const now = await stream.state();
    const isSame = now.lastSequence === lastSequence || now.firstSequence > now.lastSequence;
    // A later reinitialization has a higher start, so this purge cannot remove its messages.
    if (isSame && await isNoted()) await stream.beginAt!(beginning.start);
    if (!isSame || !await isNoted()) throw new Error(`another node is reinitializing ${stream.name}`);
  }
  await write(() => begun.forEach(({ loss, beginning }) => moveTo(db, loss.shard, beginning, loss.top.time)));
  return begun.map(({ loss }) => loss.stream.name);
}

interface Begun {
  readonly loss: Loss;
  readonly beginning: Beginning;
}

/** Chooses a new first sequence for each truncated stream and records it in the registry. */
async function note(
  { registry }: Broker,
  by: string,
  { losses, nodes }: Extract<Decision, { kind: "begin" }>,
): Promise<Begun[]> {
  if (!supportsKeys(registry)) throw new Error("the registry cannot record that a stream was reinitialized");
  let begun: Begun[] = [];
  await BEGINNINGS.update(registry, (all) => {
    begun = losses.map((loss) => {
      const { shard, stream, top, lastSequence, seen } = loss;
      const newer = (all[shard] ?? []).filter(({ start }) => start > top.sequence + 1);
      const isTaken = ({ by: other, start }: Beginning) =>
        start <= lastSequence + 1 || (other !== by && nodes.some(({ id, state }) => id === other && state === "runs"));
      if (newer.some(isTaken)) throw new Error(`another node is reinitializing ${stream.name}`);
      const places = [top.sequence, top.time, ...newer.map(({ start }) => start)];
      const known = nodes.map(({ cursors }) => cursors[shard] ?? 0);
      return { loss, beginning: { by, start: Math.max(...places, ...known) + 1, seen } };
    });
    const news = begun.map(({ loss: { shard, top }, beginning }) => {
      const passed = (all[shard] ?? []).filter(({ start }) => start <= top.sequence + 1);
      return [shard, [...passed, beginning]] as const;
    });
    return { ...all, ...Object.fromEntries(news) };
  });
  return begun;
}

/**
 * Moves the cursors to the start of reinitialized streams. No resync is needed if this node has accepted exactly the
 * same messages as the node that reinitialized them.
 * @returns true if cursors were moved and the node can follow all streams again
 */
export async function stepOver({ db, broker, write }: Pick<Moving, "db" | "broker" | "write">): Promise<boolean> {
  const beginnings = await BEGINNINGS.get(broker.registry);
  const steps: (() => void)[] = [];
  for (const [shard, cursor] of readPositions(db)) {
    const { firstSequence, lastSequence } = await broker.streams[shard]!.state();
    if (firstSequence <= cursor.sequence + 1) continue;
    const beginning = beginningAfter(beginnings[shard], cursor, lastSequence);
    const own = acceptedBy(db, shard);
    const isSame = beginning !== undefined && firstSequence <= beginning.start &&
      knows(own, beginning.seen) && knows(beginning.seen, own);
    if (!isSame) return false;
    steps.push(() => moveTo(db, shard, beginning, cursor.time));
  }
  if (steps.length > 0) await write(() => steps.forEach((step) => step()));
  return steps.length > 0;
}

function moveTo(db: Database, shard: number, { start }: Beginning, time: number): void {
  moveCursor(db, shard, { sequence: start - 1, digest: null, time });
}

/** Returns the first reinitialization that took effect after a cursor. */
function beginningAfter(
  all: readonly Beginning[] | undefined,
  { sequence }: Cursor,
  lastSequence: number,
): Beginning | undefined {
  return all?.find(({ start }) => start > sequence + 1 && start <= lastSequence + 1);
}

function idOf(db: Database): string {
  return readFact(db, "id") ?? "";
}

/**
 * Returns, for each shard, the sequence that a peer's copy must have reached to be usable for a resync.
 * @throws DivergedError if no copy can contain all of this node's changes
 */
export async function findNeeds(db: Database, broker: Broker): Promise<number[]> {
  const [lost] = await findLosses(db, broker.streams);
  if (lost !== undefined) throw new Error(`${lost.stream.name} is missing changes that this node has applied`);
  const [own, beginnings] = [readPositions(db), await BEGINNINGS.get(broker.registry)];
  return await Promise.all(broker.streams.map(async (stream, shard) => {
    const cursor = own.get(shard);
    if (cursor === undefined) return 0;
    const beginning = beginningAfter(beginnings[shard], cursor, (await stream.state()).lastSequence);
    if (beginning === undefined) return cursor.sequence;
    if (!knows(beginning.seen, acceptedBy(db, shard))) throw new HasMoreError(stream.name);
    return beginning.start - 1;
  }));
}

/**
 * Returns the reason why the streams cannot be followed from a copy's cursors, or undefined if they can.
 * @throws DivergedError if the copy lacks changes that this node has
 */
export async function whyUnfit(
  copy: Database,
  db: Database,
  needs: readonly number[],
  { streams }: Broker,
): Promise<string | undefined> {
  const other = readPositions(copy);
  for (const [shard, stream] of streams.entries()) {
    const at = other.get(shard)?.sequence ?? 0;
    if (at < needs[shard]!) return "the source node is behind this node";
    if ((await stream.state()).firstSequence > at + 1) {
      return "the source node is also behind the stream's retention window";
    }
    if (!knows(acceptedBy(copy, shard), acceptedBy(db, shard))) throw new HasMoreError(stream.name);
  }
  const lost = await findLosses(copy, streams);
  return lost.length > 0 ? "the source node also has changes that the streams have lost" : undefined;
}
