/** Runs one node for each auxiliary, on the main node's broker connection. See docs/internals/site.md. */
import { sleepUnlessAborted } from "../../core/async.ts";
import { BrokerUnreachableError, errorMessage } from "../../core/errors.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import { type LateAuxiliaries, SiteLease } from "./site_lease.ts";
import { AuxiliaryRunner } from "./auxiliary_runner.ts";
import { wasAuxiliary } from "./auxiliary.ts";
import { IncompleteCommandError } from "../../host/requirements.ts";
import type { Auxiliary, RunningAuxiliary, Site, SiteHost } from "../../host/site_interface.ts";
import { hasFile } from "../../state/data_directory.ts";

const POLL_INTERVAL_MS = 100;
/** How often to look for a database that the application has yet to create. */
const FILE_POLL_INTERVAL_MS = 500;
const RETRY_INTERVAL_MS = 5_000;
/** Without a broker, the application starts after this time even if it is unknown whether a database is new. */
const BROKER_WAIT_MS = 10_000;

export function createSite(host: SiteHost): Site {
  return new RunningSite(host);
}

export class RunningSite implements Site, LateAuxiliaries {
  readonly lease: SiteLease;
  private readonly runners: readonly AuxiliaryRunner[];
  /** The reasons why auxiliaries have not reached their next state, if an operator must correct them. */
  private readonly failures = new Map<AuxiliaryRunner, string>();

  constructor(private readonly host: SiteHost) {
    this.lease = new SiteLease(host.main.writeLease, this);
    this.runners = host.auxiliaries.map((auxiliary) => new AuxiliaryRunner(auxiliary, host, this.lease));
  }

  get isComplete(): boolean {
    return this.runners.every(({ isRegistered }) => isRegistered);
  }

  get hasFetched(): boolean {
    return this.runners.some(({ wasFetched }) => wasFetched);
  }

  get running(): RunningAuxiliary[] {
    return this.runners.flatMap(({ running }) => running ?? []);
  }

  get registered(): Auxiliary[] {
    return this.runners.filter(({ isRegistered }) => isRegistered).map(({ auxiliary }) => auxiliary);
  }

  get failure(): string | undefined {
    return this.runners.map((runner) => this.failures.get(runner)).find((failure) => failure !== undefined);
  }

  async startExisting(): Promise<void> {
    await Promise.all(this.runners.map((runner) => this.startInitially(runner)));
  }

  startRemaining(): void {
    for (const runner of this.runners) void this.startEventually(runner);
  }

  async stop(): Promise<void> {
    await Promise.all(this.runners.map((runner) => runner.stop()));
  }

  async waitUntilSent(): Promise<void> {
    await Promise.all(this.runners.map(({ hasSentAll }) => hasSentAll));
  }

  private async startInitially(runner: AuxiliaryRunner): Promise<void> {
    const { requirements, isMainNew, options: { signal, runtime: { clock, log } } } = this.host;
    const { dbPath, name } = runner.auxiliary;
    const isOld = wasAuxiliary(dbPath);
    const canStartOffline = isOld && hasFile(dbPath) && !isMainNew;
    const waitForList = (ms: number) =>
      pollUntil(() => requirements.databases !== undefined, POLL_INTERVAL_MS, clock, signal, ms);
    if (!canStartOffline && !await waitForList(BROKER_WAIT_MS)) {
      log.warn("waiting for the broker to learn whether the cluster has this database", { database: name });
      // The application would replace a lost database with an empty one, or use that of a previous cluster.
      if (isOld) await waitForList(Infinity);
    }
    await retryBroker(() => runner.start(), clock, signal);
    // Otherwise the first request would hold the site's lease while a large database is stored in the broker.
    if (!isOld && !requirements.databases?.includes(name)) await this.tryToAdvance(runner, false);
  }

  private async startEventually(runner: AuxiliaryRunner): Promise<void> {
    const { signal, runtime: { clock } } = this.host.options;
    while (!runner.isRegistered && !signal.aborted) {
      // A database that a maintenance command creates must stay an ordinary file until that has ended.
      if (!this.host.pause.hasSavedDatabases) {
        await this.tryToAdvance(runner, this.host.isApplicationUp());
      }
      this.host.report();
      await sleepUnlessAborted(clock, this.host.hasProblem() ? RETRY_INTERVAL_MS : FILE_POLL_INTERVAL_MS, signal);
    }
  }

  /** Like `advance`, but records a failure, unless it is one that the node reports anyway. */
  private async tryToAdvance(runner: AuxiliaryRunner, isRequired: boolean): Promise<void> {
    try {
      await this.advance(runner, isRequired);
    } catch (error) {
      const isReported = error instanceof BrokerUnreachableError || error instanceof IncompleteCommandError;
      if (!isReported && !this.host.options.signal.aborted) this.failures.set(runner, errorMessage(error));
    }
  }

  private async advance(runner: AuxiliaryRunner, isRequired: boolean): Promise<void> {
    await runner.start();
    await runner.register(isRequired);
    if (this.failures.delete(runner)) this.host.report();
  }

  async startCreated(): Promise<void> {
    const created = this.runners.filter(({ auxiliary }) => hasFile(auxiliary.dbPath));
    await Promise.all(created.map((runner) => this.advance(runner, true)));
  }

  async mustFetch(): Promise<boolean> {
    await this.host.requirements.refresh(this.host.broker()!.registry);
    return this.host.lacksDatabase();
  }
}
