/** Decides when received messages are applied, and how long each transaction may hold the write lock. */
import type { Runtime } from "../core/runtime_interface.ts";
import type { TravellingSchema } from "../schema/replicator.ts";
import type { WalUpkeep } from "../sqlite/driver/checkpoint.ts";
import type { KeptTables } from "../state/metadata_backup.ts";
import type { CommitWindows } from "./apply/commit_windows.ts";
import { fromTurn, type Queues } from "./apply/shard_queues.ts";
import { AcknowledgingPace, Backlog, DUE_PACE, nextTransaction, paceFor } from "./apply/throttle.ts";
import { type CommitWatch, ReplacedError } from "./capture/commit_watcher.ts";
import { type CaptureScheduler, WENT_BACK } from "./capture_scheduler.ts";
import type { Engine } from "./engine.ts";
import type { Subscriber } from "./stream/subscriber.ts";

/** Apply transactions that take longer than this are logged. */
const LONG_APPLY_MS = 1_000;

export interface ApplySchedulerOptions {
  readonly runtime: Pick<Runtime, "clock" | "log">;
  readonly engine: Engine;
  readonly schema: TravellingSchema;
  readonly commits: CommitWatch;
  readonly windows: CommitWindows;
  readonly wal: WalUpkeep;
  readonly kept: KeptTables;
  readonly capture: Pick<CaptureScheduler, "requestScan">;
}

export class ApplyScheduler {
  private readonly acknowledging = new AcknowledgingPace();
  private readonly backlog = new Backlog();
  private applyAfter = 0;
  /** The shard that comes first in the next transaction, in round-robin order. */
  private nextShard = 0;

  constructor(private readonly options: ApplySchedulerOptions) {}

  /**
   * Runs at most one apply transaction. Returns the time until the next call is due, in milliseconds.
   * @throws ReplacedError if the database was replaced by an older copy
   */
  step(subscribers: readonly Subscriber[]): number {
    const { runtime: { clock, log }, engine, commits, windows, kept, capture } = this.options;
    const queues = fromTurn(subscribers.map(({ queue }) => queue), this.nextShard);
    const [first] = queues.keys();
    const start = clock.now();
    if (first === undefined) return Infinity;
    const delay = this.delayMs(queues, start);
    if (delay > 0) return delay;
    this.nextShard = first + 1;
    const pace = paceFor(commits.isWriting(start), this.backlog.waited(start, queues));
    const applied = windows.take((takesAll) => engine.applyNext(queues, takesAll ? DUE_PACE : pace));
    if (applied === undefined) return windows.pauseMs;
    if (applied.kind === "replaced") throw new ReplacedError(WENT_BACK);
    if (applied.kind !== "applied") {
      // Another process has committed a schema change or a restore, which capture must see first.
      capture.requestScan();
      return Infinity;
    }
    kept.moved(engine.nodeId, engine.positions);
    const { messages, changes, ms, isCut } = applied;
    for (const [shard, count] of messages) subscribers[shard]!.passed(count);
    this.acknowledging.applied();
    windows.committed(subscribers.some(({ queue }) => queue.length > 0));
    const end = clock.now();
    commits.wrote(end, changes);
    if (!isCut && ms > LONG_APPLY_MS) log.info("large batch applied", { changes, ms: Math.round(ms) });
    this.applyAfter = nextTransaction(pace, start, end, isCut);
    return 0;
  }

  /** Returns how long the queues must wait: for a migration, for more acknowledgements to batch, or for the throttle. */
  private delayMs(queues: Queues, now: number): number {
    const { engine, schema, commits, wal } = this.options;
    const migrating = schema.holdsArrivals(now);
    if (migrating > 0) return migrating;
    const batching = this.acknowledging.wait(now, queues, engine.applier.onlyAcknowledges);
    const untilIdle = wal.isWatched(now) ? commits.restsIn(now) : Infinity;
    return batching > 0 ? Math.min(batching, untilIdle) : this.applyAfter - now;
  }
}
