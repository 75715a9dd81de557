/**
 * Runs a process's main node and the auxiliaries of its site, if any, and presents them as one node. Even a plain
 * sidecar pauses for maintenance, and must notice that its cluster has more databases. See docs/internals/site.md.
 */
import { monitorRedundancy } from "../cluster/broker_redundancy.ts";
import { untilAborted } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { ProxyReport } from "../core/proxy_report.ts";
import { type Node, type NodeHost, type NodeOptions, type RunningNode, startNode } from "../node/node.ts";
import type { ApplicationProcess } from "../replication/lease/application_start.ts";
import type { Obstacle } from "../replication/lease/obstacle.ts";
import { lasting, temporary } from "../replication/lease/obstacles.ts";
import { withWriteLease } from "../replication/lease/write_lease.ts";
import { saveAuxiliaries, type SiteLayout } from "../state/site_file.ts";
import { SiteRequirements } from "./requirements.ts";
import { markIfAlone } from "../cluster/node_directory.ts";
import { SitePause } from "./site_pause.ts";
import type { Departure } from "./departure.ts";
import { DatabaseLinks, recordLinkName } from "./database_links.ts";
import type { Auxiliary, AuxiliaryOptions, RunningAuxiliary, Site, SiteHost } from "./site_interface.ts";
import { hasFile } from "../state/data_directory.ts";

const WITNESS_MESSAGE = "running as a witness; this node has only a part of the site and takes no write lease";

export interface HostSettings extends Pick<SiteHost, "isMainNew"> {
  /** Present if there are auxiliaries. */
  readonly createSite: ((host: SiteHost) => Site) | undefined;
  readonly hasProxy: boolean;
  /** Present if this process supervises the application. The time is undefined while that is not running. */
  readonly application?: { readonly startedAt: number | undefined } | undefined;
  /** The node offers a broker and runs no application, so it may lack parts of the site. It then takes no lease. */
  readonly mayBeWitness?: boolean;
  /** Called once the main node has joined its cluster. */
  readonly onJoined?: (() => void) | undefined;
  readonly brokerFailed?: Promise<MarmotError> | undefined;
  /** Stops a node with the only broker after another node has taken over. */
  readonly takeovers?: { readonly failed: Promise<MarmotError>; findObstacle(): Obstacle | undefined } | undefined;
  /** Present if the node leaves its cluster at a stop. */
  readonly ephemeral?: { readonly departure: Departure; readonly forgetAfterMs: number } | undefined;
}

export class Host {
  /** The latest report of the proxy, if any. */
  proxyReport: ProxyReport | undefined;
  /** When the proxy began to report that the application is up. */
  private upSince: number | undefined;
  /** True if another process is waiting to continue as this node, which then does not leave. */
  private hasSuccessor = false;
  readonly pause: SitePause;
  readonly links: DatabaseLinks;
  /** Absent without auxiliaries. */
  site: Site | undefined;
  private diversion: string | undefined;
  private main!: RunningNode;
  private broker: Broker | undefined;
  private readonly requirements: SiteRequirements;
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
    private readonly settings: HostSettings,
  ) {
    this.signal = AbortSignal.any([options.signal, this.shutdown.signal]);
    this.pause = new SitePause(options.runtime, this.signal);
    this.links = new DatabaseLinks([options.dbPath, ...auxiliaries.flatMap(({ givenPath }) => givenPath ?? [])]);
    this.requirements = new SiteRequirements(options.dbPath, auxiliaries, options.restriction?.role);
  }

  get hasJoined(): boolean {
    return this.broker !== undefined;
  }

  /** True if a database or a directory of the site is not replicated here. */
  get lacksDatabase(): boolean {
    return this.findMissing() !== undefined || this.requirements.describeUnlisted() !== undefined;
  }

  get runningAuxiliaries(): readonly RunningAuxiliary[] {
    return this.site?.running ?? [];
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
    this.site = this.settings.createSite?.(this.buildSiteHost());
    void main.joined.then((broker) => this.followCluster(broker));
    void main.joined.then(this.settings.onJoined);
    try {
      saveAuxiliaries(main.dbPath, this.auxiliaries);
      // A main node that has joined during its start shares the connection before the auxiliaries ask for it.
      await Promise.race([main.joined, undefined]);
      await this.site?.startExisting();
    } catch (error) {
      await this.stop();
      throw error;
    }
    this.hasStarted = true;
    this.site?.startRemaining();
    const node = this.buildNode();
    void main.joined.then(({ registry }) => this.pause.follow(node, registry));
    return node;
  }

  get hasFailedToLeave(): boolean {
    return this.settings.ephemeral?.departure.hasFailed === true;
  }

  receiveProxyReport(report: ProxyReport): void {
    this.proxyReport = report;
    this.upSince = report.application === "up" ? this.upSince ?? this.options.runtime.clock.now() : undefined;
  }

  private findApplication(): ApplicationProcess | undefined {
    const { application, hasProxy } = this.settings;
    const startedAt = application?.startedAt;
    if (startedAt === undefined) return undefined;
    const upSince = hasProxy ? this.upSince : startedAt;
    return { startedAt, hasProxy, readyAt: upSince === undefined ? undefined : Math.max(startedAt, upSince) };
  }

  expectSuccessor(): void {
    this.hasSuccessor = true;
  }

  private get layout(): SiteLayout {
    const { options, auxiliaries, settings } = this;
    return { main: options.dbPath, auxiliaries, forgetAfterMs: settings.ephemeral?.forgetAfterMs };
  }

  private buildSiteHost(): SiteHost {
    const { main, auxiliaries, layout, requirements, pause, settings: { isMainNew, hasProxy } } = this;
    return {
      ...{ main, auxiliaries, layout, requirements, pause, isMainNew },
      options: { ...this.options, signal: this.signal },
      broker: () => this.broker,
      hasStarted: () => this.hasStarted,
      isApplicationUp: () => !hasProxy || this.proxyReport?.application === "up",
      findApplication: () => this.findApplication(),
      lacksDatabase: () => this.lacksDatabase,
      hasProblem: () => this.findProblem() !== undefined,
      report: () => this.report(),
      fail: this.failure.resolve,
    };
  }

  private followCluster(broker: Broker): Promise<void> {
    this.broker = broker;
    void monitorRedundancy(broker, this.main, { runtime: this.options.runtime, signal: this.signal });
    void markIfAlone(broker.registry, this.main, { runtime: this.options.runtime, signal: this.signal });
    void recordLinkName(broker.registry, this.options.dbPath, this.options.runtime, this.signal);
    return this.requirements.follow(broker.registry, {
      runtime: this.options.runtime,
      signal: this.signal,
      listRegistered: () => this.site?.registered ?? [],
      onRead: () => this.report(),
    });
  }

  /** Returns what an operator must correct before this node has the whole site. */
  private findProblem(): string | undefined {
    if (this.findDiversion() !== undefined) return `${this.diversion}. Stop the application, and restore the link.`;
    const unlisted = this.isWitness ? undefined : this.requirements.describeUnlisted();
    return unlisted ?? this.site?.failure;
  }

  private findMissing(): string | undefined {
    return this.requirements.databases?.find((name) => !this.runningAuxiliaries.some((one) => one.name === name));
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
      // Both checks begin once the main node has started.
      findObstacle: () => this.main && (this.settings.takeovers?.findObstacle() ?? this.findObstacle()),
      findDiversion: () => this.main && this.findDiversion(),
      findApplication: () => this.findApplication(),
      beforeDisconnect: async () => {
        await this.site?.waitUntilSent();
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
    this.auxiliariesStopped ??= this.site?.stop();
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
    if (this.site !== undefined) await untilAborted(this.site.lease.prepareConfirmation(), signal ?? this.signal);
    const nodes = [this.main, ...this.runningAuxiliaries.map(({ node }) => node)];
    await Promise.all(nodes.map((node) => node.settled(signal)));
  }

  private buildNode(): Node {
    const { main } = this;
    const { dbPath, status, cursors, nodes, changes, problems } = main;
    const writeLease = this.site?.lease ?? main.writeLease;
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
