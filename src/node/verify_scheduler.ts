/** Lets one node after the other compare all tables with those of all nodes: at low priority by itself, and at once when asked. */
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
/** How often a node looks whether it is due: a part of the time between two, at most this, ms; who is asked hears of it at once */
const LOOK_MS = 60_000;
const LOOKS = 10;
/** A node that compares says so again before this is over; otherwise another one begins anew, ms */
const CLAIM_MS = 180_000;
/** What is said of its progress is written this often, ms */
const SAY_MS = 250;
/** … and where nobody reads it, it is only looked whether the node is still the same process, ms */
const FOLLOW_MS = 1_000;
/** By itself it works for one part of so many of the time */
const REST = 20;
/** A request that nobody has taken up in this time is void, ms */
const REQUEST_MS = 10_000;
/** Rows that one node decides about are compared until they are equal, at most so often */
const REPAIRS = 4;
const REPAIR_MS = 1_000;
/** Nothing can be compared on a shard that stands still here for so long, ms */
const STANDS_MS = 30_000;

/** What `marmot verify` asks of the node that runs on its database. */
export interface VerifyRequest {
  readonly id: string;
  readonly node: string;
  /** ms since 1970 */
  readonly time: number;
  readonly table?: string | undefined;
  /** id of the node whose rows go to all */
  readonly from?: string | undefined;
}

/** Times are those of the nodes' clocks, ms since 1970. */
interface Turns {
  /** when the last one began */
  readonly time: number;
  readonly claim?: Claim | undefined;
  readonly last?: LastVerified;
  /** by shard, the last sequence when that was over */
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

/** Asks a node; again with the same id until it has taken it up. Without a request, whoever compares for the last one ends. */
export async function requestVerify(
  registry: Registry,
  request: Omit<VerifyRequest, "time"> | undefined,
): Promise<void> {
  await REQUEST.set(registry, request === undefined ? {} : { ...request, time: Date.now() });
}

/** Until the signal is aborted. */
export async function keepVerifying(broker: Broker, node: Surroundings, everyMs: number): Promise<void> {
  const { registry } = broker;
  if (!supportsWatch(registry) || registry.isLeased === undefined) return;
  await new Verifier(broker, registry, node, everyMs).keep();
}

class Verifier {
  private running: Running | undefined;
  /** requests that were taken up */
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
      onError: (error) => log.debug("tables are not compared for now", { error: String(error) }),
    });
    this.running?.stop.abort(signal.reason);
    await this.running?.ended;
  }

  private async look(): Promise<void> {
    const request = await REQUEST.get(this.registry);
    const { nodeId } = this.node.engine().installed;
    const isMine = request.node === nodeId && Date.now() - request.time! < REQUEST_MS;
    // whoever has asked is gone, or somebody else comes first
    const isOver = this.running?.request !== undefined && this.running.request !== request.id;
    if (isOver || isMine && request.id !== this.taken) {
      this.running?.stop.abort(new Error("it was ended by another request"));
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
   * Questions are messages of the streams, which go by age: while nobody writes, a node that is away would miss nothing else.
   * Every process of a node begins with a message, so that what was written while it was down is compared.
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
      this.node.runtime.log.debug("what was compared can't be kept", { error: String(error) });
    }).finally(() => this.running = undefined);
    this.running = { request: request?.id, stop, ended };
  }

  private async compare(request: VerifyRequest | undefined, stop: AbortController, signal: AbortSignal): Promise<void> {
    const began = Date.now();
    const nodes = await this.members(signal);
    if (request === undefined && nodes.filter(({ runs }) => runs).length < 2) {
      // there is nobody to compare with: another time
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

  /** Nodes of the first version don't answer the roll call, but hold a lease while they run. */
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

/** Whether applications have committed here since the last comparison: perhaps what no trigger saw. */
class OtherCommits {
  private engine: Engine | undefined;
  private finished: string | undefined;
  /** the database's version before the last comparison */
  private then = 0;
  /** … and when it was looked last while there was none */
  private now = 0;

  areThereSince({ last, claim }: Turns, engine: Engine): boolean {
    const version = engine.versionOfOthers;
    if (engine !== this.engine) this.then = this.now = version;
    else if (last?.finished !== this.finished) this.then = this.now;
    [this.engine, this.finished] = [engine, last?.finished];
    // it may take hours, in which rows are written that it has passed
    if (claim === undefined) this.now = version;
    return version !== this.then;
  }
}

interface Member {
  readonly id: string;
  readonly name: string;
  readonly runs: boolean;
}

/** One comparison, and what is said of it. */
class Run {
  private published = 0;

  constructor(
    private readonly node: Surroundings,
    private readonly nodes: readonly Member[],
    private readonly request: VerifyRequest | undefined,
    private readonly say: (report: VerifyReport) => void,
  ) {}

  /** @param meanwhile called now and then */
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
      // the database was replaced, or this node heals: another process of it reads the streams
      if (this.node.engine() !== engine) stop.abort(new Error("the node has started again on its database"));
      const still = this.node.problems.lasting.find(({ subject, stands, since }) =>
        subject === "shard" && stands && msSince(since) > STANDS_MS
      );
      if (still !== undefined) stop.abort(new Error(`${still.name} stands still on this node: ${still.reason}`));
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
