/**
 * Exchanges verification requests, responses and publish commands through the stream.
 *
 * Each node reads the chunk right after it applies the request and before it applies the next message, so all nodes
 * compare the same stream position.
 */
import {
  type ChunkRequest,
  type ChunkResponse,
  encodeVerifyMessage,
  type PublishCommand,
  type VerifyMessage,
} from "../../wire/verify_codec.ts";
import { buildChunkResponse } from "./chunk_digest.ts";
import type { CommitWindowRunner, RepairContext } from "./context.ts";

/** The response timeout, which doubles with each attempt. A node that misses the last attempt is omitted. */
const RESPONSE_TIMEOUT_MS = 4_000;
const MAX_ATTEMPTS = 3;
/** The retry delay while the publisher is ready but cannot accept a message yet. */
const RETRY_MS = 20;
/** Further requests are ignored while this many messages are queued. The requester will retry. */
const MAX_QUEUED_MESSAGES = 20;

interface OutstandingRequest {
  readonly shard: number;
  readonly request: ChunkRequest;
  readonly members: readonly string[];
  readonly responses: Map<string, ChunkResponse>;
  readonly done: (responses: ReadonlyMap<string, ChunkResponse>) => void;
  attempts: number;
  /** The publisher's epoch when the request was sent, or undefined if it has not been sent. */
  epoch: number | undefined;
  /** True once the request has been read back from the stream, which means that other nodes can receive it. */
  isReadBack: boolean;
  deadline: number;
}

export class ChunkExchange {
  private outstanding: OutstandingRequest | undefined;
  private readonly outbox: { readonly shard: number; readonly message: VerifyMessage }[] = [];
  /** Publish commands that this node must execute. */
  private commands: readonly { readonly shard: number; readonly command: PublishCommand }[] = [];
  /**
   * The shards on which this node has caught up at least once. Later messages are recent, even after a broker outage.
   */
  private readonly caughtUpShards = new Set<number>();
  /** Publish commands that this node has sent but not yet read back, with the publisher's epoch at the time. */
  private sentCommands: readonly {
    readonly shard: number;
    readonly message: PublishCommand;
    readonly epoch: number | undefined;
  }[] = [];

  /** @param wake Called when `step` has new work. */
  constructor(
    private readonly node: RepairContext,
    private readonly wake: () => void,
  ) {}

  /**
   * Sends a request to all nodes. Only one request may be outstanding.
   * @param members The IDs of the nodes to wait for, including this node.
   * @returns The responses by node ID, without the nodes that timed out.
   */
  sendRequest(
    shard: number,
    fields: Omit<ChunkRequest, "id">,
    members: readonly string[],
  ): Promise<ReadonlyMap<string, ChunkResponse>> {
    const { promise, resolve } = Promise.withResolvers<ReadonlyMap<string, ChunkResponse>>();
    const request = { ...fields, id: this.node.newId() };
    const initial = { attempts: 1, epoch: undefined, isReadBack: false, deadline: Infinity };
    this.outstanding = { shard, request, members, responses: new Map(), done: resolve, ...initial };
    this.wake();
    return promise;
  }

  /** Queues a command that instructs one node to republish rows. */
  queueCommand(shard: number, command: Omit<PublishCommand, "id">): void {
    this.outbox.push({ shard, message: { ...command, id: this.node.newId() } });
    this.wake();
  }

  /** Handles a verification message. Call this after applying it and before applying the next message. */
  handleMessage(shard: number, origin: string, message: VerifyMessage): void {
    const { outstanding, node } = this;
    // A node that is catching up, perhaps from an old copy of its database, must ignore obsolete messages.
    const isCaughtUp = node.epoch(shard) !== undefined;
    if (isCaughtUp) this.caughtUpShards.add(shard);
    if (message.kind === "answer") {
      if (message.id === outstanding?.request.id) this.recordResponse(outstanding, origin, message);
    } else if ("node" in message) {
      if (origin === node.nodeId) {
        this.sentCommands = this.sentCommands.filter((sent) => sent.message.id !== message.id);
      }
      if (message.node === node.nodeId && this.caughtUpShards.has(shard)) {
        this.commands = [...this.commands, { shard, command: message }];
      }
    } else if (origin === node.nodeId) {
      // Ignore a request that has timed out or was sent by an earlier process.
      if (message.id !== outstanding?.request.id) return;
      outstanding.isReadBack = true;
      const response = buildChunkResponse(shard, message, node);
      if (response === undefined) outstanding.deadline = node.now();
      else this.recordResponse(outstanding, origin, response);
    } else if (isCaughtUp && this.outbox.length < MAX_QUEUED_MESSAGES) {
      const response = buildChunkResponse(shard, message, node);
      if (response !== undefined) this.outbox.push({ shard, message: response });
    }
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number, inCommitWindow: CommitWindowRunner): number {
    if (this.outstanding !== undefined) this.advanceRequest(this.outstanding, now);
    // Execute a command only after catching up. Otherwise the republished rows could overwrite newer, unapplied
    // changes.
    const next = this.commands.find(({ shard }) => this.node.epoch(shard) !== undefined);
    if (next !== undefined) {
      this.executeCommand(next, inCommitWindow);
      return 0;
    }
    this.requeueLostCommands();
    while (this.outbox.length > 0) {
      const { shard, message } = this.outbox[0]!;
      if (!this.node.hasSent(shard, "", 0)) return this.getRetryDelayMs(shard);
      this.node.sendVerifyMessage(shard, encodeVerifyMessage(message));
      this.outbox.shift();
      if ("node" in message) {
        this.sentCommands = [...this.sentCommands, { shard, message, epoch: this.node.epoch(shard) }];
      }
    }
    const { outstanding } = this;
    if (outstanding === undefined) {
      return this.sentCommands.length + this.commands.length > 0 ? RESPONSE_TIMEOUT_MS : Infinity;
    }
    if (outstanding.epoch === undefined) return this.getRetryDelayMs(outstanding.shard);
    return Math.max(1, Math.min(outstanding.deadline - now, RESPONSE_TIMEOUT_MS));
  }

  /** Requeues lost commands. A command is known to be lost only if the next epoch begins before it is read back. */
  private requeueLostCommands(): void {
    const isLost = ({ shard, epoch }: (typeof this.sentCommands)[number]) => {
      const current = this.node.epoch(shard);
      return current !== undefined && current !== epoch;
    };
    this.outbox.push(...this.sentCommands.filter(isLost));
    this.sentCommands = this.sentCommands.filter((sent) => !isLost(sent));
  }

  /**
   * Returns the retry delay. It is long if the publisher is not ready, because an outage or a stopped shard may last.
   */
  private getRetryDelayMs(shard: number): number {
    return this.node.epoch(shard) === undefined ? RESPONSE_TIMEOUT_MS : RETRY_MS;
  }

  /** Sends the request if it is unsent. After a timeout or a new epoch, resends it under a new ID or gives up. */
  private advanceRequest(outstanding: OutstandingRequest, now: number): void {
    const { shard, request } = outstanding;
    const epoch = this.node.epoch(shard);
    if (outstanding.epoch !== undefined && (epoch !== outstanding.epoch || now >= outstanding.deadline)) {
      // An attempt counts only if the request reached the stream, so a broker outage causes no timeouts.
      if (outstanding.isReadBack && outstanding.attempts++ >= MAX_ATTEMPTS) return this.finishRequest(outstanding);
      const retry: OutstandingRequest = {
        ...outstanding,
        request: { ...request, id: this.node.newId() },
        epoch: undefined,
        isReadBack: false,
      };
      this.outstanding = { ...retry, responses: new Map() };
    }
    const current = this.outstanding!;
    if (current.epoch !== undefined || !this.node.hasSent(shard, "", 0)) return;
    this.node.sendVerifyMessage(shard, encodeVerifyMessage(current.request));
    [current.epoch, current.deadline] = [epoch, now + RESPONSE_TIMEOUT_MS * 2 ** (current.attempts - 1)];
  }

  private recordResponse(outstanding: OutstandingRequest, node: string, response: ChunkResponse): void {
    outstanding.responses.set(node, response);
    if (outstanding.members.every((member) => outstanding.responses.has(member))) this.finishRequest(outstanding);
  }

  private finishRequest(outstanding: OutstandingRequest): void {
    this.outstanding = undefined;
    outstanding.done(outstanding.responses);
  }

  /**
   * Republishes the command's rows that are still in the expected state. If a lock causes an error, the command stays
   * queued.
   */
  private executeCommand(next: (typeof this.commands)[number], inCommitWindow: CommitWindowRunner): void {
    const { shard, command } = next;
    const resolved = this.node.resolveTable(command.shape);
    if (resolved !== undefined) {
      const current = buildChunkResponse(shard, { ...command, kind: "rows", before: 0, buckets: [] }, this.node);
      if (current === undefined) return;
      const unchanged = command.rows.filter((_, index) => current.states[index] === command.states[index]);
      if (unchanged.length > 0) this.node.publishRows(resolved.table, unchanged.map(({ key }) => key), inCommitWindow);
    }
    this.commands = this.commands.filter((queued) => queued !== next);
  }
}
