/** Finds a block of an upload on the brokers or on another node, and verifies it. */
import { untilAborted } from "../../core/async.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { BrokerUnreachableError } from "../../core/errors.ts";
import { retryBroker } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import { sha256Hex } from "../../core/sha256.ts";
import { type BlockHolder, BlockPeers } from "./block_peers.ts";

/** The folder of the blocks in the brokers' bucket. */
export const TRANSIT_FOLDER = "blocks";
const RETRY_MS = 500;
/** A source that keeps sending a wrong copy, or none, counts as lacking the block. */
const MAX_FAILED_ROUNDS = 5;

export class BlockFetcher implements Disposable {
  readonly peers: BlockPeers;

  /** @param broker that of the files' database */
  constructor(
    private readonly broker: Pick<Broker, "blocks" | "messenger" | "registry">,
    private readonly runtime: Pick<Runtime, "clock" | "log" | "random">,
    private readonly signal: AbortSignal,
    holder?: BlockHolder,
  ) {
    this.peers = new BlockPeers(broker, runtime, signal, holder);
  }

  /**
   * Returns undefined if nobody has the block. It waits for the broker, and for a node that may be restarting.
   * @param source the node to ask first
   */
  async fetch(digest: string, source?: string): Promise<Uint8Array | undefined> {
    const { signal, runtime: { clock } } = this;
    const delivered = source === undefined ? undefined : await this.readFromPeer(source, digest);
    if (delivered !== undefined) return delivered;
    for (let failures = 0; failures < MAX_FAILED_ROUNDS; await clock.sleep(RETRY_MS, signal)) {
      const found = await retryBroker(() => this.search(digest, failures > 0), clock, signal);
      if (found === "nobody") return undefined;
      if (found === "failed") failures++;
      else if (found !== "silent") return found;
    }
    return undefined;
  }

  [Symbol.dispose](): void {
    this.peers[Symbol.dispose]();
  }

  private async readFromPeer(id: string, digest: string): Promise<Uint8Array | undefined> {
    const data = await this.peers.read(id, digest);
    return data !== undefined && sha256Hex(data) === digest ? data : undefined;
  }

  /** The brokers come first, because they release a block only after nodes have it. */
  private async search(digest: string, asksAll: boolean): Promise<Uint8Array | "nobody" | "silent" | "failed"> {
    const { peers, signal, broker: { blocks }, runtime: { log } } = this;
    let hasFailed = false;
    try {
      const data = blocks && await untilAborted(blocks.get(`${TRANSIT_FOLDER}/${digest}`, signal), signal);
      if (data !== undefined && sha256Hex(data) === digest) return data;
    } catch (error) {
      signal.throwIfAborted();
      log.debug("cannot read a block from the brokers", { digest, error: String(error) });
      hasFailed = error instanceof BrokerUnreachableError;
    }
    const answers = await peers.poll("find", [digest], asksAll ? Infinity : 1);
    for (const [id, { held }] of answers) {
      if (!held.has(digest)) continue;
      const data = await this.readFromPeer(id, digest);
      if (data !== undefined) return data;
      hasFailed = true;
    }
    if (hasFailed) return "failed";
    return (await peers.list()).every((id) => answers.has(id) || peers.isAbsent(id)) ? "nobody" : "silent";
  }
}
