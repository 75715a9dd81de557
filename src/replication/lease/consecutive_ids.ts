/** Lets the application assign consecutive IDs during this node's turn, and only then. See docs/internals/ids.md. */
import { ReplacedError } from "../../sqlite/driver/connection.ts";
import type { Components } from "./components.ts";
import { LINGER_MS } from "./ticket.ts";
import type { Turn } from "./turn.ts";

/** A transaction without the lease delays a release for at most this long. */
const MAX_RELEASE_DELAY_MS = 1_000;

export interface ConsecutiveIdsOptions extends Pick<Components, "runtime" | "engine" | "lease" | "migrations"> {
  readonly stepErrors: { recordFailure(error: unknown, now: number): number };
}

export class ConsecutiveIds {
  private retryMs = Infinity;
  private releasingSince: number | undefined;

  /** @param publishCommits keeps the lease until everything that has been committed is sent */
  constructor(private readonly options: ConsecutiveIdsOptions, private readonly publishCommits: () => void) {}

  /** Returns true if work may be admitted now. */
  prepareWork(): boolean {
    this.releasingSince = undefined;
    return this.trySwitch(true);
  }

  /** Returns true if the lease may be released now. The next holder must know every consecutive ID. */
  prepareRelease(now: number): boolean {
    if (!this.options.engine.ids.hasLease) return true;
    this.releasingSince ??= now;
    if (!this.trySwitch(false)) return now - this.releasingSince >= MAX_RELEASE_DELAY_MS;
    this.publishCommits();
    return false;
  }

  /** Ends the consecutive IDs of a node that has lost the lease or cannot release it. Returns the next call's delay. */
  step(now: number, turn: Turn | undefined): number {
    const { engine, lease, migrations } = this.options;
    const isIdle = engine.ids.hasLease && lease.running.size === 0 && migrations.allows("confirm");
    const remainingMs = isIdle ? (turn?.lastBusyAt ?? -Infinity) + LINGER_MS - now : Infinity;
    if (remainingMs <= 0 && this.trySwitch(false) && turn !== undefined) this.publishCommits();
    const { retryMs } = this;
    this.retryMs = Infinity;
    return Math.min(retryMs, remainingMs > 0 ? remainingMs : Infinity);
  }

  private trySwitch(hasLease: boolean): boolean {
    const { engine, stepErrors, runtime } = this.options;
    if (!engine.ids.usesLease || engine.ids.hasLease === hasLease) return true;
    try {
      engine.ids.setLeased(hasLease, (write) => engine.writeWithInstalledSchema(write));
      return true;
    } catch (error) {
      if (error instanceof ReplacedError) throw error;
      // The rest of the lease's step must run, so that a node whose storage fails still releases the lease.
      this.retryMs = stepErrors.recordFailure(error, runtime.clock.now());
      return false;
    }
  }
}
