/** `marmot --db-path FILE` and `marmot run`: runs a node until it is stopped or its application exits. */
import { existsSync } from "node:fs";
import { sleepUnlessAborted } from "../../core/async.ts";
import { EXIT, type MarmotError } from "../../core/errors.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import type { HttpServer } from "../../http/server.ts";
import type { Broker } from "../../core/broker_interface.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";
import { NEVER, pollUntil, retryBroker } from "../../core/retry.ts";
import { createServiceManager } from "../../runtime/systemd.ts";
import { runMemoryTrimmer } from "../../runtime/memory_trimmer.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { listStartedAuxiliaries } from "../../state/site_file.ts";
import { readStatus, readStatusFile } from "../../state/status.ts";
import { summarizeFindings } from "../commands/status.ts";
import type { Application } from "./application.ts";
import { type StartedNode, startFromConfig, type StartRequest } from "../../app/start.ts";
import { logFrequentConnections } from "../../doctor/connection_check.ts";
import { resolveHttpOptions } from "../../app/resolve_config.ts";
import type { ChannelServer } from "../../channel/server.ts";
import { runWhileHeld } from "./lock.ts";
import type { GracePeriod } from "./grace_period.ts";
import { openChannel } from "./channel.ts";
import { checkRelease, reloadError, Restarter } from "./restarter.ts";
import { isLocked, type LocalNode, type Replicator, Standby, startOrStandBy } from "./standby.ts";
import { CommandLease, lacksMigration, waitUntilCaughtUp } from "./once.ts";
import { loadProxy, loadSite, type Proxy } from "../../app/parts.ts";

/**
 * How long to wait for the final changes to be published after a signal. `docker stop` kills the process after ten
 * seconds.
 */
const SIGNAL_DRAIN_TIMEOUT_MS = 6_000;
/** How long the application's start is delayed while a new database catches up. */
const CATCH_UP_TIMEOUT_MS = 60_000;
/** How long to wait for the final changes to be published after the application exits without a signal. */
const DRAIN_TIMEOUT_MS = 60_000;
/** How long a node without an application waits for the requests of another process. Its own time is short. */
const BRIEF_DRAIN_MS = 1_000;
/** How long running requests delay the application's stop signal, or the exit after its crash. */
const REQUEST_GRACE_MS = 5_000;
const POLL_INTERVAL_MS = 100;
/** How long a start waits to learn of a maintenance. Reads must not depend on the broker. */
const MAINTENANCE_CHECK_MS = 3_000;
const MAINTENANCE_POLL_MS = 5;
const READY_INTERVAL_MS = 500;

interface RunOptions
  extends Pick<StartRequest, "given" | "reconfigure" | "overrides" | "auxiliaries" | "isSite" | "joinCommand"> {
  readonly dbPath: string;
  readonly log: Log;
  readonly stop: AbortSignal;
  readonly grace: GracePeriod;
  /** The application to run as a child process. Without `restart`, the node stops when it exits. */
  readonly application: Application | undefined;
  readonly restart: boolean;
  /** Run the application on only one of the nodes that start it concurrently. */
  readonly once: boolean;
  /** Run the application only while this node holds the write lease. */
  readonly exclusive: boolean;
  /** How long to wait for running requests before stopping. */
  readonly drainMs: number;
  /** The database did not exist at startup, so it is fetched from the cluster. */
  readonly isNew: boolean;
}

interface Replica extends Pick<StartedNode, "broker"> {
  readonly node: Replicator;
  readonly wasRestored?: boolean;
}

/** What this process serves besides replication. It has no channel while another process runs the node. */
interface Services {
  proxy?: Proxy | undefined;
  channel?: ChannelServer | undefined;
  restarter?: Restarter;
}

/**
 * Starts a node and returns the exit code once it has stopped, whether on request or after a fatal error.
 * @throws MarmotError if the node cannot start
 */
export async function runNode(options: RunOptions): Promise<number> {
  const { given, dbPath, log, stop, application } = options;
  if (stop.aborted) return EXIT.ok;
  const runtime = systemRuntime(log);
  void runMemoryTrimmer(runtime.clock, stop);
  const isFirstStart = !existsSync(dbPath) || readStatusFile(findDatabase(dbPath, false)) === undefined;
  // The process that this one replaces may still be listening on the address.
  const waitsForAddress = application !== undefined && isLocked(dbPath);
  const http = await startConfiguredHttp(given, waitsForAddress ? runtime : undefined);
  const services: Services = {};
  const start = async (signal: AbortSignal): Promise<LocalNode> => {
    const started = await startNode(options, runtime, signal);
    http?.attachNode(started);
    services.channel = await openChannel(started, runtime, () => reload(services, options, started, runtime));
    await followMaintenance(started, services, options, runtime);
    if (options.isSite || given.config.proxy !== undefined) {
      await (await loadSite()).watchForStrayWrites(started, given.config.files, runtime, stop);
      const others = started.host?.auxiliaries.filter(({ kind }) => kind === "application") ?? [];
      void logFrequentConnections([started.node, ...others].map(({ dbPath }) => dbPath), runtime, stop);
    }
    const drainMs = application === undefined ? BRIEF_DRAIN_MS : options.drainMs;
    return { ...started, node: closeChannelOnStop(started, services.channel, drainMs) };
  };
  let started: LocalNode | Standby | undefined;
  try {
    started = application === undefined ? await start(stop) : await startOrStandBy(dbPath, start, runtime, stop);
    if (!options.once && given.config.proxy !== undefined) {
      const { startConfiguredProxy } = await loadProxy();
      const isStandby = options.exclusive;
      services.proxy = await startConfiguredProxy(given.config, dbPath, { isStandby, waitsForAddress }, log);
    }
    if (isFirstStart && !(started instanceof Standby)) await logFindings(options);
    const code = started instanceof Standby
      ? await runOnStandby(started, http, services, options, runtime)
      : await runUntilStopped(started, services, options, runtime);
    return code === EXIT.ok && started.host?.hasFailedToLeave ? EXIT.failure : code;
  } catch (error) {
    if (stop.aborted && started === undefined) return EXIT.ok;
    if (!(started instanceof Standby)) await started?.node.stop();
    throw error;
  } finally {
    await started?.close();
    await services.proxy?.close();
    await http?.close();
  }
}

async function reload(
  { restarter }: Services,
  { application, restart }: RunOptions,
  started: StartedNode,
  { clock }: Runtime,
): Promise<boolean> {
  const { host } = started;
  if (host?.pause.isPaused) throw reloadError("the site is paused for maintenance, and restarts it afterwards");
  if (restarter !== undefined) {
    const isReloaded = await restarter.reload();
    // The next machine of a deploy would otherwise repeat a migration that the new process has run at its start.
    await pollUntil(() => !isPublishingMigration(started), POLL_INTERVAL_MS, clock, NEVER, DRAIN_TIMEOUT_MS);
    return isReloaded;
  }
  if (application === undefined) throw reloadError("this node was started without a command");
  throw reloadError(restart ? "the node is still starting. Try again" : "the node was started without --restart");
}

function isPublishingMigration({ node, host }: StartedNode): boolean {
  return [node, ...host?.runningAuxiliaries.map(({ node }) => node) ?? []].some((one) => {
    const { migration } = one.status();
    return migration?.node === one.id && migration.phase !== "blocked";
  });
}

/** Lets a maintenance stop the services, and keeps the application from starting in the middle of one. */
async function followMaintenance(
  { host }: StartedNode,
  services: Services,
  { application, exclusive, once, restart }: RunOptions,
  { clock, log }: Runtime,
): Promise<void> {
  // An exclusive application is stopped through the channel, because it must also release the lease.
  const supervised = exclusive || once ? undefined : application;
  if (host?.hasJoined) {
    await pollUntil(() => host.pause.isKnown, MAINTENANCE_POLL_MS, clock, NEVER, MAINTENANCE_CHECK_MS);
  }
  /** Set if the release is to be checked. An application that was down may be one that its operator starts later. */
  let check: AbortController | undefined;
  await host?.pause.attach({
    async pause() {
      check?.abort();
      const isExpected = supervised !== undefined || (!exclusive && host.proxyReport?.application === "up");
      check = isExpected && services.proxy !== undefined ? new AbortController() : undefined;
      if (check !== undefined) await services.proxy!.call("beginReload");
      await services.proxy?.call("holdForMaintenance");
      await Promise.all([supervised?.pause(), services.channel?.pause()]);
    },
    async resume() {
      void services.proxy?.call(restart ? "expectProcess" : "releaseRequests");
      services.channel?.resume();
      supervised?.resume();
      if (check === undefined) return undefined;
      const signal = AbortSignal.any([check.signal, host.pause.signal]);
      const reason = await checkRelease(services.proxy!, clock, signal);
      if (signal.aborted) return "was stopped again before it had been checked";
      if (reason !== undefined) log.error("the application fails after the maintenance", { reason });
      return reason;
    },
  });
}

/** The balancer keeps a node whose address another process takes over. */
async function stopServing({ proxy, channel }: Services, isExclusive: boolean, drainMs: number): Promise<void> {
  if (!channel?.hasSuccessor) await proxy?.call(isExclusive ? "leaveToStandbys" : "leaveBalancer");
  await proxy?.drain(drainMs);
}

/** A successor on the same volume publishes the changes, and an ephemeral node waits for them as it leaves. */
function startGracePeriod({ channel }: Services, { grace, given }: RunOptions): void {
  if (!channel?.hasSuccessor && !given.config.ephemeral) grace.start();
}

/** During a rolling deploy, the next process has requests running under this node's lease. They finish first. */
function closeChannelOnStop(
  { node, host }: StartedNode,
  channel: ChannelServer | undefined,
  drainMs: number,
): Replicator {
  const stop = async () => {
    if (channel?.hasSuccessor) host?.expectSuccessor();
    await channel?.close(AbortSignal.timeout(drainMs));
    await node.stop();
  };
  let stopping: Promise<void> | undefined;
  const { dbPath, failed } = node;
  return {
    dbPath,
    failed,
    status: () => node.status(),
    settled: (signal) => node.settled(signal),
    stop: () => stopping ??= stop(),
  };
}

async function startConfiguredHttp(
  config: EffectiveConfig,
  waitContext: Runtime | undefined,
): Promise<HttpServer | undefined> {
  const options = resolveHttpOptions(config);
  return options && await (await import("../../http/server.ts")).startHttp(options, waitContext);
}

/** `stop` aborts only the startup. A running node is stopped gracefully so that it can publish its pending changes. */
async function startNode(
  { given, reconfigure, overrides, auxiliaries, isSite, joinCommand, once, application }: RunOptions,
  runtime: Runtime,
  stop: AbortSignal,
): Promise<StartedNode> {
  stop.throwIfAborted();
  const starting = new AbortController();
  const abortStartup = () => starting.abort(stop.reason);
  stop.addEventListener("abort", abortStartup, { once: true });
  try {
    return await startFromConfig({
      given,
      reconfigure,
      overrides,
      auxiliaries,
      isSite,
      joinCommand,
      isTransient: once,
      runsAlone: application === undefined,
      application: once ? undefined : application,
      recoverMissingDatabase: true,
      runtime,
      signal: starting.signal,
    });
  } finally {
    stop.removeEventListener("abort", abortStartup);
  }
}

async function runOnStandby(
  standby: Standby,
  http: HttpServer | undefined,
  services: Services,
  options: RunOptions,
  runtime: Runtime,
): Promise<number> {
  http?.attachStandby({ dbPath: standby.dbPath, clock: runtime.clock });
  if (options.once) await standby.connect(options.given, options.stop);
  return await runUntilStopped(
    { node: standby, broker: () => standby.broker },
    services,
    { ...options, isNew: false },
    runtime,
  );
}

/** Logs a summary of `marmot doctor`, so that a new user learns about risks before a second node writes. */
async function logFindings({ dbPath, given, log }: RunOptions): Promise<void> {
  const { summary, hasErrors } = await summarizeFindings(dbPath, given.config);
  if (summary !== undefined) log[hasErrors ? "warn" : "info"](`checked the database: ${summary}`);
}

async function runUntilStopped(
  { node, broker, wasRestored }: Replica,
  services: Services,
  options: RunOptions,
  runtime: Runtime,
): Promise<number> {
  const { dbPath, log, stop, application, once, isNew } = options;
  const { proxy } = services;
  const service = createServiceManager(log);
  if (service.isListening && proxy !== undefined && application !== undefined && !options.exclusive) {
    void waitUntilUp(proxy, runtime, stop).then((isUp) => isUp && service.ready(`Serving ${node.dbPath}`));
  } else service.ready(`Capturing ${node.dbPath}`);
  if (once) return await runOnce({ application: application!, node, broker, runtime });
  if (application !== undefined) {
    if (isNew || wasRestored || await lacksMigration(node.dbPath, broker(), runtime, stop)) {
      await waitForInitialSync(node, broker, runtime, stop);
    }
    if (!stop.aborted) return await runWithApplication(application, node, services, options, runtime);
  }
  const failure = await Promise.race([waitForAbort(stop), node.failed, ...proxy ? [proxy.failed] : []]);
  service.stopping();
  if (failure !== undefined) log.error(failure.message);
  await stopServing(services, false, options.drainMs);
  if (failure === undefined) startGracePeriod(services, options);
  await node.stop();
  log.info("stopped", { db: dbPath });
  return failure?.exitCode ?? EXIT.ok;
}

/** Returns false if Marmot stops before the application has answered. */
async function waitUntilUp(proxy: Proxy, { clock }: Runtime, stop: AbortSignal): Promise<boolean> {
  while (await sleepUnlessAborted(clock, READY_INTERVAL_MS, stop)) {
    if ((await proxy.call("checkApplication"))?.isUp) return true;
  }
  return false;
}

/**
 * Waits for a new copy of the database to catch up. Until then, rows that the source node had not yet read back from
 * the stream can briefly revert to older values, which the application must not see.
 */
async function waitForInitialSync(
  node: Replicator,
  broker: () => Broker | undefined,
  { clock, log }: Runtime,
  stop: AbortSignal,
) {
  const signal = AbortSignal.any([stop, AbortSignal.timeout(CATCH_UP_TIMEOUT_MS)]);
  try {
    await pollUntil(() => broker() !== undefined, POLL_INTERVAL_MS, clock, signal);
    // The third node's join makes the brokers form a cluster, which interrupts the connection.
    await retryBroker(() => waitUntilCaughtUp(node, broker()!, { clock, signal }), clock, signal);
  } catch (error) {
    if (!stop.aborted) {
      log.warn(
        "starting the application before the database has caught up; it may read stale rows, so check `marmot status`",
        { reason: String(error) },
      );
    }
  }
}

/**
 * Runs the application and then publishes its final changes. A site stops if its node fails, so that its service manager
 * notices. Beside the sidecar, the application continues on its local database.
 */
async function runWithApplication(
  application: Application,
  node: Replicator,
  services: Services,
  options: RunOptions,
  runtime: Runtime,
): Promise<number> {
  const { exclusive, restart, isSite, drainMs } = options;
  const { log } = runtime;
  const { proxy } = services;
  const failed = new AbortController();
  const needsNode = isSite || exclusive || restart || proxy !== undefined;
  void Promise.race([node.failed, ...proxy ? [proxy.failed] : []]).then((failure) => {
    log.error(failure.message);
    if (needsNode) failed.abort(failure);
  });
  application.delayTermination(() => stopServing(services, exclusive, REQUEST_GRACE_MS));
  const restarter = restart ? services.restarter = new Restarter(application, proxy, exclusive, runtime) : undefined;
  const run = () => restarter?.keepRunning(failed.signal) ?? application.run(needsNode ? failed.signal : undefined);
  const code = !exclusive ? await run() : await runWhileHeld({
    restarter,
    place: findDatabase(node.dbPath, false),
    claim: { use: "exclusive" },
    application,
    runtime,
    failed: failed.signal,
    onActive: (isActive) => proxy?.setStandby(!isActive),
    // Otherwise the process that replaces this one would start its application on a node that is about to stop.
    onFinished: () => services.channel?.stopAdmitting(),
  });
  log.info("application exited", { code });
  // Slow clients may still be receiving spooled responses.
  await proxy?.drain(application.isTerminating ? drainMs : REQUEST_GRACE_MS);
  if (application.isTerminating && !failed.signal.aborted) startGracePeriod(services, options);
  await Promise.race([publishFinalChanges(application, node, log), node.failed]);
  await node.stop();
  return failed.signal.aborted ? (failed.signal.reason as MarmotError).exitCode : code ?? EXIT.ok;
}

interface RunOnceContext {
  readonly application: Application;
  readonly node: Replicator;
  /** Returns undefined until the node has connected for the first time. */
  readonly broker: () => Broker | undefined;
  readonly runtime: Runtime;
}

/** Runs the application on one node. The other nodes wait until they have applied its changes and then exit with 0. */
async function runOnce({ application, node, broker, runtime }: RunOnceContext): Promise<number> {
  const { stop } = application;
  const { clock, log } = runtime;
  try {
    await pollUntil(() => broker() !== undefined, POLL_INTERVAL_MS, clock, stop);
    const lease = new CommandLease(() => broker()!.registry, "once", application.commandLine, runtime);
    if (!await lease.acquire(stop)) {
      log.info("another node ran the command", { command: application.commandLine });
      await waitUntilCaughtUp(node, broker()!, { clock, signal: stop });
      return EXIT.ok;
    }
    // Catch up first, so that the command does not repeat work that another node has already done.
    await waitUntilCaughtUp(node, broker()!, { clock, signal: stop });
    const code = await lease.hold(async () => {
      const code = await application.run();
      await publishFinalChanges(application, node, log);
      const signal = AbortSignal.any([stop, AbortSignal.timeout(DRAIN_TIMEOUT_MS)]);
      await waitUntilCaughtUp(node, broker()!, { clock, signal });
      return code;
    });
    log.info("application exited", { code });
    return code;
  } catch (error) {
    if (stop.aborted) return EXIT.ok;
    log.error("cannot complete the command for all nodes", { reason: String(error) });
    return EXIT.failure;
  } finally {
    await node.stop();
  }
}

/** Waits until the application's final changes are published, because the disk may not outlive this process. */
async function publishFinalChanges(application: Application, node: Replicator, log: Log): Promise<void> {
  const timeout = AbortSignal.timeout(application.isTerminating ? SIGNAL_DRAIN_TIMEOUT_MS : DRAIN_TIMEOUT_MS);
  try {
    await node.settled(AbortSignal.any([timeout, application.stop]));
  } catch {
    const reports = await Promise.all(
      [node, ...listStartedAuxiliaries(node.dbPath)].map(({ dbPath }) => readStatus(dbPath)),
    );
    const changes = reports.flatMap(({ pending }) => pending).reduce((sum, { entries }) => sum + entries, 0);
    if (changes > 0) {
      log.error("some changes exist only on this node; keep the database and restart Marmot to publish them", {
        changes,
      });
    }
  }
}

function waitForAbort(signal: AbortSignal): Promise<undefined> {
  if (signal.aborted) return Promise.resolve(undefined);
  return new Promise((resolve) => signal.addEventListener("abort", () => resolve(undefined), { once: true }));
}
