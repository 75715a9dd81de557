/**
 * Exchanges verification requests, responses and publish commands through the stream.
 *
 * Each node reads the chunk right after it applies the request and before it applies the next message, so all nodes
 * compare the same stream position.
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

/** The response timeout, which doubles with each attempt. A node that misses the last attempt is omitted. */
const ANSWER_MS = 4_000;
const TRIES = 3;
/** The retry delay while the publisher is ready but cannot accept a message yet. */
const RETRY_MS = 20;
/** Further requests are ignored while this many messages are queued. The requester will retry. */
const MOST_WAITING = 20;

interface Asking {
  readonly shard: number;
  readonly question: PieceQuestion;
  readonly members: readonly string[];
  readonly answers: Map<string, PieceAnswer>;
  readonly done: (answers: ReadonlyMap<string, PieceAnswer>) => void;
  tries: number;
  /** The publisher's epoch when the request was sent, or undefined if it has not been sent. */
  epoch: number | undefined;
  /** True once the request has been read back from the stream, which means that other nodes can receive it. */
  isHeard: boolean;
  until: number;
}

export class Pieces {
  private asking: Asking | undefined;
  private readonly waiting: { readonly shard: number; readonly note: PieceNote }[] = [];
  /** Publish commands that this node must execute. */
  private orders: readonly { readonly shard: number; readonly order: PieceOrder }[] = [];
  /**
   * The shards on which this node has caught up at least once. Later messages are recent, even after a broker outage.
   */
  private readonly reached = new Set<number>();
  /** Publish commands that this node has sent but not yet read back, with the publisher's epoch at the time. */
  private told: readonly { readonly shard: number; readonly note: PieceOrder; readonly epoch: number | undefined }[] =
    [];

  /** @param wake Called when `step` has new work. */
  constructor(
    private readonly node: Surroundings,
    private readonly wake: () => void,
  ) {}

  /**
   * Sends a request to all nodes. Only one request may be outstanding.
   * @param members The IDs of the nodes to wait for, including this node.
   * @returns The responses by node ID, without the nodes that timed out.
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

  /** Queues a command that instructs one node to republish rows. */
  order(shard: number, order: Omit<PieceOrder, "id">): void {
    this.waiting.push({ shard, note: { ...order, id: this.node.newId() } });
    this.wake();
  }

  /** Handles a verification message. Call this after applying it and before applying the next message. */
  noted(shard: number, origin: string, note: PieceNote): void {
    const { asking, node } = this;
    // A node that is catching up, perhaps from an old copy of its database, must ignore obsolete messages.
    const isPresent = node.epoch(shard) !== undefined;
    if (isPresent) this.reached.add(shard);
    if (note.kind === "answer") {
      if (note.id === asking?.question.id) this.answered(asking, origin, note);
    } else if ("node" in note) {
      if (origin === node.nodeId) this.told = this.told.filter((told) => told.note.id !== note.id);
      if (note.node === node.nodeId && this.reached.has(shard)) this.orders = [...this.orders, { shard, order: note }];
    } else if (origin === node.nodeId) {
      // Ignore a request that has timed out or was sent by an earlier process.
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

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number, between: Between): number {
    if (this.asking !== undefined) this.askOn(this.asking, now);
    // Execute a command only after catching up. Otherwise the republished rows could overwrite newer, unapplied
    // changes.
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

  /** Requeues lost commands. A command is known to be lost only if the next epoch begins before it is read back. */
  private tellAgain(): void {
    const isOver = ({ shard, epoch }: (typeof this.told)[number]) => {
      const current = this.node.epoch(shard);
      return current !== undefined && current !== epoch;
    };
    this.waiting.push(...this.told.filter(isOver));
    this.told = this.told.filter((told) => !isOver(told));
  }

  /**
   * Returns the retry delay. It is long if the publisher is not ready, because an outage or a stopped shard may last.
   */
  private retryAfter(shard: number): number {
    return this.node.epoch(shard) === undefined ? ANSWER_MS : RETRY_MS;
  }

  /** Sends the request if it is unsent. After a timeout or a new epoch, resends it under a new ID or gives up. */
  private askOn(asking: Asking, now: number): void {
    const { shard, question } = asking;
    const epoch = this.node.epoch(shard);
    if (asking.epoch !== undefined && (epoch !== asking.epoch || now >= asking.until)) {
      // An attempt counts only if the request reached the stream, so a broker outage causes no timeouts.
      if (asking.isHeard && asking.tries++ >= TRIES) return this.end(asking);
      const again: Asking = {
        ...asking,
        question: { ...question, id: this.node.newId() },
        epoch: undefined,
        isHeard: false,
      };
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

  /**
   * Republishes the command's rows that are still in the expected state. If a lock causes an error, the command stays
   * queued.
   */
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
