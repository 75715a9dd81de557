/**
 * A stream may lose its end: its store was put back to an older copy, or is damaged, or gone. What was in it is in the databases
 * of the nodes that had applied it. They agree on one that has accepted all that the others have, and the stream begins anew with
 * the state of that one. Whoever has more than a stream that goes on keeps its rows, and stops by name.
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
/** docs/TROUBLESHOOTING.md says what to do about it */
const KEPT = "the rows here are kept as they are";

/** A shard of which this node has applied more than its stream holds. */
interface Loss {
  readonly shard: number;
  readonly stream: ChangeStream;
  /** the newest message that there may be rows of */
  readonly top: Cursor;
  /** of the stream as it is */
  readonly lastSequence: number;
  readonly seen: Accepted;
}

/** A stream that began anew with the state of a node. */
interface Beginning {
  /** id of that node */
  readonly by: string;
  /** the first sequence, higher than any before, so that no place of before is taken for a new one */
  readonly start: number;
  /** what that node had accepted */
  readonly seen: Accepted;
}

/** By shard, in order. One that was noted by a node which died before the stream began there has no effect. */
type Beginnings = Readonly<Record<string, readonly Beginning[]>>;

interface Deciding {
  readonly db: Database;
  readonly broker: Broker;
  readonly runtime: Runtime;
  readonly signal: AbortSignal;
}

/** What is to be done about streams that have lost what this node has. */
export type Decision =
  | { readonly kind: "nothing is lost" }
  | { readonly kind: "wait"; readonly reason: string }
  | { readonly kind: "begin"; readonly losses: readonly Loss[]; readonly nodes: readonly ListedNode[] };

/** This node has changes that the cluster goes on without. Taking the rows of another one would lose them. */
export class HasMoreError extends Error {
  constructor(stream: string) {
    super(
      `${stream} goes on without changes that this node has: ${KEPT}`,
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

/** Nodes that are away are not waited for: if they have more, they stop by name when they are back. */
export async function decide({ db, broker, runtime, signal }: Deciding): Promise<Decision> {
  const losses = await findLosses(db, broker.streams);
  if (losses.length === 0) return { kind: "nothing is lost" };
  const id = idOf(db);
  const nodes = await listNodes(broker, runtime, signal);
  const others = nodes.filter((node) => node.state === "runs" && node.id !== id);
  for (const loss of losses) {
    const at = ({ cursors: { [loss.shard]: cursor = 0 } }: ListedNode) => cursor;
    // the one with most is named
    const first = others.toSorted((one, other) => at(other) - at(one));
    const reason = first.map((node) => whyAfter(node, loss, id)).find((why) => why !== undefined) ??
      await whyNotDropped(loss);
    if (reason !== undefined) {
      return { kind: "wait", reason: `${loss.stream.name} has lost changes that this node has. ${reason}` };
    }
  }
  return { kind: "begin", losses, nodes };
}

/** @returns why the stream can't begin anew with the state of this node, because of another one that runs */
function whyAfter(node: ListedNode, { shard, stream, lastSequence, seen }: Loss, id: string): string | undefined {
  const { name, accepted: { [shard]: other } = {}, cursors: { [shard]: at = 0 } } = node;
  if (other === undefined) {
    // one of an older version does not say what it has, and stops by name
    if (node.stops.some((stop) => stop.startsWith(`${stream.name}: `))) return undefined;
    return at > lastSequence ? `${name} has not noticed it yet` : `${name} goes on without them: ${KEPT}`;
  }
  const [hasAll, isAll] = [knows(seen, other), knows(other, seen)];
  if (hasAll && (!isAll || id < node.id)) return undefined;
  if (!isAll) return `${name} has others that this node lacks, and lacks some of them: ${KEPT}`;
  return `It is to begin anew with the state of ${name}. If that runs with --no-heal, start it without`;
}

/** @returns why nothing may be dropped of the stream: it has changes that this node lacks */
async function whyNotDropped({ stream, top, seen }: Loss): Promise<string | undefined> {
  const { firstSequence, lastSequence: to } = await stream.state();
  const wentOn = `It has others since: ${KEPT}`;
  if (to >= top.sequence) return wentOn;
  for (let from = firstSequence; from <= to;) {
    const messages = await stream.read!({ from, to, maxBytes: READ_BYTES });
    if (messages.length === 0) throw new Error(`nothing comes of ${stream.name} for now`);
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
  /** runs an action in a transaction */
  readonly write: (action: () => void) => Promise<void>;
}

/**
 * From now on the state of this database is that of the streams which have lost something. The registry says so first: killed
 * before the end, the node steps over, or does it once more.
 * @returns names of the streams; none if it is not, or no longer, this node's turn
 */
export async function beginAnew(moving: Moving): Promise<string[]> {
  const { db, broker, write } = moving;
  // it may have stood still since it decided
  const decision = await decide(moving);
  if (decision.kind !== "begin") return [];
  const begun = await note(broker, idOf(db), decision);
  for (const { loss: { shard, stream, lastSequence }, beginning } of begun) {
    const isNoted = async () => (await BEGINNINGS.get(broker.registry))[shard]?.at(-1)?.start === beginning.start;
    const now = await stream.state();
    const isSame = now.lastSequence === lastSequence || now.firstSequence > now.lastSequence;
    // a later beginning has a higher start: then this one drops nothing of it
    if (isSame && await isNoted()) await stream.beginAt!(beginning.start);
    if (!isSame || !await isNoted()) throw new Error(`another node lets ${stream.name} begin anew`);
  }
  await write(() => begun.forEach(({ loss, beginning }) => moveTo(db, loss.shard, beginning, loss.top.time)));
  return begun.map(({ loss }) => loss.stream.name);
}

interface Begun {
  readonly loss: Loss;
  readonly beginning: Beginning;
}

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
      if (newer.some(isTaken)) throw new Error(`another node lets ${stream.name} begin anew`);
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
 * A node that had accepted just what the one had with whose state the streams began anew needs no copy of it.
 * @returns whether it follows all streams again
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

/** @returns the first beginning that the stream has seen since a node stood there */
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
 * By shard, what a copy of another node's database must have at least, so that this node can take its rows.
 * @throws HasMoreError if none can have all that this node has
 */
export async function findNeeds(db: Database, broker: Broker): Promise<number[]> {
  const [lost] = await findLosses(db, broker.streams);
  if (lost !== undefined) throw new Error(`${lost.stream.name} has lost changes that this node has`);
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
 * @returns why the streams can't be followed from where a copy of another node's database stands
 * @throws HasMoreError if the copy lacks what this node has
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
    if (at < needs[shard]!) return "the other node is behind this one";
    if ((await stream.state()).firstSequence > at + 1) return "the streams have left the other node behind, too";
    if (!knows(acceptedBy(copy, shard), acceptedBy(db, shard))) throw new HasMoreError(stream.name);
  }
  const lost = await findLosses(copy, streams);
  return lost.length > 0 ? "the other node has more than the streams, too" : undefined;
}
