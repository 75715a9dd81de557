/**
 * Runs one node for each database of a site, on the broker connection of the main one, and presents them as one node.
 * A node with a single database is a site too, because the cluster may have more. See docs/internals/site.md.
 */
import { monitorRedundancy } from "../cluster/broker_redundancy.ts";
import { sleepUnlessAborted, untilAborted } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import { BrokerUnreachableError, errorMessage, EXIT, MarmotError } from "../core/errors.ts";
import type { ProxyReport } from "../core/proxy_report.ts";
import { pollUntil, retryBroker } from "../core/retry.ts";
import { type Node, type NodeHost, type NodeOptions, type RunningNode, startNode } from "../node/node.ts";
import { type LateAuxiliaries, SiteLease } from "../parts/site/site_lease.ts";
import type { Obstacle } from "../replication/lease/obstacle.ts";
import { lasting, temporary } from "../replication/lease/obstacles.ts";
import { withWriteLease } from "../replication/lease/write_lease.ts";
import { saveAuxiliaries, type SiteLayout } from "../state/site_file.ts";
import { recordLinkName } from "../parts/site/main_name.ts";
import { type AuxiliaryContext, AuxiliaryRunner, type RunningAuxiliary } from "../parts/site/auxiliary_runner.ts";
import { type Auxiliary, type AuxiliaryOptions, hasFile, wasAuxiliary } from "../parts/site/auxiliary.ts";
import { IncompleteCommandError, SiteRequirements } from "./requirements.ts";
import { SiteConnection } from "../parts/site/connection.ts";
import { markIfAlone } from "../cluster/node_directory.ts";
import { SitePause } from "./site_pause.ts";
import type { Departure } from "./departure.ts";
import { DatabaseLinks } from "./database_links.ts";

const POLL_INTERVAL_MS = 100;
/** How often to look for a database that the application has yet to create. */
const FILE_POLL_INTERVAL_MS = 500;
const RETRY_INTERVAL_MS = 5_000;
/** Without a broker, the application starts after this time even if it is unknown whether a database is new. */
const BROKER_WAIT_MS = 10_000;
const WITNESS_MESSAGE = "running as a witness; this node has only a part of the site and takes no write lease";

export interface SiteSettings extends Pick<AuxiliaryContext, "isMainNew"> {
  readonly hasProxy: boolean;
  /** The node offers a broker and runs no application, so it may lack parts of the site. It then takes no lease. */
  readonly mayBeWitness?: boolean;
  readonly brokerFailed?: Promise<MarmotError> | undefined;
  /** Stops a node with the only broker after another node has taken over. */
  readonly takeovers?: { readonly failed: Promise<MarmotError>; findObstacle(): Obstacle | undefined } | undefined;
  /** Present if the node leaves its cluster at a stop. */
  readonly ephemeral?: { readonly departure: Departure; readonly forgetAfterMs: number } | undefined;
}

export class Site implements LateAuxiliaries {
  /** The latest report of the proxy, if any. */
  proxyReport: ProxyReport | undefined;
  /** True if another process is waiting to continue as this node, which then does not leave. */
  hasSuccessor = false;
  readonly pause: SitePause;
  readonly links: DatabaseLinks;
  private diversion: string | undefined;
  private main!: RunningNode;
  private lease: SiteLease | undefined;
  private readonly connection = new SiteConnection();
  private readonly requirements: SiteRequirements;
  private runners: readonly AuxiliaryRunner[] = [];
  private readonly failure = Promise.withResolvers<MarmotError>();
  private readonly shutdown = new AbortController();
  private readonly signal: AbortSignal;
  private hasStarted = false;
  private hasFailed = false;
  private isWitness = false;
  private leaving: Promise<void> | undefined;
  private auxiliariesStopped: Promise<unknown> | undefined;

  constructor(
    private readonly options: AuxiliaryOptions,
    readonly auxiliaries: readonly Auxiliary[],
    private readonly settings: SiteSettings,
  ) {
    this.signal = AbortSignal.any([options.signal, this.shutdown.signal]);
    this.pause = new SitePause(options.runtime, this.signal);
    this.links = new DatabaseLinks([options.dbPath, ...auxiliaries.flatMap(({ givenPath }) => givenPath ?? [])]);
    this.requirements = new SiteRequirements(options.dbPath, auxiliaries);
  }

  get isComplete(): boolean {
    return this.runners.every(({ isRegistered }) => isRegistered);
  }

  get hasJoined(): boolean {
    return this.connection.broker !== undefined;
  }

  /** True if a database was missing, so that it may still be catching up. */
  get hasFetched(): boolean {
    return this.runners.some(({ wasFetched }) => wasFetched);
  }

  /** True if a database or a directory of the site is not replicated here. */
  get lacksDatabase(): boolean {
    return this.findMissing() !== undefined || this.requirements.describeUnlisted() !== undefined;
  }

  get runningAuxiliaries(): RunningAuxiliary[] {
    return this.runners.flatMap(({ running }) => running ?? []);
  }

  /** See `Replication.suspend`. */
  suspend(dbPath: string): () => void {
    const node = [this.main, ...this.runningAuxiliaries.map(({ node }) => node)].find((node) => node.dbPath === dbPath);
    if (node === undefined) throw new Error(`Cannot pause the site: ${dbPath} is not replicated yet. Try again.`);
    return node.suspend();
  }

  /** Returns the reason if a configured path leads to another file than the replicated one, and reports it. */
  findDiversion(): string | undefined {
    const previous = this.diversion;
    this.diversion = this.pause.hasSavedDatabases ? undefined : this.links.findProblem();
    if (this.diversion !== previous) this.report();
    return this.diversion;
  }

  /** Starts the main node with these options, and then the auxiliaries that exist. @throws MarmotError */
  async start(options: NodeOptions, stopBroker: () => Promise<void>): Promise<Node> {
    const main = this.main = await startNode(options, this.buildMainHost(stopBroker));
    void this.failure.promise.then(() => this.hasFailed = true);
    void main.failed.then(this.failure.resolve);
    void this.settings.brokerFailed?.then(this.failure.resolve);
    void this.settings.takeovers?.failed.then(this.failure.resolve);
    main.writeLease.site.findOwnObstacle = () => this.settings.takeovers?.findObstacle() ?? this.findObstacle();
    main.writeLease.findDiversion = () => this.findDiversion();
    if (this.auxiliaries.length > 0) this.lease = new SiteLease(main.writeLease, this);
    this.runners = this.auxiliaries.map((auxiliary) => this.createRunner(auxiliary));
    void main.joined.then((broker) => this.followCluster(broker));
    try {
      saveAuxiliaries(main.dbPath, this.auxiliaries);
      // A main node that has joined during its start shares the connection before the auxiliaries ask for it.
      await Promise.race([main.joined, undefined]);
      await Promise.all(this.runners.map((runner) => this.startInitially(runner)));
    } catch (error) {
      await this.stop();
      throw error;
    }
    this.hasStarted = true;
    for (const runner of this.runners) void this.startEventually(runner);
    const node = this.buildNode();
    void main.joined.then(({ registry }) => this.pause.follow(node, registry));
    return node;
  }

  get hasFailedToLeave(): boolean {
    return this.settings.ephemeral?.departure.hasFailed === true;
  }

  private get layout(): SiteLayout {
    const { options, auxiliaries, settings } = this;
    return { main: options.dbPath, auxiliaries, forgetAfterMs: settings.ephemeral?.forgetAfterMs };
  }

  private createRunner(auxiliary: Auxiliary): AuxiliaryRunner {
    return new AuxiliaryRunner(auxiliary, {
      main: this.main,
      layout: { ...this.layout, main: this.main.dbPath, named: auxiliary },
      options: { ...this.options, signal: this.signal },
      requirements: this.requirements,
      isMainNew: this.settings.isMainNew,
      connection: this.connection,
      hasStarted: () => this.hasStarted,
      onRunning: ({ node, hooks }) => {
        node.problems.sharesBroker = true;
        this.lease!.add({ lease: node.writeLease, hooks });
        void node.failed.then(this.failure.resolve);
      },
    });
  }

  private async startInitially(runner: AuxiliaryRunner): Promise<void> {
    const { signal, requirements, options: { runtime: { clock, log } } } = this;
    const { dbPath, name } = runner.auxiliary;
    const isOld = wasAuxiliary(dbPath);
    const canStartOffline = isOld && hasFile(dbPath) && !this.settings.isMainNew;
    const waitForList = (ms: number) =>
      pollUntil(() => requirements.databases !== undefined, POLL_INTERVAL_MS, clock, signal, ms);
    if (!canStartOffline && !await waitForList(BROKER_WAIT_MS)) {
      log.warn("waiting for the broker to learn whether the cluster has this database", { database: name });
      // The application would replace a lost database with an empty one, or use that of a previous cluster.
      if (isOld) await waitForList(Infinity);
    }
    await retryBroker(() => runner.start(), clock, signal);
    // Otherwise the first request would hold the site's lease while a large database is stored in the broker.
    if (!isOld && !requirements.databases?.includes(name)) await this.tryToAdvance(runner, () => false);
  }

  private async startEventually(runner: AuxiliaryRunner): Promise<void> {
    const { signal, settings: { hasProxy }, options: { runtime: { clock } } } = this;
    while (!runner.isRegistered && !signal.aborted) {
      // A database that a maintenance command creates must stay an ordinary file until that has ended.
      if (!this.pause.hasSavedDatabases) {
        await this.tryToAdvance(runner, () => !hasProxy || this.proxyReport?.application === "up");
      }
      this.report();
      const hasProblem = this.findProblem() !== undefined;
      await sleepUnlessAborted(clock, hasProblem ? RETRY_INTERVAL_MS : FILE_POLL_INTERVAL_MS, signal);
    }
  }

  /** Like `advance`, but records a failure, unless it is one that the node reports anyway. */
  private async tryToAdvance(runner: AuxiliaryRunner, isRequired: () => boolean): Promise<void> {
    try {
      await this.advance(runner, isRequired());
    } catch (error) {
      const isReported = error instanceof BrokerUnreachableError || error instanceof IncompleteCommandError;
      if (!isReported && !this.signal.aborted) runner.failure = errorMessage(error);
    }
  }

  private async advance(runner: AuxiliaryRunner, isRequired: boolean): Promise<void> {
    await runner.start();
    await runner.register(isRequired);
    if (runner.failure === undefined) return;
    runner.failure = undefined;
    this.report();
  }

  async startCreated(): Promise<void> {
    const created = this.runners.filter(({ auxiliary }) => hasFile(auxiliary.dbPath));
    await Promise.all(created.map((runner) => this.advance(runner, true)));
  }

  async mustFetch(): Promise<boolean> {
    await this.requirements.refresh(this.connection.broker!.registry);
    return this.lacksDatabase;
  }

  private followCluster(broker: Broker): Promise<void> {
    this.connection.broker = broker;
    void monitorRedundancy(broker, this.main, { runtime: this.options.runtime, signal: this.signal });
    void markIfAlone(broker.registry, this.main, { runtime: this.options.runtime, signal: this.signal });
    void recordLinkName(broker.registry, this.options.dbPath, this.options.runtime, this.signal);
    return this.requirements.follow(broker.registry, {
      runtime: this.options.runtime,
      signal: this.signal,
      listRegistered: () => this.runners.filter(({ isRegistered }) => isRegistered).map(({ auxiliary }) => auxiliary),
      onRead: () => this.report(),
    });
  }

  /** Returns what an operator must correct before this node has the whole site. */
  private findProblem(): string | undefined {
    if (this.findDiversion() !== undefined) return `${this.diversion}. Stop the application, and restore the link.`;
    const unlisted = this.isWitness ? undefined : this.requirements.describeUnlisted();
    return unlisted ?? this.runners.find(({ failure }) => failure !== undefined)?.failure;
  }

  private findMissing(): string | undefined {
    return this.requirements.databases?.find((name) => !this.runners.some(({ running }) => running?.name === name));
  }

  /** Returns the reason why this node must not write, other than those of its running databases. */
  private findObstacle(): Obstacle | undefined {
    const unlisted = this.requirements.describeUnlisted();
    if (unlisted !== undefined) return lasting("incomplete", unlisted);
    const problem = this.findProblem();
    if (problem !== undefined) return lasting("not ready", problem);
    if (this.requirements.databases === undefined) return temporary("this node is connecting. Try again.");
    const missing = this.findMissing();
    return missing === undefined ? undefined : temporary(`this node is fetching ${missing}. Try again.`);
  }

  private report(): void {
    const { problems, writeLease } = this.main;
    const condition = problems.condition({ subject: "node", message: "a part of the site is not replicated" });
    const isWitness = this.settings.mayBeWitness === true && this.requirements.lacksOnlyAbsentParts();
    if (isWitness && !this.isWitness) this.options.runtime.log.info(WITNESS_MESSAGE);
    this.isWitness = isWitness;
    const problem = this.findProblem();
    if (problem === undefined) condition.clear();
    else condition.raise(problem, {}, "incomplete_site");
    const message = "waiting for the application to create a database";
    const waiting = problems.condition({ subject: "node", message, level: "warn", warnsOnly: true });
    const absent = this.auxiliaries.filter(({ name, dbPath }) =>
      !this.requirements.databases?.includes(name) && !hasFile(dbPath)
    );
    if (absent.length === 0 || !this.hasStarted) waiting.clear();
    else waiting.raise(`not created yet: ${absent.map(({ dbPath }) => dbPath).join(", ")}`);
    if (writeLease.waiters.size > 0) writeLease.session.wake();
  }

  /**
   * Defines the order of shutdown. All nodes publish their last changes at the same time. Then the connection closes,
   * which ends their outstanding requests. Then they close their databases, and the embedded broker stops.
   */
  private buildMainHost(stopBroker: () => Promise<void>): NodeHost {
    return {
      site: this.layout,
      beforeDisconnect: async () => {
        await Promise.all(this.runners.map(({ hasSentAll }) => hasSentAll));
        await this.settings.ephemeral?.departure.finish();
      },
      beforeUnlock: async () => {
        try {
          await this.auxiliariesStopped;
        } finally {
          await stopBroker();
        }
      },
    };
  }

  private async stop(): Promise<void> {
    this.shutdown.abort(new MarmotError("The node was stopped.", EXIT.ok));
    this.auxiliariesStopped ??= Promise.all(this.runners.map((runner) => runner.stop()));
    await Promise.all([this.main.stop(), this.auxiliariesStopped]);
  }

  /** A node that has failed stays a member, because its service manager starts it again. */
  private async leaveAndStop(): Promise<void> {
    const { departure } = this.settings.ephemeral ?? {};
    if (departure !== undefined && !this.hasFailed && !this.hasSuccessor) {
      const nodes = [...this.runningAuxiliaries.map(({ node }) => node), this.main];
      await departure.prepare(nodes, (signal) => this.settled(signal), this.options.snapshots !== undefined);
    }
    await this.stop();
  }

  private async settled(signal?: AbortSignal): Promise<void> {
    if (this.lease !== undefined) await untilAborted(this.lease.prepareConfirmation(), signal ?? this.signal);
    const nodes = [this.main, ...this.runningAuxiliaries.map(({ node }) => node)];
    await Promise.all(nodes.map((node) => node.settled(signal)));
  }

  private buildNode(): Node {
    const { main } = this;
    const { dbPath, status, cursors, nodes, changes, problems } = main;
    const writeLease = this.lease ?? main.writeLease;
    return {
      get id() {
        return main.id;
      },
      get contestedRows() {
        return main.contestedRows;
      },
      ...{ dbPath, status, cursors, nodes, changes, problems, writeLease },
      failed: this.failure.promise,
      stop: () => this.leaving ??= this.leaveAndStop(),
      withWriteLease: (action, options) => withWriteLease(writeLease, action, options?.signal),
      settled: (signal) => this.settled(signal),
      inSync: async (signal) => {
        if (this.auxiliaries.length > 0) await this.settled(signal);
        await main.inSync(signal);
      },
    };
  }
}
