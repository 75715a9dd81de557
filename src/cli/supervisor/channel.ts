/** Offers a running node's write lease, named locks and health on the local channel. */
import type { StartedNode } from "../../app/start.ts";
import { ChannelServer, type ChannelServices, type Hold } from "../../channel/server.ts";
import { ProxyObserver } from "../../cluster/proxy_observer.ts";
import { sleepUnlessAborted, untilAborted } from "../../core/async.ts";
import { BrokerUnreachableError, errorMessage } from "../../core/errors.ts";
import { formatPosition } from "../../core/position.ts";
import { listOutageProblems } from "../../core/problems.ts";
import { pollUntil, retryBroker } from "../../core/retry.ts";
import type { Clock, Runtime } from "../../core/runtime_interface.ts";
import { sum } from "../../core/numbers.ts";
import type { Node } from "../../node/node.ts";
import { rmSync } from "../../runtime/file_entries.ts";
import { getProcessMarkMemory } from "../../runtime/read_marks.ts";
import { findDatabase } from "../../state/data_directory.ts";
import { proxyReportPath } from "../../state/proxy_report_file.ts";
import { CommandLease, LEASE_TIMEOUT_MS, waitUntilCaughtUp } from "./once.ts";
import { pauseError, SiteMaintenance } from "../../host/maintenance.ts";
import { getReachedSequence } from "../../state/status.ts";
import type { AuxiliaryHooks } from "../../host/site_interface.ts";

/** A node is unhealthy if it has not applied what the stream held this long ago. */
const MAX_LAG_MS = 10_000;
const POLL_INTERVAL_MS = 100;
const RENEW_INTERVAL_MS = 2_000;
/** The holder of a named lock gives up early enough to stop its command before another node starts one. */
const GIVE_UP_MS = LEASE_TIMEOUT_MS - 3_000;

/** Returns undefined, after a warning, if the file system cannot hold the socket. Replication does not need it. */
export async function openChannel(
  started: StartedNode,
  runtime: Runtime,
  reload: () => Promise<boolean>,
): Promise<ChannelServer | undefined> {
  const { node } = started;
  const { clock, log } = runtime;
  const place = findDatabase(node.dbPath, false);
  node.writeLease.guardReads(getProcessMarkMemory());
  const closed = new AbortController();
  const observer = new ProxyObserver({
    place,
    runtime,
    signal: closed.signal,
    registry: () => started.broker()?.registry,
    status: () => node.status(),
  });
  try {
    rmSync(proxyReportPath(place), { force: true });
    const services: ChannelServices = {
      lease: node.writeLease,
      acquireNamedLock: (name, signal) => acquireNamedLock(started, name, runtime, signal),
      findHealthProblem: createSiteHealthCheck(started, clock),
      isPauseOverdue: () => started.host?.pause.isOverdue === true,
      hasNewFiles: (question) =>
        started.host?.runningAuxiliaries.find(({ hooks }) => hooks)?.hooks?.hasNewFiles?.(question),
      onProxyReport: (report) => {
        started.host?.receiveProxyReport(report);
        observer.record(report);
      },
      changeRoutes: (changes) => observer.changeRoutes(changes),
      listContestedRows: () => {
        const others = started.host?.runningAuxiliaries.filter(({ kind }) => kind === "application") ?? [];
        const counts = [started, ...others].flatMap(({ node }) => [...node.contestedRows]);
        return [...Map.groupBy(counts, ([table]) => table)]
          .map(([table, all]) => ({ table, rows: sum(all.map(([, rows]) => rows)) }));
      },
      reload,
      createMaintenance: () => {
        if (!started.host?.hasJoined) throw pauseError("this node has not reached its broker. See `marmot status`");
        return new SiteMaintenance(started.broker()!, started.host, runtime);
      },
      onClose: () => closed.abort(),
    };
    return await ChannelServer.open(place.folder, services, log);
  } catch (error) {
    log.warn("cannot create a socket in the data directory, so --proxy, --exclusive and `marmot lock` will not work", {
      reason: errorMessage(error),
    });
    return undefined;
  }
}

function createSiteHealthCheck({ node: main, host }: StartedNode, clock: Clock): () => string | undefined {
  const checks = new Map<Node, () => string | undefined>();
  const check = ({ node, hooks }: { node: Node; hooks?: AuxiliaryHooks | undefined }) => {
    if (!checks.has(node)) checks.set(node, createHealthCheck(node, hooks, clock));
    return checks.get(node)!();
  };
  return () =>
    host?.lacksDatabase || host?.findDiversion() !== undefined
      ? "this node lacks a part of the site; `marmot status` shows why"
      : [{ node: main }, ...host?.runningAuxiliaries ?? []].map(check).find(Boolean);
}

/** An unreachable broker is no problem here, because a lost quorum would otherwise remove every reader. */
function createHealthCheck(node: Node, hooks: AuxiliaryHooks | undefined, clock: Clock): () => string | undefined {
  /** The first goal has no grace period, so that a node that has been offline catches up before it gets traffic. */
  let goal: { readonly sequence: number; readonly deadline: number } | undefined;
  /** The files of the first goal. On a busy site, later ones are always on their way. */
  let files: "unchecked" | "writing" | "written" = "unchecked";
  return () => {
    const { connected, stops, parked, lease, problems = [], shards: [shard] } = node.status();
    const outage = listOutageProblems(problems).map(({ reason }) => reason);
    const isStopped = [...stops, shard?.stopped].some((reason) => reason && !outage.includes(reason));
    if (isStopped || parked.length > 0 || lease?.rewinding) {
      return "this node cannot apply changes; `marmot status` shows why";
    }
    if (!connected || outage.length > 0 || shard === undefined) return undefined;
    goal ??= { sequence: shard.end, deadline: -Infinity };
    const sequence = Math.min(goal.sequence, shard.end);
    // The cursor can stay behind lease records, which change no rows.
    const position = formatPosition({ cluster: node.writeLease.cluster, sequences: [sequence] });
    if (getReachedSequence(shard) >= sequence || node.writeLease.isCaughtUp(position)) {
      goal = { sequence: shard.end, deadline: clock.now() + MAX_LAG_MS };
      if (files === "unchecked") {
        files = hooks?.isCaughtUp() === false ? "writing" : "written";
        // The mirror reports its own failure.
        hooks?.afterCatchUp().then(() => files = "written", () => files = "unchecked");
      }
    }
    return clock.now() > goal.deadline || files !== "written" ? "this node is catching up" : undefined;
  };
}

/** Waits for the lock through outages, and then until the node has applied what the previous holder published. */
async function acquireNamedLock(
  { node, broker }: StartedNode,
  name: string,
  runtime: Runtime,
  signal: AbortSignal,
): Promise<Hold> {
  const { clock } = runtime;
  await pollUntil(() => broker() !== undefined, POLL_INTERVAL_MS, clock, signal);
  const lease = new CommandLease(() => broker()!.registry, "lock", name, runtime);
  await retryBroker(() => lease.acquire(signal), clock, signal);
  const [lost, released] = [new AbortController(), new AbortController()];
  const renewing = renewNamedLock(lease, lost, released.signal, runtime);
  const free = async () => {
    released.abort();
    await renewing;
    await lease.finish("failed");
  };
  const either = AbortSignal.any([signal, lost.signal]);
  try {
    await retryBroker(() => waitUntilCaughtUp(node, broker()!, { clock, signal: either }), clock, either);
  } catch (error) {
    // A lost lock is returned, so that the caller stands by as after any other loss.
    if (!lost.signal.aborted) await free().finally(() => Promise.reject(error));
  }
  return {
    lost: lost.signal,
    getRemainingMs: () => getRemainingMs(lease, clock),
    async release(signal) {
      // The next holder must see this one's writes. The lock expires by itself if it cannot be freed.
      await node.settled(signal).finally(() => {
        return untilAborted(free().catch((error) => logFailure(runtime, error)), signal);
      });
      return {};
    },
  };
}

/** Renews the lock until `stop` is aborted. It is valid from when a claim or renewal was sent, however late the reply. */
export async function renewNamedLock(
  lease: CommandLease,
  lost: AbortController,
  stop: AbortSignal,
  runtime: Runtime,
): Promise<void> {
  const { clock } = runtime;
  const giveUp = () => lost.abort(new BrokerUnreachableError("the lock could not be renewed"));
  const signal = AbortSignal.any([stop, lost.signal]);
  const startTimer = () => setTimeout(giveUp, getRemainingMs(lease, clock));
  let timer = startTimer();
  while (await sleepUnlessAborted(clock, RENEW_INTERVAL_MS, signal)) {
    const isHeld = await lease.renew().catch((error) => logFailure(runtime, error));
    if (isHeld === undefined) continue;
    if (!isHeld) lost.abort(new Error("another node has taken the lock"));
    clearTimeout(timer);
    timer = startTimer();
  }
  clearTimeout(timer);
}

function getRemainingMs({ claimedAt }: CommandLease, clock: Clock): number {
  return Math.max(0, claimedAt + GIVE_UP_MS - clock.now());
}

function logFailure({ log }: Runtime, error: unknown): undefined {
  log.debug("cannot update a named lock", { reason: errorMessage(error) });
}
