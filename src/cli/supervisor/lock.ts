/** `marmot lock` and `marmot run --exclusive`: run a command while the node holds the write lease or a named lock. */
import { existsSync } from "node:fs";
import { dirname } from "node:path";
import process from "node:process";
import { ChannelClient, NodeAbsentError, type RemoteHold } from "../../channel/client.ts";
import type { Claim } from "../../channel/protocol.ts";
import { untilAborted } from "../../core/async.ts";
import { errorMessage, EXIT, MarmotError } from "../../core/errors.ts";
import type { Clock, Runtime } from "../../core/runtime_interface.ts";
import { findDatabase, isRunning, type NodePlace } from "../../state/data_directory.ts";
import { resolveDatabasePaths } from "../../state/database_paths.ts";
import type { CommandContext } from "../commands/context.ts";
import { findEnclosingLock } from "../commands/enclosing_lock.ts";
import { releaseWithProgress, watchRenames } from "./lock_migration.ts";
import { acquireWithLease, stopWhenWanted } from "./lock_worker.ts";
import type { Report } from "../commands/output.ts";
import { Application } from "./application.ts";
import type { Restarter } from "./restarter.ts";

/** How long `marmot lock` waits for a node that is starting or being replaced. */
const NODE_TIMEOUT_MS = 10_000;
/** How long it waits for the confirmation of a long-running command, whose supervisor does not wait long. */
const HANDOVER_TIMEOUT_MS = 3_000;
/** A node that takes this long to end a canceled call or a handover is hung. */
const HUNG_NODE_MS = HANDOVER_TIMEOUT_MS + 1_000;
/** A wait is logged once it has lasted this long, so that a cron job normally prints nothing. */
const QUIET_WAIT_MS = 3_000;
const NO_CHANNEL =
  "the running node accepts no commands. If a program runs it as a library, use node.withWriteLease() " +
  "in that program. Otherwise, see its log";

export interface LockRequest {
  readonly program: readonly string[];
  readonly name: string | undefined;
  readonly withLease: boolean;
  readonly maintenance: boolean;
}

export async function lock(
  { dbPath, runtime }: CommandContext,
  { program, name, withLease, maintenance }: LockRequest,
): Promise<Report> {
  const place = locateNode(dbPath, name !== undefined);
  const application = new Application(program, runtime.log, markAsLocked(place, name));
  const exitCode = name === undefined
    ? await (maintenance ? runPaused : runUnderLease)(place, application, runtime)
    : await runWhileHeld({ place, claim: { use: withLease ? "worker" : "named", name }, application, runtime });
  if (exitCode === undefined) {
    throw new MarmotError("Stopped by a signal before the command could finish under the lock.", EXIT.failure);
  }
  return { text: "", json: {}, exitCode };
}

/**
 * The database does not exist while its node joins or restores it. A command then waits as it would for that node if
 * the file existed.
 */
function locateNode(dbPath: string, waitsForStoppedNode: boolean): NodePlace {
  if (!existsSync(dbPath) && existsSync(dirname(dbPath))) {
    const place = { ...resolveDatabasePaths(dbPath), created: false };
    if (waitsForStoppedNode || isRunning(place)) return place;
  }
  return findDatabase(dbPath, false);
}

/**
 * Returns the environment variable that tells the command's descendants which process holds this lock.
 * @throws MarmotError if this process is such a descendant, which would wait for itself
 */
function markAsLocked(place: NodePlace, name: string | undefined): NodeJS.ProcessEnv {
  const { variable, holder } = findEnclosingLock(place, name);
  if (holder === undefined) return { [variable]: String(process.pid) };
  throw new MarmotError(
    `Cannot acquire ${name === undefined ? "the write lease" : "the lock"}: this command already runs under it ` +
      `(process ${holder}), and would wait for itself. Remove the inner \`marmot lock\`.`,
    EXIT.usage,
  );
}

/** Returns the command's exit code. @throws MarmotError if the command did not run, or its success is not confirmed */
async function runUnderLease(place: NodePlace, application: Application, runtime: Runtime): Promise<number> {
  const { clock, log } = runtime;
  const { stop } = application;
  const absent = () => new MarmotError(`Cannot acquire the write lease: ${describeAbsence(place)}.`, EXIT.failure);
  if (!isRunning(place)) throw absent();
  const node = connectNode(place, application, clock);
  const notice = setTimeout(() => log.info("waiting for the write lease"), QUIET_WAIT_MS);
  const patience = AbortSignal.any([stop, AbortSignal.timeout(NODE_TIMEOUT_MS)]);
  const hold = await node.whenPresent(() => node.acquire({ use: "command" }, stop), patience).catch((error) => {
    stop.throwIfAborted();
    throw error instanceof NodeAbsentError ? absent() : error;
  }).finally(() => clearTimeout(notice));
  const explainFailure = watchRenames(place, runtime, stop);
  const code = stop.aborted ? EXIT.failure : await application.run(hold.lost);
  try {
    await releaseWithProgress(hold, place, runtime, stop);
    if (code !== EXIT.ok) await explainFailure();
  } catch (error) {
    if (code === EXIT.ok || hold.lost.aborted) throw error;
    log.error(errorMessage(error));
  }
  return code;
}

async function runPaused(place: NodePlace, application: Application, runtime: Runtime): Promise<number> {
  const { runMaintenance } = await import("./maintenance.ts");
  const node = connectNode(place, application, runtime.clock);
  await node.call("progress", null).catch((cause) => {
    throw new MarmotError(`Cannot pause the site: ${describeAbsence(place)}.`, EXIT.failure, { cause });
  });
  return await runMaintenance({ node, place, runtime, stop: application.stop }, application);
}

/** Even a canceled call waits for the node's reply, which must not keep a stopped command from exiting. */
function connectNode({ folder }: NodePlace, { stop }: Application, clock: Clock): ChannelClient {
  const node = new ChannelClient(folder, clock);
  stop.addEventListener("abort", () => setTimeout(() => node.close(), HUNG_NODE_MS));
  return node;
}

function describeAbsence(place: NodePlace): string {
  if (!existsSync(place.dbPath)) return `${place.dbPath} does not exist. Its node may still be joining or restoring it`;
  return isRunning(place)
    ? NO_CHANNEL
    : `Marmot is not running on this database. Start it with its usual command first`;
}

export interface Singleton {
  readonly place: NodePlace;
  readonly claim: Claim;
  readonly application: Application;
  readonly runtime: Runtime;
  /** If given, an application that exits gives up the claim and stands by again. */
  readonly restarter?: Restarter | undefined;
  /** Stops the application for good. */
  readonly failed?: AbortSignal;
  /** Called before the application starts, and as soon as it has exited or the claim is lost. */
  onActive?(isActive: boolean): void;
  /** Called after the application's last exit, before the claim is released. */
  onFinished?(): void;
}

/**
 * Runs the application whenever this node has the claim, and stands by otherwise. Returns the application's exit code
 * once it exits by itself or on a signal, or undefined if Marmot is stopped while it does not have the claim.
 */
export async function runWhileHeld(singleton: Singleton): Promise<number | undefined> {
  const { place, claim, application, runtime: { clock, log }, failed = new AbortController().signal } = singleton;
  const stop = AbortSignal.any([application.stop, failed]);
  const node = connectNode(place, application, clock);
  const acquire = () =>
    claim.use === "worker" ? acquireWithLease(node, claim.name, singleton.runtime, stop) : node.acquire(claim, stop);
  for (;;) {
    log.info("standing by until this node may run the application");
    let hold: RemoteHold;
    // A supervisor may start this command before the node, so its absence is no reason to exit.
    const notice = setTimeout(() => {
      if (!node.isConnected) log.warn("cannot reach the node; still trying", { reason: describeAbsence(place) });
    }, NODE_TIMEOUT_MS);
    try {
      hold = await node.whenPresent(acquire, stop);
    } catch (error) {
      if (stop.aborted) return undefined;
      throw error;
    } finally {
      clearTimeout(notice);
    }
    const isInterrupted = () => hold.lost.aborted || hold.wanted?.aborted;
    const code = stop.aborted || isInterrupted() ? undefined : await runActive(singleton, hold, failed);
    const wasCutShort = hold.lost.aborted && code === EXIT.ok;
    const hasExited = !isInterrupted();
    const isFinished = (hasExited && singleton.restarter === undefined) || application.isTerminating || stop.aborted;
    if (isFinished) singleton.onFinished?.();
    const releasing = hold.release(AbortSignal.timeout(HANDOVER_TIMEOUT_MS));
    await untilAborted(releasing, AbortSignal.timeout(HUNG_NODE_MS)).catch((error) => {
      if (!hold.lost.aborted) {
        log.warn("the application's last writes are not confirmed", { reason: errorMessage(error) });
      }
    });
    if (isFinished) return wasCutShort ? undefined : code;
    if (hasExited) await singleton.restarter?.backOff(code!, failed);
  }
}

async function runActive(singleton: Singleton, hold: RemoteHold, failed: AbortSignal): Promise<number> {
  const { lost } = hold;
  const { application, runtime: { log } } = singleton;
  const onLost = () => {
    singleton.onActive?.(false);
    log.warn("stopping the application, because another node may take over", { reason: errorMessage(lost.reason) });
  };
  log.info("starting the application on this node");
  singleton.onActive?.(true);
  lost.addEventListener("abort", onLost);
  try {
    using handover = stopWhenWanted(hold, application, log);
    return await (singleton.restarter ?? application).run(AbortSignal.any([lost, failed, handover.overdue]));
  } finally {
    lost.removeEventListener("abort", onLost);
    singleton.onActive?.(false);
  }
}
