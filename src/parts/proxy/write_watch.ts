/**
 * Ends a write request that nobody waits for, because its client has left or its lease is lost.
 *
 * Only a complete response proves that the application has finished writing. Some servers close the connection as soon
 * as they learn of a disconnection, while their handler continues. The application therefore gets time to finish first,
 * and the lease outlasts a connection that ends without a response.
 */
import { setTimeout as sleep } from "node:timers/promises";
import type { Connection } from "../../channel/connection.ts";
import type { ProxyContext } from "./context.ts";
import type { Exchange } from "./exchange.ts";

const POLL_INTERVAL_MS = 100;
/** How long after its client has left the application is told so. */
const GRACE_MS = 3_000;
/** The time for a handler to record that its response was interrupted. */
const CLEANUP_MS = 500;
/** The lease is released after this part of the hold limit, because reaching the limit would cause a rewind. */
const HOLD_SHARE = 0.8;
/** How long a handler that may never answer is assumed to write. A node that has lost the lease cannot rewind sooner. */
const UNANSWERED_MS = 30_000;

export class WriteWatch {
  /** Set once the head of the response has arrived. */
  hasResponse = false;
  private readonly timer = setInterval(() => this.poll(), POLL_INTERVAL_MS);
  private readonly startedAt: number;
  private leftAt: number | undefined;
  private lostAt: number | undefined;

  constructor(
    private readonly context: ProxyContext,
    private readonly exchange: Exchange,
    private readonly upstream: Connection,
    private readonly lost: AbortSignal,
  ) {
    this.startedAt = context.clock.now();
  }

  /** Call it when the application's response has ended or failed. Resolves when the lease can be released. */
  async finish(isComplete: boolean): Promise<void> {
    clearInterval(this.timer);
    if (isComplete || !this.exchange.isAbandoned) return;
    const { clock, settings } = this.context;
    const remainingMs = this.hasResponse ? 0 : this.startedAt + HOLD_SHARE * settings.maxHoldMs - clock.now();
    await sleep(Math.max(CLEANUP_MS, Math.min(remainingMs, UNANSWERED_MS)));
  }

  private poll(): void {
    const { context, exchange, upstream } = this;
    const { maxHoldMs } = context.settings;
    const client = exchange.client.connection;
    const now = context.clock.now();
    if (this.lost.aborted && now - (this.lostAt ??= now) >= Math.max(UNANSWERED_MS, maxHoldMs)) {
      const reason = "it still runs long after its lease ended, and what it writes from now on can conflict";
      context.warn("stopped waiting for a request", reason, exchange.route);
      return upstream.destroy();
    }
    if (!client.hasEnded || (this.lost.aborted && !this.hasResponse)) return;
    if (now - (this.leftAt ??= now) < Math.min(GRACE_MS, maxHoldMs / 4)) return;
    exchange.isAbandoned = true;
    // An application that only sends does not notice a half-closed connection.
    if (this.hasResponse && client.isClosed) upstream.destroy();
    else if (exchange.isSent) upstream.endWriting();
  }
}
