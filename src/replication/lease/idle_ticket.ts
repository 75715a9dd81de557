/**
 * Makes a ticket without work as harmless as a released one: neither a crash nor a lost link rewinds the writes that the
 * application makes without the lease, and those writes do not count as leased. See docs/internals/regions.md.
 */
import type { Components } from "./components.ts";
import type { Confirmations } from "./confirmations.ts";
import type { Fence } from "./fence.ts";
import { LINGER_MS } from "./ticket.ts";
import type { Turn } from "./turn.ts";

export type IdleTicketOptions = Pick<Components, "engine" | "lease" | "link" | "migrations">;

export class IdleTicket {
  /** True if the last request record was sent for the work that is waiting now. */
  private isRequestRecent = false;

  constructor(
    private readonly options: IdleTicketOptions,
    private readonly fence: Fence,
    private readonly confirmations: Pick<Confirmations, "hasLeased">,
  ) {}

  /**
   * An idle holder may have lost its link without knowing. Work that it admitted then would be revoked, and the rewind
   * would take the writes without the lease along. So it requests the lease again, as if it had released it.
   */
  get mayBeCutOff(): boolean {
    return this.fence.isIdle && !this.isRequestRecent && !this.options.lease.site.isAuxiliary;
  }

  /** True if rows without the lease wait. Under an idle ticket they would count as leased, so its release goes first. */
  get hasUnleasedRows(): boolean {
    const { lease, engine: { capture } } = this.options;
    if (!this.fence.isIdle || lease.mayHaveUnconfirmed || lease.waiters.size > 0) return false;
    return capture.hasUnread(0) && capture.isBetweenBatches(0) &&
      !this.confirmations.hasLeased && !lease.site.needsLeaseToMigrate;
  }

  /** Call it when this node sends a request record. */
  recordRequest(): void {
    this.isRequestRecent = this.options.lease.waiters.size > 0;
  }

  /** Call it in each step, before work is admitted. */
  observeWaiters(): void {
    if (this.options.lease.waiters.size === 0) this.isRequestRecent = false;
  }

  /**
   * Writes the idle record, without which a restart would assume that work has run. Call it if this node is about to keep
   * or request the lease without work. Returns the time until the next call is due. Throws if the database is locked.
   * @param turn the turn to keep
   */
  record(now: number, turn: Turn | undefined): number {
    const { fence, options: { lease, migrations } } = this;
    if (
      fence.isIdleRecordCurrent || lease.mayHaveUnconfirmed || lease.waiters.size > 0 || !migrations.allows("admit")
    ) {
      return Infinity;
    }
    const remainingMs = turn === undefined || lease.site.isAuxiliary ? 0 : turn.lastBusyAt + LINGER_MS - now;
    if (remainingMs > 0) return remainingMs;
    fence.recordIdle(true);
    lease.site.wakeAuxiliaries();
    return 0;
  }

  /**
   * Records that an idle holder which cannot release the lease has no unconfirmed writes. Otherwise a restart during the
   * outage would rewind everything that the application has since written without the lease.
   */
  settleIfOffline(now: number, turn: Turn | undefined): number {
    const { fence, options: { lease, link } } = this;
    if (turn === undefined || lease.mayHaveUnconfirmed || turn.ticket <= fence.settledTicket) return Infinity;
    if (link.isConnected) return Infinity;
    const remainingMs = turn.lastBusyAt + LINGER_MS - now;
    if (remainingMs <= 0) fence.settle(turn.ticket);
    return remainingMs > 0 ? remainingMs : Infinity;
  }
}
