/** Owns one broker connection and the node's claim to its ID, which is a lease in the registry. */
import type { Broker, Lease } from "../core/broker_interface.ts";
import type { MarmotError } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";

export class BrokerSession {
  private readonly closed = new AbortController();
  /** Aborted when the session is closed. */
  readonly signal: AbortSignal = this.closed.signal;
  claimedId: string | undefined;
  private claim: Lease | undefined;
  private claimWatch: AbortController | undefined;

  constructor(readonly broker: Broker, private readonly log: Log) {}

  /** Claims a node ID and stops watching the previous claim. */
  async claimIdentity(nodeId: string, nonce: string, holder: string, signal: AbortSignal): Promise<void> {
    this.claim = await this.broker.registry.lease(nodeId, nonce, holder, signal);
    this.claimedId = nodeId;
    this.claimWatch?.abort();
  }

  /** Calls `onLost` if another process takes the current claim before it is replaced or the session is closed. */
  watchIdentity(onLost: (error: MarmotError) => void): void {
    const { lost } = this.claim!;
    const { signal } = this.claimWatch = new AbortController();
    lost.addEventListener("abort", () => onLost(lost.reason as MarmotError), { once: true, signal });
  }

  /** Never rejects, because a claim that is not released expires. */
  async releaseIdentity(): Promise<void> {
    this.claimWatch?.abort();
    await this.claim?.release().catch((error) => this.log.debug("lease not released", { error: String(error) }));
  }

  /** Closes the connection, which rejects all outstanding requests. Later calls do nothing. */
  async close(): Promise<void> {
    if (this.signal.aborted) return;
    this.closed.abort();
    this.claimWatch?.abort();
    await this.broker.close().catch((error) => this.log.debug("broker not closed", { error: String(error) }));
  }
}
