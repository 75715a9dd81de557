/** Asks the other nodes which blocks they have, and reads blocks from them. */
import { Buffer } from "node:buffer";
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { BLOCK_BYTES, isDigest } from "./block_store.ts";
import { readNodeReports } from "../../cluster/node_directory.ts";
import { PeerClient, servePeers } from "../../cluster/peer_client.ts";

const DIGESTS_PER_REQUEST = 200;
const DIRECTORY_CACHE_MS = 1_000;
const FREE_BYTES_LENGTH = 8;
/** The majority of the largest cluster of brokers. */
const MAX_COPIES = 3;

/** Both postpone the removal of the blocks. After an offer, the peer also fetches those that it lacks. */
export type Question = "find" | "offer";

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

/** Returns how many nodes must have a block before the brokers can do without it. */
export function countRequiredCopies(nodes: number): number {
  return Math.min(MAX_COPIES, Math.floor(nodes / 2) + 1);
}

export class BlockPeers implements Disposable {
  private readonly client: PeerClient;
  private directory: { readonly ids: Promise<string[]>; readonly at: number } | undefined;
  private readonly server: Disposable | undefined;

  /** @param holder answers the requests of other nodes. Commands have none. */
  constructor(
    private readonly broker: Pick<Broker, "messenger" | "registry">,
    private readonly runtime: Pick<Runtime, "clock" | "log" | "random">,
    private readonly signal: AbortSignal,
    private readonly holder?: BlockHolder,
  ) {
    this.client = new PeerClient(broker.messenger, "blocks", runtime, signal);
    this.server = holder &&
      servePeers(broker.messenger, { topic: "blocks", id: holder.id, log: runtime.log }, respond.bind(null, holder));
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
    return this.client.isAbsent(id);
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
    const response = await this.client.request(id, "take", [digest, this.holder!.id]);
    return response?.[FREE_BYTES_LENGTH] === 1;
  }

  /** Returns what the peer has sent, unverified, or undefined if it stops responding. */
  read(id: string, digest: string): Promise<Uint8Array | undefined> {
    return this.client.read(id, digest, BLOCK_BYTES);
  }

  [Symbol.dispose](): void {
    this.client[Symbol.dispose]();
    this.server?.[Symbol.dispose]();
  }

  private async ask(id: string, question: Question, digests: readonly string[]): Promise<Holdings | undefined> {
    const held = new Set<string>();
    for (let start = 0;; start += DIGESTS_PER_REQUEST) {
      const batch = digests.slice(start, start + DIGESTS_PER_REQUEST);
      const response = await this.client.request(id, question, batch);
      if (response?.length !== FREE_BYTES_LENGTH + batch.length) return undefined;
      for (const [index, digest] of batch.entries()) if (response[FREE_BYTES_LENGTH + index] === 1) held.add(digest);
      if (start + batch.length === digests.length) return { held, freeBytes: response.readDoubleBE() };
    }
  }
}

async function respond(holder: BlockHolder, kind: string, words: readonly string[]): Promise<Uint8Array | undefined> {
  if (kind === "read") return await holder.read(words[0]!, Number(words[1]), Number(words[2])) ?? new Uint8Array();
  if (kind === "take") await holder.take(words[0]!, words[1]!);
  else if (kind !== "find" && kind !== "offer") return undefined;
  const digests = words.filter(isDigest);
  return encodeHoldings(holder.answer(kind === "take" ? "find" : kind, digests), digests);
}

function encodeHoldings({ held, freeBytes }: Holdings, digests: readonly string[]): Uint8Array {
  const response = Buffer.alloc(FREE_BYTES_LENGTH + digests.length);
  response.writeDoubleBE(freeBytes);
  response.set(digests.map((digest) => Number(held.has(digest))), FREE_BYTES_LENGTH);
  return response;
}
