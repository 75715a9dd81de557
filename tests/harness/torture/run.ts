/** Runs one torture test: builds a cluster, injects faults under a workload, waits for recovery and checks the data. */
import { copyFile, writeFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { App } from "../app.ts";
import { freePort } from "../nats.ts";
import { Random } from "../random.ts";
import { tempFolder } from "../tmp.ts";
import { BROKERS, Brokers, type HurtBrokers } from "./brokers.ts";
import { LimitedDisk } from "../disk.ts";
import { Journal } from "./journal.ts";
import { judge, type Verdict } from "./invariants.ts";
import { Link } from "./link.ts";
import { Nemesis } from "./nemesis.ts";
import { TortureNode } from "./node.ts";
import { OwnBrokers } from "./embedded_brokers.ts";
import { nodeRuntimes } from "./runtimes.ts";

const MOST_NODES = 5;
const LEAST_NODES = 3;
const MOST_SHARDS = 3;
const REPLICAS = 3;
/** How long a broker may be unreachable before it is replaced. */
const REPLACE_AFTER = "15s";
/** All nodes must converge within this time after the last fault. */
const CONVERGED_TIMEOUT_MS = 120_000;
const POLL_MS = 200;
const TICK_MS = 5_000;
const LAST_WRITES = 20;
/**
 * The size of the last node's disk, which must hold its database and a restored copy. A full-disk fault writes all of
 * the free space, so the disk should be no larger than necessary.
 */
const DISK_BYTES = 256 * 1024 * 1024;
const DISK_BYTES_A_MINUTE = 20 * 1024 * 1024;

export interface TortureOptions {
  readonly seconds: number;
  readonly seed: number;
  /** Defaults to between 3 and 5, depending on the seed. */
  readonly nodes?: number | undefined;
  /** Uses an automatically formed cluster of embedded brokers, whose nodes are also destroyed and replaced. */
  readonly embedded?: boolean | undefined;
  /** Preserves the databases, journals and logs even if the run passes. */
  readonly keep?: boolean | undefined;
  readonly say: (line: string) => void;
}

/** The outcome of a run. Its keys are stored in docs/test-results/torture.json. See also `JournalCounts` and `Verdict`. */
export interface TortureResult {
  readonly seed: number;
  readonly seconds: number;
  /** The name and runtime of each node. */
  readonly nodes: readonly string[];
  readonly shards: number;
  readonly commits: number;
  readonly rows: number;
  readonly reads: number;
  readonly rolledBack: number;
  readonly interrupted: number;
  readonly unanswered: number;
  readonly lapsed: number;
  /** The number of operations that failed because the disk was full. */
  readonly writesWithoutRoom: number;
  readonly faults: Readonly<Record<string, number>>;
  readonly convergedMs: number;
  readonly keys: number;
  readonly lost: number;
  readonly differences: number;
  /** Descriptions of the violated invariants. Empty if the run passed. */
  readonly violations: readonly string[];
  /** The directory with the databases, journals and logs, if they were preserved. */
  readonly kept: string | undefined;
}

export async function torture(options: TortureOptions): Promise<TortureResult> {
  const run = await TortureRun.build(options);
  try {
    return await run.go();
  } finally {
    await run.close();
  }
}

class TortureRun {
  readonly violations: string[] = [];
  #closing: AsyncDisposable[] = [];
  #kept = false;
  /** Set if replication did not settle in time. The final state cannot be checked in that case. */
  #late = false;

  private constructor(
    private readonly options: TortureOptions,
    private readonly random: Random,
    private readonly folder: string,
    private readonly brokers: HurtBrokers,
    private readonly nodes: readonly TortureNode[],
    private readonly shards: number,
  ) {}

  static async build(options: TortureOptions): Promise<TortureRun> {
    const random = new Random(options.seed);
    const count = options.nodes ?? LEAST_NODES + random.below(MOST_NODES - LEAST_NODES + 1);
    const shards = 1 + random.below(MOST_SHARDS);
    const folder = await tempFolder();
    const nodes: TortureNode[] = [];
    const brokers = options.embedded ? new OwnBrokers(nodes) : await Brokers.start();
    const run = new TortureRun(options, random, folder.path, brokers, nodes, shards);
    run.#closing = [brokers];
    const bytes = DISK_BYTES + Math.ceil(options.seconds / 60) * DISK_BYTES_A_MINUTE;
    const disk = await LimitedDisk.mount(folder.file("disk"), bytes);
    const runtimes = await nodeRuntimes();
    for (let place = 0; place < count; place++) {
      const name = "abcde".charAt(place);
      const { args, links, door, founder } = brokers instanceof Brokers
        ? await linksOf(name, brokers)
        : await doorOf(place);
      const last = place === count - 1;
      const { name: runtime, command } = runtimes[place % runtimes.length]!;
      nodes.push(
        new TortureNode({
          name,
          folder: last && disk !== undefined ? disk.path : folder.path,
          keep: folder.path,
          seed: options.seed,
          runtime,
          command,
          args: [
            ...["--shards", String(shards), "--log-level", "debug"],
            ...args,
          ],
          door,
          founder,
          links,
          disk: last ? disk : undefined,
        }),
      );
      run.#closing.push(...links);
    }
    run.#closing.push({
      [Symbol.asyncDispose]: async () => {
        await disk?.[Symbol.asyncDispose]();
        if (!run.#kept) await folder[Symbol.asyncDispose]();
      },
    });
    return run;
  }

  async go(): Promise<TortureResult> {
    const { nodes, options: { say, embedded } } = this;
    say(`nodes ${this.#nodeNames().join(", ")}; shards ${this.shards}; files in ${this.folder}`);
    const names = nodes.map(({ name }) => name);
    const prepared = embedded ? nodes.slice(0, 1) : nodes;
    await Promise.all(prepared.map((node) => node.prepare(names)));
    const initial = (await nodes[0]!.tell()).state;
    for (const node of prepared) await node.setUp();
    if (embedded) await this.#grow();
    await Promise.all(nodes.map((node) => node.startApplications()));
    const faults = await this.#hurt();
    await Promise.all(nodes.map((node) => node.killApplications()));
    const healedAt = performance.now();
    const settled = await this.#settled();
    const convergedMs = Math.round(performance.now() - healedAt);
    say(`${settled ? "settled" : "NOT settled"} ${convergedMs} ms after the last fault`);
    const verdict = await this.#judge(initial);
    if (this.violations.length === 0) await this.#lastWrites();
    await this.#statuses();
    for (const node of nodes) this.violations.push(...node.violations.map((text) => `${node.name}: ${text}`));
    return await this.#result(faults, convergedMs, verdict);
  }

  /** Joins all other nodes to the seed node and waits until the cluster has three brokers. */
  async #grow(): Promise<void> {
    const [first, ...others] = this.nodes;
    for (const node of others) await node.join(first!);
    while (!await first!.hasBrokers(BROKERS)) await sleep(POLL_MS);
  }

  async close(): Promise<void> {
    for (const node of this.nodes) {
      await node.killApplications();
      await node.endMarmot();
    }
    for (const closing of this.#closing) await closing[Symbol.asyncDispose]();
  }

  async #hurt(): Promise<Record<string, number>> {
    const { nodes, brokers, random, options: { seconds, say } } = this;
    const end = new AbortController();
    const nemesis = new Nemesis({ nodes, brokers, random, say });
    const started = performance.now();
    const elapsed = () => (performance.now() - started) / 1_000;
    const timer = setTimeout(() => end.abort(), seconds * 1_000);
    const ticker = setInterval(() => {
      const sum = (of: (node: TortureNode) => number) => nodes.reduce((total, node) => total + of(node), 0);
      say(`after ${elapsed().toFixed(0)} s: ${sum(({ commits }) => commits)} commits`);
      if (nodes.some((node) => node.isViolated)) end.abort();
    }, TICK_MS);
    try {
      // A fault that fails to run also indicates a problem in the cluster.
      await nemesis.run(end.signal).catch((error) => this.violations.push(`${error}: ${error.cause}`));
    } finally {
      clearTimeout(timer);
      clearInterval(ticker);
    }
    return nemesis.counts;
  }

  /** Waits until all changes are published and applied, then compares the tables by storage class and bytes. */
  async #settled(): Promise<boolean> {
    const apps = await Promise.all(this.nodes.map(({ path }) => App.start(path)));
    try {
      const limit = performance.now() + CONVERGED_TIMEOUT_MS;
      for (;;) {
        const facts = await Promise.all(apps.map((app) => app.facts()));
        const cursors = JSON.stringify(facts[0]?.cursors);
        const done = facts.every(({ pending, parked, cursors: own }) =>
          Object.keys(pending).length === 0 && parked === 0 && JSON.stringify(own) === cursors
        );
        if (done) break;
        if (performance.now() > limit) {
          this.violations.push(
            `replication did not settle within ${CONVERGED_TIMEOUT_MS} ms: ${JSON.stringify(facts)}`,
          );
          this.#late = true;
          return false;
        }
        await sleep(POLL_MS);
      }
      const dumps = await Promise.all(apps.map((app) => app.dump()));
      for (const [place, dump] of dumps.entries()) {
        if (JSON.stringify(dump) === JSON.stringify(dumps[0])) continue;
        const [here, there] = [this.nodes[0]!.name, this.nodes[place]!.name];
        this.violations.push(`${here} and ${there} differ: ${JSON.stringify(dumps[0])} ${JSON.stringify(dump)}`);
      }
      return this.violations.length === 0;
    } finally {
      await Promise.all(apps.map((app) => app[Symbol.asyncDispose]()));
    }
  }

  async #judge(initial: Record<string, string>): Promise<Judged> {
    const journals = new Map<string, Journal>();
    for (const node of this.nodes) journals.set(node.name, await Journal.read(node.journals, node.lapses));
    const verdicts: Verdict[] = [];
    for (const node of this.#late ? [] : this.nodes) {
      const { state, problems } = await node.tell();
      const verdict = judge(state, initial, journals);
      verdicts.push(verdict);
      this.violations.push(...[...problems, ...verdict.problems].map((text) => `${node.name}: ${text}`));
    }
    return { journals: [...journals.values()], verdicts };
  }

  /** Checks that the recovered cluster still replicates, by writing each register once more on a random node. */
  async #lastWrites(): Promise<void> {
    const apps = await Promise.all(this.nodes.map(({ path }) => App.start(path)));
    try {
      for (let k = 0; k < LAST_WRITES; k++) {
        await this.random.pick(apps).run("INSERT OR REPLACE INTO register VALUES (?, ?)", k, `last ${k}`);
      }
    } finally {
      await Promise.all(apps.map((app) => app[Symbol.asyncDispose]()));
    }
    await this.#settled();
    const { state } = await this.nodes[0]!.tell();
    for (let k = 0; k < LAST_WRITES; k++) {
      const found = state[`register/${k}`];
      if (found !== `('last ${k}',)`) {
        this.violations.push(`register ${k} has the value ${found} after its final write`);
      }
    }
  }

  async #statuses(): Promise<void> {
    for (const node of this.nodes) {
      const { running, connected, parked, stops, shards } = await node.status();
      const stopped = shards.flatMap((shard) => shard.stopped ?? []);
      if (running && connected && parked.length + stops.length + stopped.length === 0) continue;
      this.violations.push(
        `${node.name}: unhealthy status: ${JSON.stringify({ running, connected, parked, stops, stopped })}`,
      );
    }
  }

  async #result(
    faults: Readonly<Record<string, number>>,
    convergedMs: number,
    { journals, verdicts }: Judged,
  ): Promise<TortureResult> {
    const { nodes, violations, options: { seed, seconds } } = this;
    const sum = <T>(some: readonly T[], of: (one: T) => number) => some.reduce((total, one) => total + of(one), 0);
    const counts = (name: keyof Journal["counts"]) => sum(journals, (journal) => journal.counts[name]);
    if (violations.length > 0 || this.options.keep) await this.#keep();
    return {
      seed,
      seconds,
      nodes: this.#nodeNames(),
      shards: this.shards,
      commits: counts("commits"),
      rows: counts("rows"),
      reads: sum(nodes, (node) => node.reads),
      rolledBack: counts("rolledBack"),
      interrupted: counts("interrupted"),
      unanswered: counts("unanswered"),
      lapsed: counts("lapsed"),
      writesWithoutRoom: sum(nodes, (node) => node.writesWithoutRoom),
      faults,
      convergedMs,
      keys: verdicts[0]?.keys ?? 0,
      lost: sum(verdicts, ({ lost }) => lost),
      differences: sum(verdicts, ({ stale }) => stale),
      violations,
      kept: this.#kept ? this.folder : undefined,
    };
  }

  /** Preserves the databases and journals, and writes all logs to the same directory for debugging. */
  async #keep(): Promise<void> {
    this.#kept = true;
    for (const node of this.nodes) {
      await node.endMarmot();
      await writeFile(`${this.folder}/${node.name}.log`, node.log);
      if (node.setup.disk === undefined) continue;
      const files = ["", "-wal"].map((suffix) => `${node.path}${suffix}`);
      for (const file of files) await copyFile(file, `${this.folder}/${file.split("/").at(-1)}`).catch(() => {});
    }
    for (const [place, log] of (await this.brokers.logs()).entries()) {
      await writeFile(`${this.folder}/n${place + 1}.log`, log);
    }
  }

  #nodeNames(): string[] {
    return this.nodes.map(({ name, setup }) => `${name} (${setup.runtime})`);
  }
}

interface Judged {
  readonly journals: readonly Journal[];
  readonly verdicts: readonly Verdict[];
}

interface Surroundings {
  readonly args: readonly string[];
  readonly links: readonly Link[];
  readonly door?: string;
  readonly founder?: readonly string[];
}

/** Creates a link from a node to each external broker, and the flags that use these links. */
async function linksOf(node: string, { ports }: Brokers): Promise<Surroundings> {
  const links = ports.map((_, place) => new Link(`${node}~n${place + 1}`));
  const opened = await Promise.all(links.map((link, place) => link.open(ports[place]!)));
  const urls = opened.flatMap((port) => ["--nats-url", `nats://127.0.0.1:${port}`]);
  return { links, args: ["--replicas", String(REPLICAS), ...urls] };
}

/** Returns the addresses and flags for a node with an embedded broker. */
async function doorOf(place: number): Promise<Surroundings> {
  const door = `127.0.0.1:${await freePort()}`;
  const founder = place === 0 ? ["--listen", `127.0.0.1:${await freePort()}`] : [];
  return { links: [], args: ["--broker-addr", door, "--replace-after", REPLACE_AFTER], door, founder };
}
