/** Lets a command keep write requests waiting, so that none runs between its changes to several databases. */
import { Alarm } from "../core/async.ts";
import { LeaseUnavailableError } from "../core/write_lease_interface.ts";

/** A long poll must not prevent the command. */
const DRAIN_TIMEOUT_MS = 10_000;

export class RequestGate {
  private readonly closers = new Set<object>();
  private readonly running = new Set<object>();
  private readonly changed = new Alarm();

  /** Holds new requests until `owner` leaves. Returns false if some requests are still running. */
  async close(owner: object): Promise<boolean> {
    this.closers.add(owner);
    const limit = AbortSignal.timeout(DRAIN_TIMEOUT_MS);
    while (this.running.size > 0 && !limit.aborted) await this.changed.nextUnlessAborted(limit);
    return this.running.size === 0;
  }

  async enter(request: object, signal: AbortSignal): Promise<void> {
    while (this.closers.size > 0) {
      if (signal.aborted) throw new LeaseUnavailableError("aborted", "a rollback is running.");
      await this.changed.nextUnlessAborted(signal);
    }
    this.running.add(request);
  }

  leave(party: object): void {
    if (this.running.delete(party) || this.closers.delete(party)) this.changed.ring();
  }
}
