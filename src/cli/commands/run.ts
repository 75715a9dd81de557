/** `marmot --db-path FILE`: runs a node until it is told to stop, or until the application beside it has ended. */
import { EXIT } from "../../core/errors.ts";
import type { Node } from "../../node/node.ts";
import type { HttpServer } from "../../http/server.ts";
import type { Broker } from "../../core/broker_interface.ts";
import type { Log, Runtime } from "../../core/runtime_interface.ts";
import { pollUntil } from "../../core/retry.ts";
import { serviceManager } from "../../runtime/systemd.ts";
import { systemRuntime } from "../../runtime/system_runtime.ts";
import { readStatus } from "../../state/status.ts";
import type { Application } from "./run_child.ts";
import { type StartedNode, startFromConfig, type StartRequest } from "../../app/start.ts";
import { caughtUp, Turns } from "./run_once.ts";

/** How long the last changes may take, ms: after a signal, as with `docker stop`, all is killed after ten seconds */
const STOPPED_MS = 6_000;
/** How long an application waits until a new database has what the others have, ms */
const UP_TO_DATE_MS = 60_000;
const ENDED_MS = 60_000;
const LOOK_MS = 100;

interface Run extends Pick<StartRequest, "given" | "reconfigure"> {
  readonly dbPath: string;
  readonly log: Log;
  readonly stop: AbortSignal;
  /** run beside the node, which ends with it */
  readonly application: Application | undefined;
  /** of the nodes that are told to at one time, one runs it */
  readonly once: boolean;
  /** the database has just come from the cluster */
  readonly isNew: boolean;
  readonly http: HttpServer | undefined;
}

/**
 * Resolves once the node has stopped: because `stop` was aborted, or because it had to.
 * @throws MarmotError when it can't start
 */
export async function runNode(run: Run): Promise<number> {
  const { given, reconfigure, log, stop, once } = run;
  if (stop.aborted) return EXIT.ok;
  const runtime = systemRuntime(log);
  // Only a start is cut short; a running node is asked to stop, since it has something to publish before.
  const starting = new AbortController();
  const cutShort = () => starting.abort(stop.reason);
  stop.addEventListener("abort", cutShort, { once: true });
  let started: StartedNode;
  try {
    started = await startFromConfig({
      given,
      reconfigure,
      isTransient: once,
      recoverMissingDatabase: true,
      runtime,
      signal: starting.signal,
    });
  } catch (error) {
    if (stop.aborted) return EXIT.ok;
    throw error;
  } finally {
    stop.removeEventListener("abort", cutShort);
  }
  try {
    return await runUntilStopped(started, run, runtime);
  } finally {
    await started.close();
  }
}

async function runUntilStopped(
  { node, broker, store, wasRestored }: StartedNode,
  { dbPath, log, stop, application, once, isNew, http }: Run,
  runtime: Runtime,
): Promise<number> {
  http?.show(node, store);
  const service = serviceManager(log);
  service.ready(`Capturing ${node.dbPath}`);
  if (once) return await runOnce({ application: application!, node, broker, runtime });
  if (application !== undefined) {
    if (isNew || wasRestored) await upToDate(node, broker, runtime, stop);
    if (!stop.aborted) return await runBeside(application, node, log);
  }
  const failure = await Promise.race([aborted(stop), node.failed]);
  service.stopping();
  if (failure !== undefined) log.error(failure.message);
  await node.stop();
  log.info("Stopped", { db: dbPath });
  return failure?.exitCode ?? EXIT.ok;
}

/** What the source of a copy had not read back by then is older here for a moment: no application is to see that. */
async function upToDate(node: Node, broker: () => Broker | undefined, { clock, log }: Runtime, stop: AbortSignal) {
  const signal = AbortSignal.any([stop, AbortSignal.timeout(UP_TO_DATE_MS)]);
  try {
    await pollUntil(() => broker() !== undefined, LOOK_MS, clock, signal);
    await caughtUp(node, broker()!, { clock, signal });
  } catch (error) {
    if (!stop.aborted) {
      log.warn("The application starts on a database that is behind the others", { reason: String(error) });
    }
  }
}

/** The application comes first: it goes on if the node can't, and what it writes last is published. */
async function runBeside(application: Application, node: Node, log: Log): Promise<number> {
  void node.failed.then((failure) => log.error(failure.message));
  const code = await application.run();
  log.info("The application has ended", { code });
  await publishRest(application, node, log);
  await node.stop();
  return code;
}

interface Once {
  readonly application: Application;
  readonly node: Node;
  /** undefined before the first connection */
  readonly broker: () => Broker | undefined;
  readonly runtime: Runtime;
}

/** The others wait until what it changed has arrived, and end as if they had run it. */
async function runOnce({ application, node, broker, runtime }: Once): Promise<number> {
  const { stop } = application;
  const { clock, log } = runtime;
  try {
    await pollUntil(() => broker() !== undefined, LOOK_MS, clock, stop);
    const turns = new Turns(broker()!.registry, application.title, runtime);
    if (!await turns.take(stop)) {
      log.info("Another node has run the command", { command: application.title });
      await caughtUp(node, broker()!, { clock, signal: stop });
      return EXIT.ok;
    }
    // what another one did before is not done again
    await caughtUp(node, broker()!, { clock, signal: stop });
    const code = await turns.hold(async () => {
      const code = await application.run();
      await publishRest(application, node, log);
      const signal = AbortSignal.any([stop, AbortSignal.timeout(ENDED_MS)]);
      await caughtUp(node, broker()!, { clock, signal });
      return code;
    });
    log.info("The application has ended", { code });
    return code;
  } catch (error) {
    if (stop.aborted) return EXIT.ok;
    log.error("The command was not run to its end for all nodes", { reason: String(error) });
    return EXIT.failure;
  } finally {
    await node.stop();
  }
}

/** The disk may not outlast this process: what the application wrote last is to be on another node before. */
async function publishRest(application: Application, node: Node, log: Log): Promise<void> {
  const limit = AbortSignal.timeout(application.isStopped ? STOPPED_MS : ENDED_MS);
  try {
    await node.settled(AbortSignal.any([limit, application.stop]));
  } catch {
    const { pending } = await readStatus(node.dbPath);
    const changes = pending.reduce((sum, { entries }) => sum + entries, 0);
    if (changes > 0) log.error("Changes are on no other node yet: keep the database, and start it again", { changes });
  }
}

function aborted(signal: AbortSignal): Promise<undefined> {
  if (signal.aborted) return Promise.resolve(undefined);
  return new Promise((resolve) => signal.addEventListener("abort", () => resolve(undefined), { once: true }));
}
