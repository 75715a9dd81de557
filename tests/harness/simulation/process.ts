/** Runs the production node code with a simulated clock, network, file watcher and database connection. */
import type { Broker } from "../../../src/core/broker_interface.ts";
import type { Database } from "../../../src/core/database_interface.ts";
import { BrokerUnreachableError, EXIT, MarmotError } from "../../../src/core/errors.ts";
import { type NodeOptions, RunningNode } from "../../../src/node/node.ts";
import { type NodeLock, type NodePlace, tryLockNode } from "../../../src/state/data_directory.ts";
import type { Log, LogFields, Runtime, Watcher } from "../../../src/core/runtime_interface.ts";
import { Random } from "../random.ts";
import { cloneOther } from "./cloning.ts";
import { Killed, surrounded } from "./connection.ts";
import { Link, type Weather } from "./link.ts";
import type { SimulatedNode } from "./node.ts";
import { Violation } from "./violation.ts";
import { never } from "./virtual_time.ts";

/** The time until a connection attempt to an unreachable broker fails. */
const UNREACHABLE_MS = 2_000;
/** The duration of one turn of the event loop. */
const TURN_MS = 1;
/** The maximum delay of a timer. */
const LATE_TIMER_MS = 1;

/** A simulated reader starts a read transaction at this interval, and holds it for `READ_MS`. */
const READ_APART_MS = 23;
const READ_MS = 4;

/** A turn of the event loop with more statements than this is treated as an infinite loop. */
const TURN_STATEMENTS = 200_000;
/** Nodes with this frame size split remote batches after each part. */
const CUTS_WITH_BYTES = 150;

/** The virtual time that each statement takes, in milliseconds. */
export interface Speed {
  readonly statement: number;
}

export interface ProcessOptions {
  readonly node: SimulatedNode;
  readonly weather: Weather;
  readonly speed: Speed;
  readonly maxPayload: number;
  readonly frameBytes: number | undefined;
}

class Running extends RunningNode {
  protected override readonly frameBytes: number | undefined;

  constructor(given: NodeOptions, place: NodePlace, lock: NodeLock, private readonly process: SimulatedProcess) {
    super(given, place, lock);
    this.frameBytes = process.options.frameBytes;
  }

  protected override canResync(): boolean {
    return this.process.options.node.world.heals;
  }

  protected override fetchPeerCopy(_broker: Broker, to: string): Promise<void> {
    return cloneOther(this.process.options.node, to);
  }

  protected override open(): Database {
    const db = super.open();
    if (!this.process.options.node.world.setting.wal) db.exec("PRAGMA journal_mode = MEMORY");
    db.exec("PRAGMA synchronous = OFF");
    return this.process.wrap(db);
  }
}

export class SimulatedProcess {
  dead = false;
  running: Running;
  link: Link | undefined;
  started = false;
  /** If set, the process is killed after this many more statements and broker calls. */
  fuse: number | undefined;
  /** The time spent on statements in the current turn, in milliseconds. */
  private work = 0;
  private turn = -1;
  private statements = 0;
  /** The sum of all clock jumps, in milliseconds. */
  private jumped = 0;
  private readonly connections: Database[] = [];
  private lock: NodeLock | undefined;
  /** Seeds the delays of this process's timers. */
  private readonly salt: number;
  private readonly watchers = new Set<SimulatedWatcher>();

  constructor(readonly options: ProcessOptions) {
    const { node } = options;
    this.salt = node.world.random.below(2 ** 31);
    const runtime: Runtime = {
      clock: { now: () => this.now(), sleep: (ms, signal) => this.sleep(ms, signal) },
      random: { bytes: (length) => Uint8Array.from({ length }, () => node.world.random.below(256)) },
      log: this.log(),
      watch: () => this.watch(),
      openTransactions: () => ({ reading: () => this.reader(), writing: () => node.application.held !== undefined }),
    };
    const place = { dbPath: node.path, folder: `${node.path}-marmot`, created: false };
    const maxLockMs = options.frameBytes === CUTS_WITH_BYTES ? 0 : undefined;
    const given = { dbPath: node.path, shards: node.world.shards, maxLockMs, runtime, connect: () => this.connect() };
    this.lock = tryLockNode(place)!;
    this.running = new Running(given, place, { release: () => this.unlock() }, this);
    void this.live();
  }

  private async live(): Promise<void> {
    try {
      await this.running.start();
      if (this.dead) return;
      this.started = true;
      this.end(await this.running.failed);
      this.kill();
    } catch (error) {
      if (this.dead) return;
      this.end(error);
      await this.running.stop().catch((cause) => this.options.node.world.violated(cause));
      this.kill();
    }
  }

  private end(error: unknown): void {
    if (this.dead) return;
    const { node } = this.options;
    const conflict = error instanceof MarmotError && error.exitCode === EXIT.conflict;
    if (conflict && node.isTwin) node.world.counters.add("duplicate nodes rejected");
    else node.world.violated(new Violation(`a process exited: ${detail(error)}`));
  }

  /**
   * Simulates SIGKILL. Connections close and pending waits never finish, but messages already sent may still arrive.
   */
  kill(): void {
    if (this.dead) return;
    this.dead = true;
    for (const db of this.connections) close(db);
    const replication = this.running["active"]?.replication;
    for (const log of replication?.engine.sentLogs ?? []) log.close();
    replication?.["metadataBackup"]["close"]();
    this.unlock();
  }

  private unlock(): void {
    this.lock?.release();
    this.lock = undefined;
  }

  async stop(): Promise<void> {
    // Prevent actions from starting new work on this process.
    this.started = false;
    try {
      await this.running.stop();
      this.dead = true;
    } catch (error) {
      // Ignore the error if the process was killed while it was stopping.
      if (!this.dead) throw error;
    }
  }

  /** Marks a point at which the process can be killed. */
  point(): void {
    if (this.dead) throw new Killed("killed");
    if (this.fuse !== undefined && --this.fuse <= 0) {
      this.options.node.world.counters.add("kills");
      this.kill();
      throw new Killed("killed");
    }
  }

  /** Sends a file event for a commit. Most events for Marmot's own commits are dropped, because they only cost time. */
  fileChanged(own: boolean): void {
    if (own && this.options.node.world.random.below(24) > 0) return;
    for (const watcher of this.watchers) watcher.notice();
  }

  jump(ms: number): void {
    this.jumped += ms;
  }

  wrap(db: Database): Database {
    const { node, speed } = this.options;
    const wrapped = surrounded(db, {
      before: (sql, executes) => {
        this.point();
        this.spend(speed.statement);
        node.world.counters.add("statements");
        if (sql === "ROLLBACK") node.world.counters.add("Marmot transactions rolled back");
        node.beforeStatement(sql, executes);
      },
      committed: () => node.marmotCommitted(),
      holder: () => node.application.held,
      random: (sql) => node.marmotStamp(sql),
    });
    this.connections.push(wrapped);
    return wrapped;
  }

  private spend(ms: number): void {
    const { time } = this.options.node.world;
    if (this.turn !== time.events) [this.turn, this.work, this.statements] = [time.events, 0, 0];
    this.work += ms;
    if (++this.statements > TURN_STATEMENTS) throw new Violation("a turn of the event loop did not end");
  }

  private now(): number {
    this.spend(0);
    return this.options.node.world.time.now + this.work + this.jumped;
  }

  /** Simulates a periodic reader. Its schedule uses no random numbers, so it does not affect what a seed draws. */
  private reader(): number | undefined {
    const now = this.now();
    if (now % READ_APART_MS >= READ_MS) return undefined;
    this.options.node.world.counters.add("waits for readers");
    return Math.floor(now / READ_APART_MS);
  }

  private sleep(ms: number, signal: AbortSignal): Promise<void> {
    if (this.dead) return never();
    if (signal.aborted) return Promise.reject(signal.reason);
    const { time } = this.options.node.world;
    this.spend(0);
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    const abort = () => {
      timer.cancel();
      if (!this.dead) reject(signal.reason);
    };
    const late = ms <= 0 ? TURN_MS : ms + this.lateness(ms) * LATE_TIMER_MS;
    const timer = time.after(this.work + late, () => {
      signal.removeEventListener("abort", abort);
      if (!this.dead) resolve();
    });
    signal.addEventListener("abort", abort, { once: true });
    return promise;
  }

  /**
   * Derives a timer's delay from the time and its duration. Runtimes start the timers of one turn in different orders,
   * so the shared generator cannot be used.
   */
  private lateness(ms: number): number {
    const { time } = this.options.node.world;
    return new Random(this.salt + Math.floor(1_000 * time.now) + Math.floor(1_000 * ms)).next();
  }

  private watch(): Watcher {
    const watcher = new SimulatedWatcher(this, () => this.watchers.delete(watcher));
    this.watchers.add(watcher);
    return watcher;
  }

  private async connect(): Promise<Broker> {
    const { node, weather, maxPayload } = this.options;
    const { world } = node;
    const asked = new AbortController();
    await this.sleep(weather.latency, asked.signal);
    if (!node.reachesBroker) {
      await this.sleep(UNREACHABLE_MS, asked.signal);
      throw new BrokerUnreachableError("Cannot reach the broker.");
    }
    return this.link = new Link({
      broker: world.broker,
      time: world.time,
      random: world.random,
      weather,
      held: node.held,
      counters: world.counters,
      maxPayload,
      crashPoint: () => this.point(),
      isDead: () => this.dead,
    });
  }

  private log(): Log {
    const { node } = this.options;
    const say = (level: string) => (message: string, fields: LogFields = {}) => {
      if (!this.dead) node.said(level, message, fields);
    };
    return { debug: say("debug"), info: say("info"), warn: say("warn"), error: say("error") };
  }
}

class SimulatedWatcher implements Watcher {
  private seen = false;
  private waiting: ((event: boolean) => void) | undefined;

  constructor(private readonly process: SimulatedProcess, private readonly forget: () => void) {}

  /** Delivers a file event. Most arrive promptly, some late and some never. */
  notice(): void {
    const { time, random } = this.process.options.node.world;
    const x = random.below(20);
    if (x === 0) return;
    time.after(x === 1 ? 40 : random.next(), () => {
      this.seen = true;
      this.waiting?.(true);
    });
  }

  wait(timeoutMs: number, signal: AbortSignal): Promise<boolean> {
    if (this.process.dead) return never();
    if (signal.aborted) return Promise.reject(signal.reason);
    if (this.seen) {
      this.seen = false;
      return Promise.resolve(true);
    }
    const { promise, resolve, reject } = Promise.withResolvers<boolean>();
    const done = (event: boolean) => {
      timer.cancel();
      signal.removeEventListener("abort", abort);
      this.waiting = undefined;
      this.seen = false;
      if (!this.process.dead) resolve(event);
    };
    const abort = () => {
      timer.cancel();
      this.waiting = undefined;
      if (!this.process.dead) reject(signal.reason);
    };
    const timer = this.process.options.node.world.time.after(timeoutMs, () => done(false));
    this.waiting = done;
    signal.addEventListener("abort", abort, { once: true });
    return promise;
  }

  close(): void {
    this.forget();
  }
}

function close(db: Database): void {
  try {
    db.close();
  } catch {
    // The connection was already closed when its file was replaced.
  }
}

function detail(error: unknown): string {
  return error instanceof Error
    ? `${error.message} ${error.cause instanceof Error ? error.cause.stack : error.stack}`
    : String(error);
}
