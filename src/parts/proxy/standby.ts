/**
 * Holds a standby's requests while no node runs the exclusive application. Any standby can be the one that takes over,
 * so the others forward what they have held to it.
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Offer } from "../../core/forwarding_interface.ts";
import { APPLICATION_PROBLEMS } from "./application.ts";
import type { ProxyContext } from "./context.ts";
import type { Exchange } from "./exchange.ts";
import type { Sender } from "./forward_sender.ts";
import { HttpError } from "./http.ts";
import { getUpgrade } from "./upstream.ts";

/** Covers a takeover and the start of the application. */
const MAX_WAIT_MS = 45_000;
/** After a takeover, new requests are forwarded too, until the load balancer must have noticed the active node. */
const BALANCER_DELAY_MS = 10_000;
const POLL_INTERVAL_MS = 100;

export class StandbyRequests {
  /** The last offer that an active node has made. */
  private active: Offer | undefined;
  private forwardsUntil = -Infinity;
  private fallbackUntil = -Infinity;
  /** All waiting requests share one search. */
  private searching: Promise<Offer | undefined> | undefined;

  constructor(
    private readonly context: ProxyContext,
    private readonly sender: Sender,
    private readonly isStopping: () => boolean,
  ) {}

  /** True while a load balancer uses this node when none is healthy. A standby then forwards its requests. */
  get isFallback(): boolean {
    return this.context.clock.now() < this.fallbackUntil;
  }

  recordFallbackCheck(): void {
    this.fallbackUntil = this.context.clock.now() + BALANCER_DELAY_MS;
  }

  /** Returns the active node's offer. Call it every second, so that a takeover is noticed without requests. */
  async observe(): Promise<Offer | undefined> {
    const offer = await this.sender.findOffer();
    // A reload interrupts the offer and the health check without changing the ticket.
    if (this.active !== undefined && this.active.ticket !== offer?.ticket) {
      this.forwardsUntil = this.context.clock.now() + BALANCER_DELAY_MS;
    }
    this.active = offer ?? this.active;
    return offer;
  }

  /**
   * Returns true if another node has answered the request, or false once this node is the active one.
   * @throws HttpError
   */
  async serve(exchange: Exchange, kind: "read" | "write"): Promise<boolean> {
    const { context, sender } = this;
    const deadline = context.clock.now() + MAX_WAIT_MS;
    for (let hasWaited = false; context.application.state === "standby"; hasWaited = true) {
      if (this.isStopping() || context.clock.now() >= deadline || exchange.client.connection.isClosed) {
        throw new HttpError(503, `${APPLICATION_PROBLEMS.standby}, and no node has taken over`);
      }
      const offer = await context.queue(kind, MAX_WAIT_MS, () => this.searching ??= this.findReachable());
      if (offer === undefined) continue;
      const isTakeover = hasWaited || this.isFallback || context.clock.now() < this.forwardsUntil;
      if (!isTakeover || getUpgrade(exchange.request) !== undefined) {
        throw new HttpError(503, APPLICATION_PROBLEMS.standby);
      }
      if (await sender.forward(exchange, offer)) return true;
      await sleep(POLL_INTERVAL_MS);
    }
    return false;
  }

  /** An offer outlives its node by a second, so only an answer shows that the node is active. */
  private async findReachable(): Promise<Offer | undefined> {
    try {
      const offer = await this.observe();
      if (offer !== undefined && await this.sender.reach(offer)) return offer;
      return await sleep(POLL_INTERVAL_MS, undefined);
    } finally {
      this.searching = undefined;
    }
  }
}
