/**
 * Schedules verification, which compares tables across all nodes. One node at a time runs it periodically at low
 * priority, and `marmot verify` starts it on request. See docs/internals/repair.md.
 */
import { errorMessage } from "../core/errors.ts";
import type { Broker, Registry } from "../core/broker_interface.ts";
import type { Difference, Verified } from "../replication/repair/verification.ts";
import type { Engine } from "../replication/engine.ts";
import type { NodePlace } from "../state/data_directory.ts";
import { msSince, type Problems } from "../core/problems.ts";
import { listNodes } from "../cluster/node_directory.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { jsonKey, runWatchLoop, supportsWatch } from "../core/registry_client.ts";
import { type Claim, TaskLease, TimestampClamp } from "../core/task_lease.ts";
import { keepVerified, type LastVerified, readVerified, type VerifyReport } from "../state/verify_report.ts";
import { uncomparedTables } from "./uncompared_tables.ts";
import { plainValue } from "../wire/change.ts";

const NEVER: Turns = { time: 0 };
const TURNS = jsonKey("verify", NEVER);
const REQUEST = jsonKey<Partial<VerifyRequest>>("verify-request", {});
/**
 * A node checks whether verification is due several times per interval, and at least this often. Requests are watched,
 * so they take effect immediately.
 */
const LOOK_MS = 60_000;
const LOOKS = 10;
/** The duration of the lease. If the verifying node does not renew it, another node starts over. */
const CLAIM_MS = 180_000;
/** How often a requested verification writes its progress. */
const SAY_MS = 250;
/** How often a periodic verification checks whether it must be aborted. It writes no progress. */
const FOLLOW_MS = 1_000;
/** Limits periodic verification to about 5% of elapsed time. */
const REST = 20;
/** A request expires if its node has not accepted it within this time. */
const REQUEST_MS = 10_000;
/** Maximum number of compare-and-repair rounds for `verify --repair`. */
const REPAIRS = 4;
const REPAIR_MS = 1_000;
/** Verification is aborted if a local shard has been stopped for this long. */
const STANDS_MS = 30_000;

/** A request from `marmot verify` to the node that runs on its database, as stored in the registry. */
export interface VerifyRequest {
  readonly id: string;
  readonly node: string;
  /** The time of the request, in milliseconds since 1970. */
  readonly time: number;
  readonly table?: string | undefined;
  /** For a repair, the ID of the node whose rows replace those of the other nodes. */
  readonly from?: string | undefined;
}

/** The registry entry that schedules verification. Times are milliseconds since 1970 by the writing node's clock. */
interface Turns {
  /** The start time of the last verification. */
  readonly time: number;
  readonly claim?: Claim | undefined;
  readonly last?: LastVerified;
  /** The last sequence of each shard when the last verification ended. */
  readonly ends?: readonly number[];
}

interface Surroundings {
  readonly place: NodePlace;
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
  engine(): Engine;
}

interface Running {
  readonly request: string | undefined;
  readonly stop: AbortController;
  readonly ended: Promise<void>;
}

/**
 * Stores a verification request. Repeat the call with the same ID until the node accepts it. Passing undefined cancels
 * the requested verification.
 */
export async function requestVerify(
  registry: Registry,
  request: Omit<VerifyRequest, "time"> | undefined,
): Promise<void> {
  await REQUEST.set(registry, request === undefined ? {} : { ...request, time: Date.now() });
}

/** Runs periodic and requested verifications until the signal is aborted. */
export async function keepVerifying(broker: Broker, node: Surroundings, everyMs: number): Promise<void> {
  const { registry } = broker;
  if (!supportsWatch(registry) || registry.isLeased === undefined) return;
  await new Verifier(broker, registry, node, everyMs).keep();
}

class Verifier {
  private running: Running | undefined;
  /** The ID of the last accepted request. */
  private taken: string | undefined;
  private readonly commits = new OtherCommits();
  private readonly lastRunTime = new TimestampClamp();
  private readonly lease: TaskLease<Turns>;

  constructor(
    private readonly broker: Broker,
    private readonly registry: Registry,
    private readonly node: Surroundings,
    private readonly everyMs: number,
  ) {
    // A failed run leaves its claim in place, which delays this node's next attempt as well.
    this.lease = new TaskLease(registry, TURNS, { durationMs: CLAIM_MS, reentrant: false });
  }

  async keep(): Promise<void> {
    const { runtime: { clock, log }, signal } = this.node;
    await runWatchLoop(this.registry, {
      keys: [TURNS, REQUEST],
      signal,
      poll: { clock, intervalMs: Math.min(LOOK_MS, this.everyMs / LOOKS) },
      handle: () => this.look(),
      onError: (error) => log.debug("failed to check the verification schedule; will retry", { error: String(error) }),
    });
    this.running?.stop.abort(signal.reason);
    await this.running?.ended;
  }

  private async look(): Promise<void> {
    const request = await REQUEST.get(this.registry);
    const { nodeId } = this.node.engine().installed;
    const isMine = request.node === nodeId && Date.now() - request.time! < REQUEST_MS;
    // The request was cancelled or replaced by another request.
    const isOver = this.running?.request !== undefined && this.running.request !== request.id;
    if (isOver || isMine && request.id !== this.taken) {
      this.running?.stop.abort(new Error("the verification was cancelled or replaced by another request"));
      await this.running?.ended;
    }
    if (isMine && request.id !== this.taken) {
      this.taken = request.id;
      this.begin(request as VerifyRequest);
    }
    const turns = await TURNS.get(this.registry);
    const kept = readVerified(this.node.place);
    if (turns.last !== undefined && turns.last.finished !== kept.last?.finished) {
      keepVerified(this.node.place, { ...kept, last: turns.last });
    }
    if (this.running !== undefined) return;
    const isWritten = this.commits.areThereSince(turns, this.node.engine());
    if (turns.time > 0 && !this.isDue(turns, Date.now())) return;
    if (!isWritten && await this.areStreamsAt(turns.ends)) return;
    // The first run is due one interval after the entry is created.
    if (turns === NEVER) await TURNS.setIfAbsent(this.registry, { time: Date.now() });
    else if (await this.lease.acquire(nodeId, (turns, now) => this.isDue(turns, now))) this.begin(undefined);
  }

  /**
   * Returns true if nothing has been published since the last verification. An idle cluster skips verification, because
   * its messages would expire and force offline nodes to resync. Every node publishes a message when it starts, so
   * writes made while it was stopped are still verified.
   */
  private async areStreamsAt(ends: Turns["ends"]): Promise<boolean> {
    if (ends === undefined) return false;
    const states = await Promise.all(this.broker.streams.map((stream) => stream.state()));
    return states.every(({ lastSequence }, shard) => lastSequence === ends[shard]);
  }

  private isDue({ time }: Turns, now: number): boolean {
    return now - this.lastRunTime.clamp(time) >= this.everyMs;
  }

  private begin(request: VerifyRequest | undefined): void {
    const stop = new AbortController();
    const signal = AbortSignal.any([stop.signal, this.node.signal]);
    const ended = this.compare(request, stop, signal).catch((error) => {
      this.node.runtime.log.debug("verification failed or its result could not be stored", { error: String(error) });
    }).finally(() => this.running = undefined);
    this.running = { request: request?.id, stop, ended };
  }

  private async compare(request: VerifyRequest | undefined, stop: AbortController, signal: AbortSignal): Promise<void> {
    const began = Date.now();
    const nodes = await this.members(signal);
    if (request === undefined && nodes.filter(({ runs }) => runs).length < 2) {
      // There is no peer to compare with, so wait for the next interval.
      await TURNS.update(this.registry, (turns) => ({ ...turns, claim: undefined, time: began }));
      return;
    }
    const run = new Run(this.node, nodes, request, (found) => {
      if (request === undefined) return;
      const asked = { request: request.id, report: found };
      keepVerified(this.node.place, { ...readVerified(this.node.place), asked });
    });
    let claimed = Date.now();
    const report = await run.end(signal, stop, async () => {
      if (request !== undefined || Date.now() - claimed < CLAIM_MS / 3) return;
      claimed = Date.now();
      await this.lease.renew(this.node.engine().installed.nodeId);
    });
    const { finished, rows, differences, silent } = report;
    const isAlone = report.nodes.length - silent.length < 2;
    if (finished === null || request !== undefined && (isAlone || request.table !== undefined)) return;
    const last = { finished, rows, differences, silent: silent.length };
    const ends = (await Promise.all(this.broker.streams.map((stream) => stream.state()))).map((state) =>
      state.lastSequence
    );
    await TURNS.set(this.registry, { time: began, last, ends });
    const { problems } = this.node;
    if (differences > 0 && request === undefined) problems.recordEvent("rowsDiffer", { rows: differences });
    for (const { table, node } of report.settled) problems.recordEvent("nodeDiverged", { table, node });
  }

  /**
   * Lists the nodes to compare. Version 0.1 nodes do not respond to status polls, so they are found by their leases.
   */
  private async members(signal: AbortSignal): Promise<readonly Member[]> {
    const { runtime } = this.node;
    const { applier, installed: { nodeId } } = this.node.engine();
    const listed = await listNodes(this.broker, runtime, signal);
    const members = listed.map(({ id, name, state }) => ({ id, name, runs: state === "runs" || id === nodeId }));
    const origins = new Set(this.broker.streams.flatMap((_, shard) => [...applier.allSeen(shard).keys()]));
    for (const id of [nodeId, ...origins]) {
      if (members.some((member) => member.id === id)) continue;
      if (id === nodeId) members.push({ id, name: this.node.place.dbPath, runs: true });
      else if (await this.registry.isLeased?.(id)) members.push({ id, name: `${id} (version 0.1)`, runs: false });
    }
    return members;
  }
}

/** Detects local commits since the last verification, including commits that bypassed the triggers. */
class OtherCommits {
  private engine: Engine | undefined;
  private finished: string | undefined;
  /** The database's data version before the last verification started. */
  private then = 0;
  /** The data version at the last check during which no verification was running. */
  private now = 0;

  areThereSince({ last, claim }: Turns, engine: Engine): boolean {
    const version = engine.versionOfOthers;
    if (engine !== this.engine) this.then = this.now = version;
    else if (last?.finished !== this.finished) this.then = this.now;
    [this.engine, this.finished] = [engine, last?.finished];
    // Verification may take hours, and misses writes to rows that it has already passed.
    if (claim === undefined) this.now = version;
    return version !== this.then;
  }
}

interface Member {
  readonly id: string;
  readonly name: string;
  readonly runs: boolean;
}

/** One verification run and its progress reports. */
class Run {
  private published = 0;

  constructor(
    private readonly node: Surroundings,
    private readonly nodes: readonly Member[],
    private readonly request: VerifyRequest | undefined,
    private readonly say: (report: VerifyReport) => void,
  ) {}

  /**
   * Runs the verification to completion and returns its report.
   * @param onTick called after each progress report
   */
  async end(signal: AbortSignal, stop: AbortController, meanwhile: () => Promise<void>): Promise<VerifyReport> {
    const { clock } = this.node.runtime;
    const engine = this.node.engine();
    let found: Verified | undefined;
    let failure: string | null = null;
    const over = this.compare(engine, signal, (now) => found = now).then(() => true, (error) => {
      failure = errorMessage(error);
      return true;
    });
    const pause = () => clock.sleep(this.request === undefined ? FOLLOW_MS : SAY_MS, signal);
    do {
      this.say(this.reportOf(found, null, null));
      // The database was replaced or is being resynced, so a different engine now reads the streams.
      if (this.node.engine() !== engine) stop.abort(new Error("the node reopened its database"));
      const still = this.node.problems.lasting.find(({ subject, stands, since }) =>
        subject === "shard" && stands && msSince(since) > STANDS_MS
      );
      if (still !== undefined) stop.abort(new Error(`${still.name} has stopped on this node: ${still.reason}`));
      await meanwhile();
    } while (!await Promise.race([over, pause().then(() => false, () => over)]));
    const report = this.reportOf(found, failure === null ? new Date().toISOString() : null, failure);
    this.say(report);
    return report;
  }

  private async compare(engine: Engine, signal: AbortSignal, follow: (found: Verified) => void): Promise<void> {
    const { table, from } = this.request ?? {};
    const ids = (runs: boolean) => this.nodes.filter((node) => node.runs === runs).map(({ id }) => id);
    const plan = { members: ids(true), absent: ids(false), table, from, rest: this.request === undefined ? REST : 0 };
    for (let round = 0; round < REPAIRS; round++) {
      const verification = engine.verification(plan);
      follow(verification.found);
      const { published } = await verification.run(signal);
      this.published += published;
      if (published === 0) return;
      await this.node.runtime.clock.sleep(REPAIR_MS, signal);
    }
  }

  private reportOf(found: Verified | undefined, finished: string | null, failure: string | null): VerifyReport {
    const { differences = 0, unfinished = [], silent = new Set<string>() } = found ?? {};
    return {
      isEqual: finished !== null && differences === 0 && unfinished.length === 0 && silent.size === 0,
      finished,
      failure,
      nodes: this.nodes.map(({ id, name }) => ({ id, name })),
      silent: [...silent],
      table: found?.table ?? null,
      tables: found?.tablesDone ?? 0,
      rows: found?.rows ?? 0,
      differences,
      differing: (found?.differing ?? []).map(rowOf),
      unfinished,
      published: this.published,
      skipped: [...found?.skipped.values() ?? []],
      notCompared: found === undefined ? [] : uncomparedTables(this.node.engine(), found, this.request?.table),
      settled: found?.settled ?? [],
    };
  }
}

function rowOf({ table, key, rows }: Difference): VerifyReport["differing"][number] {
  return { table, key: Object.fromEntries(key.map(([column, value]) => [column, plainValue(value)])), nodes: rows };
}
