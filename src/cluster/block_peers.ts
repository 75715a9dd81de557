/** Asks the other nodes which blocks they have, and reads blocks from them. The brokers store none of these messages. */
import { Buffer } from "node:buffer";
import { clearTimeout, setTimeout } from "node:timers";
import { untilAborted } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { BLOCK_BYTES, isDigest } from "../state/block_store.ts";
import { bytesToHex } from "../wire/bytes.ts";
import { readNodeReports } from "./node_directory.ts";

/** A response is a series of pieces, of which only the last is shorter. */
const PIECE_BYTES = 15 * 1024;
const DIGESTS_PER_REQUEST = 200;
/** It measures a peer's silence, and doubles after a response has come too late. */
const INITIAL_TIMEOUT_MS = 2_000;
const MAX_TIMEOUT_MS = 30_000;
const TIMEOUT_DECAY = 0.9;
/** A shorter absence may be a restart. */
const ABSENCE_MS = 30_000;
const DIRECTORY_CACHE_MS = 1_000;
const MIN_READ_BYTES = 32 * 1024;
const FAST_READ_MS = 1_000;
const FREE_BYTES_LENGTH = 8;
/** The majority of the largest cluster of brokers. */
const MAX_COPIES = 3;

/** Both postpone the removal of the blocks. After an offer, the peer also fetches those that it lacks. */
export type Question = "find" | "offer";
type RequestKind = Question | "read" | "take";

export interface Holdings {
  readonly held: ReadonlySet<string>;
  /** The free space of the node's data directory. */
  readonly freeBytes: number;
}

export interface BlockHolder {
  readonly id: string;
  answer(question: Question, digests: readonly string[]): Holdings;
  read(digest: string, offset: number, length: number): Promise<Uint8Array | undefined>;
  /** Fetches a block from the given node, and resolves once it is stored or cannot be. */
  take(digest: string, source: string): Promise<void>;
}

interface Peer {
  /** Infinity unless its last request has failed. */
  silentSince: number;
  timeoutMs: number;
  readBytes: number;
}

/** Returns how many nodes must have a block before the brokers can do without it. */
export function countRequiredCopies(nodes: number): number {
  return Math.min(MAX_COPIES, Math.floor(nodes / 2) + 1);
}

export class BlockPeers implements Disposable {
  private readonly address: string;
  private readonly peers = new Map<string, Peer>();
  private readonly requests = new Map<string, (piece: Uint8Array | undefined) => void>();
  private lastRequest = 0;
  private directory: { readonly ids: Promise<string[]>; readonly at: number } | undefined;
  private readonly subscriptions: ((() => void) | undefined)[];

  /** @param holder answers the requests of other nodes. Commands have none. */
  constructor(
    private readonly broker: Pick<Broker, "messenger" | "registry">,
    private readonly runtime: Pick<Runtime, "clock" | "log" | "random">,
    private readonly signal: AbortSignal,
    private readonly holder?: BlockHolder,
  ) {
    this.address = bytesToHex(runtime.random.bytes(8));
    this.subscriptions = [
      broker.messenger?.subscribe(`blocks.${this.address}.*.*`, (piece, subject) => this.receive(piece, subject)),
      holder && broker.messenger?.subscribe(`blocks.${holder.id}.*.*.*`, (data, subject) => {
        this.respond(holder, subject, data)
          .catch((error) => runtime.log.debug("cannot answer a request for blocks", { error: String(error) }));
      }),
    ];
  }

  /** Returns the IDs of the other nodes, whether or not they run. */
  list(): Promise<string[]> {
    const at = this.runtime.clock.now();
    if (this.directory === undefined || at - this.directory.at >= DIRECTORY_CACHE_MS) {
      const reports = readNodeReports(this.broker.registry);
      this.directory = {
        at,
        ids: reports.then((all) => all.map(({ id }) => id).filter((id) => id !== this.holder?.id)),
      };
    }
    return untilAborted(this.directory.ids, this.signal);
  }

  isAbsent(id: string): boolean {
    return this.runtime.clock.now() - (this.peers.get(id)?.silentSince ?? Infinity) > ABSENCE_MS;
  }

  /** Returns the answers of the peers that respond, or earlier those that include `enough` holders of all the blocks. */
  async poll(question: Question, digests: readonly string[], enough = Infinity): Promise<Map<string, Holdings>> {
    const answers = new Map<string, Holdings>();
    const satisfied = Promise.withResolvers<void>();
    const asking = (await this.list()).map(async (id) => {
      const answer = await this.ask(id, question, digests);
      if (answer === undefined) return;
      answers.set(id, answer);
      if (digests.every((digest) => answer.held.has(digest)) && --enough <= 0) satisfied.resolve();
    });
    await Promise.race([Promise.all(asking), satisfied.promise]);
    return answers;
  }

  /** Asks a peer to read a block from this node. Returns true once the peer has stored it durably. */
  async deliver(id: string, digest: string): Promise<boolean> {
    const response = await this.request(id, "take", [digest, this.holder!.id]);
    return response?.[FREE_BYTES_LENGTH] === 1;
  }

  /** Returns what the peer has sent, unverified, or undefined if it stops responding. */
  async read(id: string, digest: string): Promise<Uint8Array | undefined> {
    const [peer, { clock }] = [this.getPeer(id), this.runtime];
    const parts: Uint8Array[] = [];
    for (let offset = 0; offset < BLOCK_BYTES;) {
      const [length, start] = [peer.readBytes, clock.now()];
      const part = await this.request(id, "read", [digest, offset, length]);
      // On a slow link, a large response would delay the node's other traffic.
      const next = part !== undefined && clock.now() - start < FAST_READ_MS ? 2 * length : length / 2;
      peer.readBytes = Math.max(MIN_READ_BYTES, Math.min(BLOCK_BYTES, next));
      if (part === undefined) return undefined;
      parts.push(part);
      if (part.length < length) break;
      offset += length;
    }
    return parts.length === 1 ? parts[0] : Buffer.concat(parts);
  }

  [Symbol.dispose](): void {
    for (const unsubscribe of this.subscriptions) unsubscribe?.();
  }

  private async ask(id: string, question: Question, digests: readonly string[]): Promise<Holdings | undefined> {
    const held = new Set<string>();
    for (let start = 0;; start += DIGESTS_PER_REQUEST) {
      const batch = digests.slice(start, start + DIGESTS_PER_REQUEST);
      const response = await this.request(id, question, batch);
      if (response?.length !== FREE_BYTES_LENGTH + batch.length) return undefined;
      for (const [index, digest] of batch.entries()) if (response[FREE_BYTES_LENGTH + index] === 1) held.add(digest);
      if (start + batch.length === digests.length) return { held, freeBytes: response.readDoubleBE() };
    }
  }

  private async respond(holder: BlockHolder, subject: string, data: Uint8Array | undefined): Promise<void> {
    const [, , kind, address, request] = subject.split(".");
    const words = new TextDecoder().decode(data).split(" ");
    let response: Uint8Array;
    if (kind === "read") {
      response = await holder.read(words[0]!, Number(words[1]), Number(words[2])) ?? new Uint8Array();
    } else if (kind === "find" || kind === "offer") {
      const digests = words.filter(isDigest);
      response = encodeHoldings(holder.answer(kind, digests), digests);
    } else if (kind === "take") {
      const [digest, source] = words as [string, string];
      await holder.take(digest, source);
      response = encodeHoldings(holder.answer("find", [digest]), [digest]);
    } else {
      return;
    }
    for (let start = 0; start <= response.length; start += PIECE_BYTES) {
      const piece = response.subarray(start, start + PIECE_BYTES);
      this.broker.messenger!.publish(`blocks.${address}.${holder.id}.${request}`, piece);
    }
  }

  private async request(id: string, kind: RequestKind, words: readonly unknown[]): Promise<Buffer | undefined> {
    const { address, broker: { messenger }, runtime: { clock } } = this;
    const [peer, request] = [this.getPeer(id), String(++this.lastRequest)];
    const { promise, resolve } = Promise.withResolvers<Buffer | undefined>();
    const pieces: Uint8Array[] = [];
    const timer = setTimeout(() => resolve(undefined), peer.timeoutMs);
    this.requests.set(request, (piece) => {
      if (piece === undefined) return resolve(undefined);
      pieces.push(piece);
      timer.refresh();
      if (piece.length < PIECE_BYTES) resolve(Buffer.concat(pieces));
    });
    try {
      const [subject, returnSubject] = [
        `blocks.${id}.${kind}.${address}.${request}`,
        `blocks.${address}.${id}.${request}`,
      ];
      if (!messenger?.publish(subject, Buffer.from(words.join(" ")), returnSubject)) resolve(undefined);
      const response = await untilAborted(promise, this.signal);
      if (response === undefined) peer.silentSince = Math.min(peer.silentSince, clock.now());
      else peer.timeoutMs = Math.max(INITIAL_TIMEOUT_MS, peer.timeoutMs * TIMEOUT_DECAY);
      return response;
    } finally {
      clearTimeout(timer);
      this.requests.delete(request);
    }
  }

  /** @param piece undefined if the peer is not connected */
  private receive(piece: Uint8Array | undefined, subject: string): void {
    const [, , id, request] = subject.split(".");
    const [peer, listener] = [this.peers.get(id!), this.requests.get(request!)];
    listener?.(piece);
    if (piece === undefined || peer === undefined) return;
    const isLate = listener === undefined && piece.length < PIECE_BYTES;
    if (isLate) peer.timeoutMs = Math.min(MAX_TIMEOUT_MS, 2 * peer.timeoutMs);
    peer.silentSince = Infinity;
  }

  private getPeer(id: string): Peer {
    const peer = this.peers.get(id) ??
      { silentSince: Infinity, timeoutMs: INITIAL_TIMEOUT_MS, readBytes: MIN_READ_BYTES };
    this.peers.set(id, peer);
    return peer;
  }
}

function encodeHoldings({ held, freeBytes }: Holdings, digests: readonly string[]): Uint8Array {
  const response = Buffer.alloc(FREE_BYTES_LENGTH + digests.length);
  response.writeDoubleBE(freeBytes);
  response.set(digests.map((digest) => Number(held.has(digest))), FREE_BYTES_LENGTH);
  return response;
}
