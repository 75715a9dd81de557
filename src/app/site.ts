/**
 * Runs one node for each database of a site, on the broker connection of the main one, and presents them as one node.
 * A node with a single database is a site too, because the cluster may have more. See docs/internals/site.md.
 */
import { existsSync } from "node:fs";
import {
  DATABASES_KEY,
  openMemberBroker,
  OPTIONAL_DATABASES_KEY,
  registerDatabase,
} from "../cluster/site_databases.ts";
import { sleepUnlessAborted, untilAborted } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import { BrokerUnreachableError, errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import { runWatchLoop } from "../core/registry_client.ts";
import { pollUntil, retryBroker } from "../core/retry.ts";
import type { ServedNode } from "../http/served_site.ts";
import { type Node, type NodeOptions, type RunningNode, startNode } from "../node/node.ts";
import { type LateMembers, type MemberHooks, SiteLease } from "../node/site_lease.ts";
import type { Obstacle } from "../replication/lease/obstacle.ts";
import { lasting, temporary } from "../replication/lease/obstacles.ts";
import { withWriteLease } from "../replication/lease/write_lease.ts";
import { SCHEMA_MODE_KEY } from "../schema/cluster_schema.ts";
import { findDatabase } from "../state/data_directory.ts";
import { readProxyReport } from "../state/proxy_report_file.ts";
import { saveMain, saveMembers } from "../state/site_file.ts";
import {
  buildMemberOptions,
  hasFile,
  isReplicated,
  type MemberOptions,
  type SiteMember,
  startKnownMember,
  startNewMember,
  wasMember,
} from "./site_member.ts";

const POLL_INTERVAL_MS = 100;
/** How often to look for a database that the application has yet to create. */
const FILE_POLL_INTERVAL_MS = 500;
const RETRY_INTERVAL_MS = 5_000;
/** Without a broker, the application starts after this time even if it is unknown whether a database is new. */
const BROKER_WAIT_MS = 10_000;

export interface RunningMember extends ServedNode {
  readonly name: string;
  readonly hooks: MemberHooks | undefined;
  /** Called when the node no longer needs the shared connection. */
  onDisconnect?: () => void;
}

export class Site implements LateMembers {
  /** True if a database was missing at startup, so that it may still be catching up. */
  hasFetched = false;
  private main!: RunningNode;
  private lease: SiteLease | undefined;
  /** Set once the main node has joined its cluster. The connection then lasts until the node stops. */
  private broker: Broker | undefined;
  /** The cluster's databases that this node lists or must have, once they have been read. */
  private known: readonly string[] | undefined;
  private readonly running = new Map<string, RunningMember>();
  private readonly starting = new Map<string, Promise<void>>();
  private readonly failures = new Map<string, string>();
  /** The members that this process has added to the cluster's list. It does so once, so that they can be forgotten. */
  private readonly registered = new Set<string>();
  private readonly failure = Promise.withResolvers<MarmotError>();
  private readonly shutdown = new AbortController();
  private readonly signal: AbortSignal;
  private hasStarted = false;
  private stopping: { readonly disconnected: Promise<unknown>; readonly stopped: Promise<unknown> } | undefined;

  constructor(
    private readonly options: MemberOptions,
    private readonly members: readonly SiteMember[],
    private readonly hasProxy: boolean,
  ) {
    this.signal = AbortSignal.any([options.signal, this.shutdown.signal]);
  }

  get isComplete(): boolean {
    return this.registered.size === this.members.length;
  }

  get hasJoined(): boolean {
    return this.broker !== undefined;
  }

  get lacksDatabase(): boolean {
    return this.known?.some((name) => !this.running.has(name)) === true;
  }

  get runningMembers(): RunningMember[] {
    return this.members.flatMap(({ name }) => this.running.get(name) ?? []);
  }

  /** Starts the main node with these options, and then the members that exist. @throws MarmotError */
  async start(options: NodeOptions, stopBroker: () => Promise<void>): Promise<Node> {
    // All nodes stop at the same time, so the shared connection and broker must wait for the members.
    const connect: NodeOptions["connect"] = async (place, signal) => {
      const broker = await options.connect(place, signal);
      return { ...broker, close: () => Promise.resolve(this.stopping?.disconnected).then(() => broker.close()) };
    };
    const stopLast = () => Promise.resolve(this.stopping?.stopped).finally(stopBroker).then(() => {});
    const main = this.main = await startNode({ ...options, connect }, stopLast);
    void main.failed.then(this.failure.resolve);
    main.writeLease.site.findOwnObstacle = () => this.findObstacle();
    if (this.members.length > 0) this.lease = new SiteLease(main.writeLease, this);
    void main.joined.then((broker) => this.followCluster(this.broker = broker));
    try {
      saveMembers(main.dbPath, this.members);
      // A main node that has joined during its start shares the connection before the members ask for it.
      await Promise.race([main.joined, undefined]);
      await Promise.all(this.members.map((member) => this.startInitially(member)));
    } catch (error) {
      await this.stop();
      throw error;
    }
    this.hasStarted = true;
    for (const member of this.members) void this.startEventually(member);
    return this.buildNode();
  }

  private async startInitially(member: SiteMember): Promise<void> {
    const { signal, options: { runtime: { clock, log } } } = this;
    const { dbPath, name } = member;
    const [hadFile, isOld] = [hasFile(dbPath), wasMember(dbPath)];
    const waitForList = (ms: number) => pollUntil(() => this.known !== undefined, POLL_INTERVAL_MS, clock, signal, ms);
    if (!(hadFile && isOld) && !await waitForList(BROKER_WAIT_MS)) {
      log.warn("waiting for the broker to learn whether the cluster has this database", { database: name });
      // The application would replace a lost database with an empty one.
      if (isOld) await waitForList(Infinity);
    }
    await retryBroker(() => this.startIfPossible(member), clock, signal);
    if (this.running.has(name)) this.hasFetched ||= !hadFile;
  }

  private async startEventually(member: SiteMember): Promise<void> {
    const { signal, options: { runtime: { clock } } } = this;
    const isUp = () => readProxyReport(findDatabase(this.main.dbPath, false))?.application === "up";
    // At first, the proxy's report is still that of the previous process.
    for (let isFirst = true; !this.registered.has(member.name) && !signal.aborted; isFirst = false) {
      try {
        await this.startAndRegister(member, !this.hasProxy || (!isFirst && isUp()));
        this.failures.delete(member.name);
      } catch (error) {
        if (!signal.aborted && !(error instanceof BrokerUnreachableError)) {
          this.failures.set(member.name, errorMessage(error));
        }
      }
      this.report();
      await sleepUnlessAborted(
        clock,
        this.failures.has(member.name) ? RETRY_INTERVAL_MS : FILE_POLL_INTERVAL_MS,
        signal,
      );
    }
  }

  async startCreated(): Promise<void> {
    const created = this.members.filter(({ dbPath }) => hasFile(dbPath));
    await Promise.all(created.map((member) => this.startAndRegister(member, true)));
  }

  async mustFetch(): Promise<boolean> {
    await this.adoptList(await DATABASES_KEY.get(this.broker!.registry));
    return this.lacksDatabase;
  }

  private async adoptList(names: readonly string[]): Promise<void> {
    const isListed = (name: string) => this.members.some((member) => member.name === name);
    const optional = names.every(isListed) ? [] : await OPTIONAL_DATABASES_KEY.get(this.broker!.registry);
    this.known = names.filter((name) => isListed(name) || !optional.includes(name));
  }

  private async startAndRegister(member: SiteMember, isRequired: boolean): Promise<void> {
    const { name } = member;
    await this.startIfPossible(member);
    if (!this.running.has(name) || this.registered.has(name) || this.broker === undefined) return;
    if (!await registerDatabase(this.broker.registry, name, isRequired)) return;
    this.registered.add(name);
    if (this.failures.delete(name)) this.report();
  }

  private async startIfPossible(member: SiteMember): Promise<void> {
    const { name, dbPath } = member;
    if (this.running.has(name)) return;
    const { create, readOnly } = this.options;
    const isNew = this.known !== undefined && !readOnly && (hasFile(dbPath) || create || member.create !== undefined);
    if (!this.starting.has(name) && (isNew || this.known?.includes(name) || (hasFile(dbPath) && wasMember(dbPath)))) {
      this.starting.set(name, this.startMember(member).finally(() => this.starting.delete(name)));
    }
    await this.starting.get(name);
  }

  private async startMember(member: SiteMember): Promise<void> {
    const { name } = member;
    this.signal.throwIfAborted();
    // Only a start is aborted. A running node is stopped, so that it publishes its pending changes.
    const startup = new AbortController();
    const abort = () => startup.abort(this.signal.reason);
    this.signal.addEventListener("abort", abort, { once: true });
    const node = await this.obtain(member, startup.signal).finally(() =>
      this.signal.removeEventListener("abort", abort)
    );
    let hooks: MemberHooks | undefined;
    try {
      node.writeLease.site.follow(this.main.writeLease.site, name);
      hooks = await member.attach?.(node);
    } catch (error) {
      node.writeLease.site.leave();
      await node.stop();
      throw error;
    }
    let broker: Broker | undefined;
    void node.joined.then((joined) => broker = joined);
    const store = buildMemberOptions(this.options, member).snapshots?.store;
    this.running.set(name, { name, node, hooks, store, broker: () => broker });
    this.lease!.add({ lease: node.writeLease, hooks });
    void node.failed.then(this.failure.resolve);
  }

  private async obtain(member: SiteMember, signal: AbortSignal): Promise<RunningNode> {
    const { name, dbPath } = member;
    const connect: NodeOptions["connect"] = async (place, signal) => {
      // The first report and the first snapshot already name the site.
      if (existsSync(place.folder) && existsSync(place.dbPath)) saveMain(place.dbPath, this.main.dbPath);
      if (this.broker === undefined) throw new BrokerUnreachableError("The site's main database is not connected yet.");
      const broker = await untilAborted(openMemberBroker(this.broker, name), signal);
      return { ...broker, close: () => Promise.resolve(this.running.get(name)?.onDisconnect?.()) };
    };
    const build = (more: Partial<NodeOptions> = {}) =>
      buildMemberOptions({ ...this.options, ...more, connect, signal }, member);
    if (hasFile(dbPath) && wasMember(dbPath) && (this.broker === undefined || isReplicated(dbPath))) {
      return await startNode(build());
    }
    const { registry } = this.broker!;
    const [known, defaultSchema] = await Promise.all([DATABASES_KEY.get(registry), SCHEMA_MODE_KEY.get(registry)]);
    if (known.includes(name)) return await startKnownMember(build());
    // A request may have created the database, and its confirmation promises that the broker has the rows.
    return await startNewMember(member, build({ defaultSchema, ...this.hasStarted && { backfill: true } }));
  }

  private followCluster({ registry }: Broker): Promise<void> {
    const { clock, log } = this.options.runtime;
    return runWatchLoop(registry, {
      keys: [DATABASES_KEY, OPTIONAL_DATABASES_KEY],
      signal: this.signal,
      poll: { clock, intervalMs: RETRY_INTERVAL_MS },
      handle: async () => {
        const names = await retryBroker(() => DATABASES_KEY.getWatched(registry), clock, this.signal);
        // A registry that was recreated gets the list back. One that an operator has emptied still has the key.
        const mayBeLost = names.length === 0 && this.registered.size > 0;
        await this.adoptList(mayBeLost ? await DATABASES_KEY.setIfAbsent(registry, [...this.registered]) : names);
        this.report();
      },
      onError: (error) => log.debug("failed to read the site's databases; will retry", { error: String(error) }),
    });
  }

  /** Returns what an operator must correct before this node has all of the site's databases. */
  private findProblem(): string | undefined {
    const unlisted = this.known?.filter((name) => !this.members.some((member) => member.name === name)) ?? [];
    if (unlisted.length === 0) return this.failures.values().next().value;
    return `the site also has ${
      unlisted.join(", ")
    }, which this node's command lacks. Add what is missing and restart ` +
      "the node, or remove a database from the site with `marmot forget NAME`.";
  }

  /** Returns the reason why this node must not write, other than those of its running databases. */
  private findObstacle(): Obstacle | undefined {
    const problem = this.findProblem();
    if (problem !== undefined) return lasting("not ready", problem);
    if (this.known === undefined) return temporary("this node is connecting. Try again.");
    const missing = this.known.find((name) => !this.running.has(name));
    return missing === undefined ? undefined : temporary(`this node is fetching ${missing}. Try again.`);
  }

  private report(): void {
    const { problems, writeLease } = this.main;
    const condition = problems.condition({ subject: "node", message: "a database of the site is not replicated" });
    const problem = this.findProblem();
    if (problem === undefined) condition.clear();
    else condition.raise(problem);
    const message = "waiting for the application to create a database";
    const waiting = problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
    const absent = this.members.filter(({ name, dbPath }) => !this.running.has(name) && !hasFile(dbPath));
    if (absent.length === 0 || !this.hasStarted) waiting.clear();
    else waiting.raise(`not created yet: ${absent.map(({ dbPath }) => dbPath).join(", ")}`);
    if (writeLease.waiters.size > 0) writeLease.session.wake();
  }

  private async stop(): Promise<void> {
    if (!this.shutdown.signal.aborted) {
      this.shutdown.abort(new MarmotError("The node was stopped.", EXIT.ok));
      const stops = this.members.map(({ name }) => {
        const { promise: disconnected, resolve } = Promise.withResolvers<void>();
        return { disconnected, stopped: this.stopMember(name, resolve).finally(resolve) };
      });
      const stopped = Promise.all(stops.map((stop) => stop.stopped));
      this.stopping = { disconnected: Promise.all(stops.map((stop) => stop.disconnected)), stopped };
    }
    await Promise.all([this.main.stop(), this.stopping!.stopped]);
  }

  private async stopMember(name: string, onDisconnect: () => void): Promise<void> {
    // Closing the connection ends the requests of an aborted start, whose error has gone to its caller.
    if (this.starting.has(name)) onDisconnect();
    await Promise.allSettled([this.starting.get(name)]);
    const member = this.running.get(name);
    if (member === undefined) return;
    member.onDisconnect = onDisconnect;
    await Promise.resolve(member.hooks?.stop()).finally(() => member.node.stop());
  }

  private buildNode(): Node {
    const { main } = this;
    const { dbPath, status, cursors, nodes, changes, problems } = main;
    const writeLease = this.lease ?? main.writeLease;
    return {
      get id() {
        return main.id;
      },
      ...{ dbPath, status, cursors, nodes, changes, problems, writeLease },
      failed: this.failure.promise,
      stop: () => this.stop(),
      withWriteLease: (action, options) => withWriteLease(writeLease, action, options?.signal),
      settled: async (signal) => {
        if (this.lease !== undefined) await untilAborted(this.lease.prepareConfirmation(), signal ?? this.signal);
        await Promise.all([main, ...this.runningMembers.map(({ node }) => node)].map((node) => node.settled(signal)));
      },
    };
  }
}
