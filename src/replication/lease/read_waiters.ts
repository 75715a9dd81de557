/** Lets reads wait until other nodes' changes are in the tables, up to a stream sequence. */
import type { Delivery } from "../../wire/acceptance.ts";
import { commitsMigration } from "../../wire/image_codec.ts";
import type { LeaseEngine, LeaseLink, LeaseMigrations } from "./context.ts";

export interface ReadWaiterOptions {
  readonly engine: LeaseEngine;
  readonly link: LeaseLink;
  readonly migrations: LeaseMigrations;
  readonly nonce: string;
  /** Returns true while the node applies nothing because it rewinds. */
  readonly isRewinding: () => boolean;
  readonly wake: () => void;
}

interface ReadWaiter {
  readonly sequence: number;
  readonly finish: (hasReached: boolean) => void;
}

export class ReadWaiters {
  private readonly waiters = new Set<ReadWaiter>();
  private isClosed = false;
  private notifiedSequence = 0;

  constructor(private readonly options: ReadWaiterOptions) {}

  get isEmpty(): boolean {
    return this.waiters.size === 0;
  }

  private get received(): number {
    const { link, engine } = this.options;
    return link.subscribers[0]?.received ?? engine.applier.cursor(0).sequence;
  }

  /** What a read waits for unless its client has written later. A migration can take long, so the read precedes it. */
  private get horizon(): number {
    const { link, migrations } = this.options;
    const commit = migrations.allows("catch up") ? undefined : link.subscribers[0]?.queue.find(commitsMigration);
    return commit === undefined ? this.received : commit.sequence - 1;
  }

  /** This process's own changes are in the tables already, and a message without a frame changes no rows. */
  private readonly changesRows = ({ message, verdict }: Delivery): boolean =>
    verdict.accepted && message.last && message.nonce !== this.options.nonce &&
    (message.kind === "image" ? message.lease !== undefined : message.frame.length > 0 || message.part > 1);

  private hasApplied(sequence: number): boolean {
    const next = this.options.link.subscribers[0]?.queue.find(this.changesRows);
    return this.received >= sequence && (next?.sequence ?? Infinity) > sequence;
  }

  /** Parked changes and a rewind leave the tables behind the cursor. */
  private get matchesCursor(): boolean {
    const { engine, isRewinding } = this.options;
    return !this.isClosed && engine.applier.parkedTables.isEmpty && !isRewinding();
  }

  /** A pending migration applies its parked changes before long. */
  private get isHopeless(): boolean {
    const { migrations, isRewinding } = this.options;
    return !this.matchesCursor && (this.isClosed || isRewinding() || migrations.state.local === "none");
  }

  /** Returns true if everything received is applied, and so is the stream up to `sequence` if one is given. */
  hasReached(sequence: number | undefined): boolean {
    return (sequence === undefined || this.matchesCursor) && this.hasApplied(Math.max(sequence ?? 0, this.horizon));
  }

  /** Waits for the condition of `hasReached` as of now. Resolves with false if that is not possible. */
  wait(sequence: number | undefined, signal: AbortSignal): Promise<boolean> {
    if (this.hasReached(sequence)) return Promise.resolve(true);
    if (signal.aborted || this.isHopeless) return Promise.resolve(false);
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const abort = () => finish(false);
    const finish = (hasReached: boolean) => {
      this.waiters.delete(waiter);
      signal.removeEventListener("abort", abort);
      resolve(hasReached);
    };
    const waiter = { sequence: Math.max(sequence ?? 0, this.horizon), finish };
    this.waiters.add(waiter);
    signal.addEventListener("abort", abort, { once: true });
    this.options.wake();
    return promise;
  }

  /** Returns true if a queued change has arrived since the previous call. */
  takeNewChanges(): boolean {
    if (this.notifiedSequence === this.received) return false;
    const [after, queue] = [this.notifiedSequence, this.options.link.subscribers[0]?.queue];
    this.notifiedSequence = this.received;
    const newest = queue?.findLast((delivery) => delivery.sequence <= after || this.changesRows(delivery));
    return newest !== undefined && newest.sequence > after;
  }

  /** Ends the waits that are over. Call it after applying. */
  step(): void {
    for (const { sequence, finish } of this.waiters) {
      if (this.isHopeless) finish(false);
      else if (this.matchesCursor && this.hasApplied(sequence)) finish(true);
    }
  }

  close(): void {
    this.isClosed = true;
    this.step();
  }
}
