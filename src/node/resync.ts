/**
 * Heals a node that the streams have left behind: messages that it needs are gone. It gets a copy of another node's database, and
 * takes over its rows and its place in the streams. What its own application has written and the cluster has not accepted stays,
 * and is published afterwards. The application goes on meanwhile: the file stays the same, and changes in short transactions.
 */
import { join } from "node:path";
import { errorMessage } from "../core/errors.ts";
import type { EventCode } from "../core/events.ts";
import { OwnEntries } from "../replication/apply/acknowledgements.ts";
import { RowsOfCopy } from "../replication/repair/table_diff.ts";
import type { ApplyTransaction } from "../replication/apply/transaction.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { type NodePlace, removeBesideWriters, removeDatabase } from "../state/data_directory.ts";
import { beginAnew, decide, findNeeds, HasMoreError, stepOver, whyUnfit } from "./stream_recovery.ts";
import type { Cause, Problems } from "../core/problems.ts";
import type { Replication } from "../replication/loop.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { openDatabase } from "../sqlite/driver/connection.ts";
import { Cursors } from "../sqlite/metadata/cursors.ts";
import { readGaps } from "../sqlite/metadata/capture_gaps.ts";
import { beginHealing, isHealing, takeOver, whyUnsettled } from "../sqlite/metadata/resync_state.ts";

/** Pause after an attempt that failed, ms; where the tables are as they were, the node goes on as it can for longer */
const RETRY_MS = 5_000;
const LATER_MS = 60_000;
/** The same where only a person can help, ms */
const HAS_MORE_MS = 600_000;
/** Nodes that have lost the connection with the broker are back by then, and say how much they have, ms */
const GATHER_MS = 5_000;

export interface HealingOptions {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  /** makes a copy of another node's database at a path, in which nothing is pending, and which has all up to these sequences */
  readonly copy: (broker: Broker, to: string, from: readonly number[]) => Promise<unknown>;
  /** starts the node again, which asks `isDue` then */
  readonly begin: (event: EventCode, reason: string) => void;
  /** runs an action on the database once no lock is in its way */
  readonly possible: <T>(action: () => T) => Promise<T>;
}

/** The schema has changed, or the file: it begins anew. */
class OutdatedError extends Error {}

/** "begin": the streams begin anew with the state of this node. "follow": it gets the state of one that follows them. */
type WayOn = "begin" | "follow";

export class Healing {
  /** the streams have left this node behind, or lost what it has, since it was asked last */
  private way: WayOn | undefined;
  private notBefore = -Infinity;
  private deciding: Promise<void> | undefined;
  /** why nothing could be done when it was tried last */
  private obstacle: string | undefined;
  private readonly waits: Cause;

  constructor(private readonly options: HealingOptions) {
    const says = "the streams have left this node behind, and no other node can help yet";
    this.waits = options.problems.cause({ subject: "node", says, level: "warn", warnsOnly: true });
  }

  /**
   * Has the node begin anew, to be healed.
   * @param hasLostEnd the stream lacks what this node has applied: nodes agree on which of them goes first
   * @returns why that can't be for now, as far as it is known
   */
  leftBehind(broker: Broker, reason: string, hasLostEnd: boolean): string | undefined {
    const { begin, runtime, signal } = this.options;
    if (this.way !== undefined || runtime.clock.now() < this.notBefore) return this.obstacle;
    if (!hasLostEnd) {
      this.way = "follow";
      begin("resyncStarted", reason);
    } else {
      this.deciding ??= this.decide(broker, reason).catch((error) => {
        if (!signal.aborted) runtime.log.debug("it is not known what became of the streams", { error: String(error) });
      }).finally(() => this.deciding = undefined);
    }
    return this.obstacle;
  }

  private async decide(broker: Broker, reason: string): Promise<void> {
    const { begin, place, runtime, signal } = this.options;
    await runtime.clock.sleep(GATHER_MS, signal);
    const db = openDatabase(place.dbPath, { readOnly: true });
    try {
      const decision = await decide({ db, broker, runtime, signal });
      this.obstacle = decision.kind === "wait" ? decision.reason : undefined;
      if (decision.kind !== "begin" || this.way !== undefined || signal.aborted) return;
    } finally {
      db.close();
    }
    this.way = "begin";
    begin("streamTruncated", reason);
  }

  async isDue(db: Database): Promise<boolean> {
    return this.way !== undefined || await this.options.possible(() => isHealing(db));
  }

  /**
   * @param replication captures, and is not connected
   * @returns whether its state is another one now: then it must begin anew. If not, nothing of it has changed
   */
  async run(db: Database, replication: Replication, broker: Broker): Promise<boolean> {
    const { clock } = this.options.runtime;
    let begins = this.way === "begin";
    this.way = undefined;
    for (;; begins = false) {
      // two nodes may have begun at once: they decide again
      let patience = begins ? 0 : LATER_MS;
      const attempt = this.attempt(db, replication, broker, begins);
      this.obstacle = await attempt.catch((error) => {
        this.options.signal.throwIfAborted();
        if (error instanceof HasMoreError) patience = HAS_MORE_MS;
        return errorMessage(error);
      });
      if (this.obstacle === undefined) {
        this.waits.over();
        return true;
      }
      this.waits.met(this.obstacle);
      if (!await this.options.possible(() => isHealing(db))) {
        this.notBefore = clock.now() + patience;
        return false;
      }
      await clock.sleep(RETRY_MS, this.options.signal);
    }
  }

  /** @returns why it could not be healed */
  private async attempt(
    db: Database,
    replication: Replication,
    broker: Broker,
    begins: boolean,
  ): Promise<string | undefined> {
    const { copy: copyOther, place, problems, runtime, signal } = this.options;
    const write = (action: () => void) => this.lay(replication, action);
    const begun = begins ? await beginAnew({ db, broker, runtime, signal, write }) : [];
    if (begun.length > 0) return void problems.recordEvent("streamReinitialized", { streams: begun.join(", ") });
    if (await stepOver({ db, broker, write })) return void problems.recordEvent("streamResumed", {});
    if (readGaps(db).length > 0 && !isHealing(db)) {
      return "rows were written without triggers here, and are on no other node yet";
    }
    const needs = await findNeeds(db, broker);
    const path = join(place.folder, "other-node.db");
    removeDatabase(path);
    try {
      await copyOther(broker, path, needs);
      const copy = openDatabase(path);
      try {
        const rows = new RowsOfCopy(db, copy, replication.engine.mapping);
        const reason = whyUnsettled(copy) ?? await whyUnfit(copy, db, needs, broker) ?? rows.misfit;
        if (reason === undefined) await this.take(db, replication, copy, rows);
        return reason;
      } finally {
        copy.close();
      }
    } finally {
      await removeBesideWriters(path, runtime.clock, signal);
    }
  }

  /** One transaction, once nothing is in its way. */
  private lay({ engine, between }: Replication, body: (work: ApplyTransaction) => void): Promise<void> {
    return this.options.possible(() =>
      between(() => {
        if (!engine.applier.applyOutOfBand(body)) throw new OutdatedError("the database has changed: it begins anew");
      })
    );
  }

  private async take(db: Database, replication: Replication, copy: Database, rows: RowsOfCopy): Promise<void> {
    const { problems, runtime: { clock } } = this.options;
    const lay = (body: (work: ApplyTransaction) => void) => this.lay(replication, body);
    await lay((work) => {
      beginHealing(db);
      this.acknowledge(replication.engine, copy, work);
    });
    for (const difference of rows.differences()) {
      if (difference !== undefined) await lay(difference);
      await clock.sleep(0, this.options.signal);
    }
    const unlogged = readGaps(db).map(({ table }) => table);
    await lay(() => takeOver(db, copy));
    // the tables are half another node's by then: nobody can tell which rows those are
    if (unlogged.length > 0) problems.recordEvent("uncapturedWritesLost", { tables: unlogged.join(", ") });
    problems.recordEvent("resyncCompleted", {});
  }

  /** Deletes the entries that the cluster has accepted: published again, they could land over newer changes. */
  private acknowledge(engine: Replication["engine"], copy: Database, work: ApplyTransaction): void {
    const cursors = new Cursors(copy);
    for (const [shard, log] of engine.sentLogs.entries()) {
      const accepted = cursors.readOrigins(shard).get(engine.installed.nodeId);
      let batch: Uint8Array[] = [];
      for (const { nonce, epoch, number, last, frame } of log.read()) {
        if (accepted?.nonce !== nonce || accepted.epoch !== epoch || number > accepted.number) continue;
        batch.push(frame);
        if (!last) continue;
        for (const one of batch) {
          for (const [log, { seqs }] of new OwnEntries(engine.mapping, one).logs) work.delete(log, seqs);
        }
        batch = [];
      }
    }
  }
}
