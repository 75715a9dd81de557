/**
 * Asks all nodes about pieces of tables, and answers others. A question is a message of the stream: a node that has applied what is
 * in front of it, and nothing behind it, reads the piece at once, so that all of them read the same moment.
 */
import {
  encodePieceNote,
  type PieceAnswer,
  type PieceNote,
  type PieceOrder,
  type PieceQuestion,
} from "../../wire/verify_codec.ts";
import { answerPiece } from "./chunk_digest.ts";
import type { Between, Surroundings } from "./context.ts";

/** Whoever has not answered after this is asked again, ms; each time it has twice as long, and then it is left out */
const ANSWER_MS = 4_000;
const TRIES = 3;
/** What waits for the publisher, or for a lock, is tried again after this, ms */
const RETRY_MS = 20;
/** What a node has to say while it can't send anything is kept up to here; whoever asked will ask again */
const MOST_WAITING = 20;

interface Asking {
  readonly shard: number;
  readonly question: PieceQuestion;
  readonly members: readonly string[];
  readonly answers: Map<string, PieceAnswer>;
  readonly done: (answers: ReadonlyMap<string, PieceAnswer>) => void;
  tries: number;
  /** the publisher's epoch when it was sent; undefined before */
  epoch: number | undefined;
  /** it came back: others have it, too */
  isHeard: boolean;
  until: number;
}

export class Pieces {
  private asking: Asking | undefined;
  private readonly waiting: { readonly shard: number; readonly note: PieceNote }[] = [];
  private orders: readonly { readonly shard: number; readonly order: PieceOrder }[] = [];
  /** shards whose end this node had reached before: what it meets there now is new, also if it has lost the broker meanwhile */
  private readonly reached = new Set<number>();
  /** what other nodes were told to do, until that comes back from the stream, and the publisher's epoch when it was sent */
  private told: readonly { readonly shard: number; readonly note: PieceOrder; readonly epoch: number | undefined }[] =
    [];

  /**
   * @param wake there is something to do again
   */
  constructor(
    private readonly node: Surroundings,
    private readonly wake: () => void,
  ) {}

  /**
   * Asks about one piece at a time.
   * @param members ids of the nodes that are waited for, this one among them
   * @returns the answers by node: one that says nothing is not among them
   */
  ask(
    shard: number,
    about: Omit<PieceQuestion, "id">,
    members: readonly string[],
  ): Promise<ReadonlyMap<string, PieceAnswer>> {
    const { promise, resolve } = Promise.withResolvers<ReadonlyMap<string, PieceAnswer>>();
    const question = { ...about, id: this.node.newId() };
    const fresh = { tries: 1, epoch: undefined, isHeard: false, until: Infinity };
    this.asking = { shard, question, members, answers: new Map(), done: resolve, ...fresh };
    this.wake();
    return promise;
  }

  /** Tells a node to do something about some rows, or about a table. */
  order(shard: number, order: Omit<PieceOrder, "id">): void {
    this.waiting.push({ shard, note: { ...order, id: this.node.newId() } });
    this.wake();
  }

  /** A message was applied, and nothing behind it yet. */
  noted(shard: number, origin: string, note: PieceNote): void {
    const { asking, node } = this;
    // one that catches up, perhaps from an older copy of its file, meets what was said long ago
    const isPresent = node.epoch(shard) !== undefined;
    if (isPresent) this.reached.add(shard);
    if (note.kind === "answer") {
      if (note.id === asking?.question.id) this.answered(asking, origin, note);
    } else if ("node" in note) {
      if (origin === node.nodeId) this.told = this.told.filter((told) => told.note.id !== note.id);
      if (note.node === node.nodeId && this.reached.has(shard)) this.orders = [...this.orders, { shard, order: note }];
    } else if (origin === node.nodeId) {
      // that of an earlier process, or one that took too long, is nobody's any more
      if (note.id !== asking?.question.id) return;
      asking.isHeard = true;
      const answer = answerPiece(shard, note, node);
      if (answer === undefined) asking.until = node.now();
      else this.answered(asking, origin, answer);
    } else if (isPresent && this.waiting.length < MOST_WAITING) {
      const answer = answerPiece(shard, note, node);
      if (answer !== undefined) this.waiting.push({ shard, note: answer });
    }
  }

  /** @returns how long there is nothing to do, ms */
  step(now: number, between: Between): number {
    if (this.asking !== undefined) this.askOn(this.asking, now);
    // newer changes of others may be in front of the stream's end, and its rows would land over them
    const next = this.orders.find(({ shard }) => this.node.epoch(shard) !== undefined);
    if (next !== undefined) {
      this.follow(next, between);
      return 0;
    }
    this.tellAgain();
    while (this.waiting.length > 0) {
      const { shard, note } = this.waiting[0]!;
      if (!this.node.hasSent(shard, "", 0)) return this.retryAfter(shard);
      this.node.sendNote(shard, encodePieceNote(note));
      this.waiting.shift();
      if ("node" in note) this.told = [...this.told, { shard, note, epoch: this.node.epoch(shard) }];
    }
    const { asking } = this;
    if (asking === undefined) return this.told.length + this.orders.length > 0 ? ANSWER_MS : Infinity;
    if (asking.epoch === undefined) return this.retryAfter(asking.shard);
    return Math.max(1, Math.min(asking.until - now, ANSWER_MS));
  }

  /** What has not come back when the next epoch begins did not get into the stream. Before that nobody can tell. */
  private tellAgain(): void {
    const isOver = ({ shard, epoch }: (typeof this.told)[number]) => {
      const current = this.node.epoch(shard);
      return current !== undefined && current !== epoch;
    };
    this.waiting.push(...this.told.filter(isOver));
    this.told = this.told.filter((told) => !isOver(told));
  }

  /** While the broker is away, or the shard stands still, it may take long. */
  private retryAfter(shard: number): number {
    return this.node.epoch(shard) === undefined ? ANSWER_MS : RETRY_MS;
  }

  private askOn(asking: Asking, now: number): void {
    const { shard, question } = asking;
    const epoch = this.node.epoch(shard);
    if (asking.epoch !== undefined && (epoch !== asking.epoch || now >= asking.until)) {
      // while the broker is away nobody is late
      if (asking.isHeard && asking.tries++ >= TRIES) return this.end(asking);
      const again = { ...asking, question: { ...question, id: this.node.newId() }, epoch: undefined, isHeard: false };
      this.asking = { ...again, answers: new Map() };
    }
    const current = this.asking!;
    if (current.epoch !== undefined || !this.node.hasSent(shard, "", 0)) return;
    this.node.sendNote(shard, encodePieceNote(current.question));
    [current.epoch, current.until] = [epoch, now + ANSWER_MS * 2 ** (current.tries - 1)];
  }

  private answered(asking: Asking, node: string, answer: PieceAnswer): void {
    asking.answers.set(node, answer);
    if (asking.members.every((member) => asking.answers.has(member))) this.end(asking);
  }

  private end(asking: Asking): void {
    this.asking = undefined;
    asking.done(asking.answers);
  }

  /** Does what this node was told to. Throws what a lock is the reason of: then it is tried again. */
  private follow(next: (typeof this.orders)[number], between: Between): void {
    const { shard, order } = next;
    const known = this.node.tableOf(order.shape);
    if (known !== undefined) {
      const now = answerPiece(shard, { ...order, kind: "rows", before: 0, buckets: [] }, this.node);
      if (now === undefined) return;
      const same = order.rows.filter((_, place) => now.states[place] === order.states[place]);
      if (same.length > 0) this.node.publishRows(known.table, same.map(({ key }) => key), between);
    }
    this.orders = this.orders.filter((one) => one !== next);
  }
}
