/** A node: finds its database, its identity and its broker, and keeps them going until it is stopped. */
import { existsSync } from "node:fs";
import { arrivedChanges } from "./change_feed.ts";
import type { Broker, Lease } from "../core/broker_interface.ts";
import { isFinal, Membership, requireShards, requireStreams } from "../cluster/membership.ts";
import type { Database } from "../core/database_interface.ts";
import { BrokerUnreachableError, errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import type { EventCode } from "../core/events.ts";
import { hex } from "../wire/bytes.ts";
import {
  databaseProblem,
  findDatabase,
  holderOf,
  lockPlace,
  makeFolder,
  type NodePlace,
  openReplicated,
  type PlaceLock,
  removeIfEmpty,
  requireSqlite,
  shareWithGroup,
  useJournal,
} from "../state/data_directory.ts";
import { Duties } from "./background_tasks.ts";
import { Healing, type HealingOptions } from "./resync.ts";
import { restoreTables } from "../state/metadata_backup.ts";
import { DEFAULTS, type Node, type NodeOptions, type Settings } from "./options.ts";
import { BATCH_PAUSE_MS, retryDatabase } from "../sqlite/driver/retry.ts";
import { Problems } from "../core/problems.ts";
import { Replication, type ReplicationOptions } from "../replication/loop.ts";
import type { Log } from "../core/runtime_interface.ts";
import { cloneFromCluster } from "../backup/transfer/clone_from_cluster.ts";
import { ReplacedError } from "../sqlite/driver/connection.ts";
import { hasOwnTables, readFact, writeFact } from "../sqlite/catalog/internal_tables.ts";
import { lastStatus, type NodeStatus, wentBack } from "../state/status.ts";
import { deadline } from "../core/async.ts";
import { retryBroker } from "../core/retry.ts";

export type { NodePlace } from "../state/data_directory.ts";
export type { Node, NodeOptions } from "./options.ts";

/** Pause before the broker, or a database that can't be used, is tried again, ms */
const RETRY_MS = 1_000;
/** `marmot status` holds the place's lock for a moment: a start must not take it for another Marmot, ms */
const LOCK_WAIT_MS = 500;
/** After this a stop no longer waits for the broker's answers, ms; two seconds have to do for all of it */
const DRAIN_MS = 800;

/**
 * Starts a node. On a database's first start the broker must be there, and nothing is written to the database before;
 * later the node captures at once and connects when it can.
 * @throws MarmotError
 */
export async function startNode(given: NodeOptions): Promise<Node> {
  const place = findDatabase(given.dbPath, given.create ?? DEFAULTS.create);
  requireSqlite(place);
  makeFolder(place);
  const lock = lockPlace(place, LOCK_WAIT_MS);
  if (lock === undefined) {
    throw new MarmotError(
      `Cannot start on ${place.dbPath}: another Marmot runs on it. Stop that one first.`,
      EXIT.conflict,
    );
  }
  const running = new RunningNode(given, place, lock);
  try {
    await running.start();
    return running;
  } catch (error) {
    await running.stop();
    if (place.created) removeIfEmpty(place);
    throw databaseProblem(place.dbPath, error) ?? error;
  }
}

/** One process of a node; the simulation puts its own connection into it. */
export class RunningNode implements Node {
  id = "";
  /** see Capture */
  protected readonly frameBytes: number | undefined = undefined;
  private readonly options: Settings;
  readonly failed: Promise<MarmotError>;
  readonly changes: Node["changes"];
  private readonly fail: (error: MarmotError) => void;
  private readonly ended = new AbortController();
  private readonly membership: Membership;
  private readonly duties: Duties;
  private readonly healing: Healing;
  private healed: Promise<void> | undefined;
  private readonly log: Log;
  private readonly problems: Problems;
  private db: Database | undefined;
  private broker: Broker | undefined;
  private lease: Lease | undefined;
  private replication: Replication | undefined;
  private connecting: Promise<void> | undefined;
  private restarting: Promise<void> | undefined;
  private nonce = "";
  private stopping: Promise<void> | undefined;

  constructor(given: NodeOptions, private readonly place: NodePlace, private readonly lock: PlaceLock) {
    const options = this.options = { ...DEFAULTS, ...given };
    const { promise, resolve } = Promise.withResolvers<MarmotError>();
    this.failed = promise;
    this.fail = resolve;
    this.log = options.runtime.log;
    this.problems = new Problems(options.runtime);
    this.membership = new Membership(options, options.runtime, this.ended.signal, (action) => this.possible(action));
    const around = { place, runtime: options.runtime, problems: this.problems, signal: this.ended.signal };
    this.duties = new Duties(options, { ...around, replication: () => this.replication! });
    this.changes = (options) => arrivedChanges({ ...around, replication: () => this.replication! }, options);
    const copy: HealingOptions["copy"] = (broker, to, from) => this.copyOther(broker, to, from);
    const begin = (event: EventCode, reason: string) => this.begin(event, reason);
    this.healing = new Healing({ ...around, possible: (action) => this.possible(action), copy, begin });
    options.signal?.addEventListener("abort", () => this.ended.abort(options.signal!.reason), { once: true });
  }

  get dbPath(): string {
    return this.place.dbPath;
  }

  async start(): Promise<void> {
    const db = this.db = await this.possible(() => this.open());
    await this.possible(() => shareWithGroup(db, this.log));
    await this.possible(() => restoreTables(db, this.place, this.options.runtime));
    const first = await this.possible(() => !hasOwnTables(db));
    const awaited = (error: unknown) => this.membership.enterLater(db, error);
    const broker = this.broker = first ? await this.connect().catch(awaited) : undefined;
    if (broker !== undefined) await this.membership.enter(db, broker);
    try {
      await this.replicate(db);
    } catch (error) {
      if (!(error instanceof ReplacedError)) throw error;
      this.problems.recordEvent("databaseReopened", { reason: error.message });
      await this.reopen();
    }
    await this.firstConnection(broker);
  }

  protected open(): Database {
    return openReplicated(this.place);
  }

  /** A process of this node on the file as it is now. */
  private async replicate(db: Database): Promise<void> {
    const { runtime, shards } = this.options;
    await this.possible(() => requireShards(db, shards));
    await this.possible(() => useJournal(db, this.options.wal || this.place.created, this.log));
    const options: ReplicationOptions = {
      db,
      place: this.place,
      nonce: this.nonce = hex(runtime.random.bytes(8)),
      runtime,
      problems: this.problems,
      tables: this.options,
      shards,
      frameBytes: this.frameBytes,
      maxLockMs: this.options.maxLockMs,
      conflict: (reason) => this.conflict(reason),
      replaced: (reason) => this.begin("databaseReopened", reason),
      leftBehind: (...loss) => this.mayHeal(this.broker!) ? this.healing.leftBehind(this.broker!, ...loss) : undefined,
    };
    // it prepares statements, for which SQLite reads the schema
    const replication = await this.possible(() => new Replication(options));
    const install = () => {
      this.membership.beforeCapture(db);
      const isComplete = this.membership.allowsBatches(db) ? replication.installBatch() : replication.install();
      this.membership.captured(db);
      return isComplete;
    };
    while (!await this.possible(() => replication.between(install))) {
      await runtime.clock.sleep(BATCH_PAUSE_MS, this.ended.signal);
    }
    const isUnknown = await this.possible(() => readFact(db, "shards")) === undefined;
    if (isUnknown) await this.possible(() => replication.between(() => writeFact(db, "shards", String(shards))));
    const last = this.replication?.status() ?? lastStatus(this.place);
    if (await this.possible(() => wentBack(last, db))) {
      this.problems.recordEvent("databaseRolledBack", { db: this.place.dbPath });
    }
    this.replication = replication;
    this.id = replication.nodeId;
    this.log.info("capturing", {
      node: this.id,
      db: this.place.dbPath,
      tables: replication.engine.installed.captured.size,
    });
    void replication.run(this.ended.signal).catch((error) => this.failWith(error));
  }

  private begin(event: EventCode, reason: string): void {
    this.restarting = this.startAnew(event, reason).catch((error) => this.failWith(error));
  }

  /** Whatever the file is now, it is this node's: the stream brings it up again (I8). */
  private async startAnew(event: EventCode, reason: string): Promise<void> {
    this.problems.recordEvent(event, { reason });
    await this.replication!.close();
    const { id } = this;
    await this.reopen();
    // without a lease, whoever waits for it connects when it is there
    if (this.broker === undefined || this.lease === undefined) return;
    const { broker } = this;
    if (!await this.reached(() => this.belongs(broker))) return;
    if (this.id === id) await this.goOn(broker);
    else await this.takeOtherLease(broker);
  }

  /** @returns false if the file was replaced once more meanwhile */
  private async belongs(broker: Broker): Promise<boolean> {
    const { replication } = this;
    return await this.ofFile(async (db) => {
      await this.membership.belong(db, broker, replication!);
      return true;
    }) ?? false;
  }

  /** @returns undefined if the file was replaced meanwhile */
  private async ofFile<T>(ask: (db: Database) => Promise<T>): Promise<T | undefined> {
    const { db } = this;
    try {
      const answer = await ask(db!);
      return db === this.db ? answer : undefined;
    } catch (error) {
      if (db === this.db) throw error;
      return undefined;
    }
  }

  protected mayHeal({ handover }: Broker): boolean {
    return this.options.heal && handover !== undefined;
  }

  /** Makes a copy of another node's database. */
  protected copyOther(broker: Broker, to: string, from: readonly number[]): Promise<unknown> {
    return cloneFromCluster(broker, to, this.options.runtime, this.ended.signal, from);
  }

  /** Connects; one that the streams have left behind gets the state of another node before. */
  private async goOn(broker: Broker): Promise<void> {
    const { db, replication, restarting } = this;
    const isDue = this.mayHeal(broker) && await this.ofFile((db) => this.healing.isDue(db));
    if (isDue === undefined) return;
    replication!.schema.connect(broker.registry);
    if (!isDue) return replication!.connect(broker);
    this.healed = this.healing.run(db!, replication!, broker).then((isHealed) => {
      // the file was replaced meanwhile, or the node stops
      if (restarting !== this.restarting || this.ended.signal.aborted) return;
      if (isHealed) this.begin("databaseReopened", "it has a place in the streams again");
      else replication!.connect(broker);
    }).catch((error) => db === this.db ? this.failWith(error) : undefined);
  }

  /** The file is another node's, or one that was never replicated. */
  private async takeOtherLease(broker: Broker): Promise<void> {
    await this.lease?.release().catch((error) => this.log.debug("lease not released", { error: String(error) }));
    await this.reached(() => this.takeLease(broker));
  }

  /** The file may be gone, or half written, while somebody restores it: it is tried until it can be used. */
  private async reopen(): Promise<void> {
    const unusable = this.problems.cause({ subject: "node", says: "waiting for a database that can be used" });
    for (;;) {
      this.db?.close();
      this.db = undefined;
      try {
        if (!existsSync(this.place.dbPath)) throw new MarmotError("The database file is gone.", EXIT.database);
        this.db = this.open();
        restoreTables(this.db, this.place, this.options.runtime, this.replication?.engine.remembered);
        await this.replicate(this.db);
        return unusable.over();
      } catch (error) {
        this.ended.signal.throwIfAborted();
        unusable.met((databaseProblem(this.place.dbPath, error) ?? error as Error).message);
        await this.options.runtime.clock.sleep(RETRY_MS, this.ended.signal);
      }
    }
  }

  private failWith(error: unknown): void {
    if (this.ended.signal.aborted) return;
    const known = databaseProblem(this.place.dbPath, error);
    this.fail(known ?? new MarmotError(`Cannot go on: ${String(error)}`, EXIT.failure, { cause: error }));
  }

  status = (): NodeStatus => this.replication!.status();
  cursors = (): readonly number[] => this.replication!.engine.cursors;

  nodes: Node["nodes"] = (options) => this.duties.nodes(options);

  settled(signal: AbortSignal = this.ended.signal): Promise<void> {
    return this.replication!.settled(signal);
  }

  stop(): Promise<void> {
    return this.stopping ??= this.end();
  }

  private async end(): Promise<void> {
    await this.drain();
    await this.duties.storeRest();
    this.ended.abort(new MarmotError("The node was stopped.", EXIT.ok));
    await this.restarting;
    await this.duties.sayGoodbye();
    const closing = this.replication?.close();
    await this.connecting?.catch(() => {});
    await this.lease?.release().catch((error) => this.log.debug("lease not released", { error: String(error) }));
    // rejects what still waits for an answer, so that it does not hold up the end
    await this.broker?.close().catch((error) => this.log.debug("broker not closed", { error: String(error) }));
    await Promise.all([this.duties.ended(), this.healed, closing]);
    this.db?.close();
    this.lock.release();
  }

  private async drain(): Promise<void> {
    const limit = deadline((stop) => this.options.runtime.clock.sleep(DRAIN_MS, stop));
    try {
      await this.replication?.drain(limit.signal);
    } catch (error) {
      const reason = errorMessage(error);
      this.log.info("what is pending is kept and published at the next start", { reason });
    } finally {
      limit.stop();
    }
  }

  private async connect(): Promise<Broker> {
    return await requireStreams(await this.options.connect(this.place, this.ended.signal), this.options.shards);
  }

  /** A refusal ends the start; an unreachable broker is tried again in the background. */
  private async firstConnection(broker?: Broker): Promise<void> {
    try {
      await this.join(broker ?? await this.connect());
    } catch (error) {
      if (!(error instanceof BrokerUnreachableError)) throw error;
      this.replication!.away.met(error.message);
      this.connecting = this.reconnect();
    }
  }

  private async reconnect(): Promise<void> {
    const { signal } = this.ended;
    while (!signal.aborted) {
      try {
        await this.options.runtime.clock.sleep(RETRY_MS, signal);
        return await this.join(await this.connect());
      } catch (error) {
        if (signal.aborted) return;
        if (error instanceof MarmotError && isFinal(error)) return this.fail(error);
        const message = errorMessage(error);
        const { away, refused } = this.replication!;
        const [cause, other] = error instanceof BrokerUnreachableError ? [away, refused] : [refused, away];
        other.over();
        cause.met(message);
      }
    }
  }

  private async join(broker: Broker): Promise<void> {
    this.broker = broker;
    try {
      do await this.restarting; while (!await this.belongs(broker));
      await this.takeLease(broker);
    } catch (error) {
      this.broker = undefined;
      await broker.close().catch((cause) => this.log.debug("broker not closed", { error: String(cause) }));
      throw error;
    }
    this.duties.start(broker);
    this.log.info("connected", { broker: broker.description });
  }

  private async takeLease(broker: Broker): Promise<void> {
    const { id } = this;
    const lease = await broker.registry.lease(id, this.nonce, holderOf(this.place));
    this.lease = lease;
    // the file became another node's meanwhile
    if (id !== this.id) return await this.takeOtherLease(broker);
    lease.lost.addEventListener("abort", () => {
      if (lease === this.lease) this.fail(lease.lost.reason as MarmotError);
    }, { once: true });
    await this.goOn(broker);
  }

  private conflict(reason: string): void {
    const copies = "A copied database keeps its identity: make copies with `marmot clone`.";
    const message = `Cannot go on: another process publishes as this node (${reason}). ${copies}`;
    this.fail(new MarmotError(message, EXIT.conflict));
  }

  private reached<T>(ask: () => Promise<T>): Promise<T> {
    return retryBroker(ask, this.options.runtime.clock, this.ended.signal);
  }

  private possible<T>(action: () => T): Promise<T> {
    return retryDatabase(action, this.place.dbPath, this.options.runtime, this.ended.signal);
  }
}
