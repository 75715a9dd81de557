/**
 * Lets `marmot run` start its application while another process replicates the database, as during a rolling deploy on
 * one volume, and takes over when that process stops. The triggers keep recording writes during the takeover.
 */
import { existsSync } from "node:fs";
import type { StartedNode } from "../../app/start.ts";
import type { EffectiveConfig } from "../../config/effective.ts";
import type { Broker } from "../../core/broker_interface.ts";
import { BrokerUnreachableError, errorMessage, EXIT, IdentityConflictError, MarmotError } from "../../core/errors.ts";
import { pollUntil, retry, type RetryPolicy } from "../../core/retry.ts";
import type { Runtime } from "../../core/runtime_interface.ts";
import type { Node } from "../../node/node.ts";
import { findDatabase, isRunning, type NodePlace } from "../../state/data_directory.ts";
import { waitUntilPublished } from "../../state/position.ts";
import { runProbe } from "../../state/probes.ts";
import { type NodeStatus, readStatusFile } from "../../state/status.ts";
import { connectNodeBroker } from "../commands/connect.ts";
import { recoverWorkingDirectory } from "../../runtime/working_directory.ts";

const POLL_INTERVAL_MS = 200;
const RETRY_INTERVAL_MS = 2_000;

/** The part of a node that `marmot run` uses, whichever process replicates the database. */
export interface Replicator extends Pick<Node, "dbPath" | "settled" | "stop" | "failed"> {
  status(): Pick<NodeStatus, "shards">;
}

export interface LocalNode extends Omit<StartedNode, "node"> {
  readonly node: Replicator;
}

/** Starts a node in this process. The signal aborts only the startup. */
type StartNode = (signal: AbortSignal) => Promise<LocalNode>;

/** Returns true if a process holds the database's node lock. */
export function isLocked(dbPath: string): boolean {
  return existsSync(dbPath) && isRunning(findDatabase(dbPath, false));
}

/** Starts a node. If another process holds the node lock, waits until it captures changes and returns a `Standby`. */
export async function startOrStandBy(
  dbPath: string,
  start: StartNode,
  runtime: Runtime,
  signal: AbortSignal,
): Promise<LocalNode | Standby> {
  for (let hasLogged = false;; await runtime.clock.sleep(POLL_INTERVAL_MS, signal)) {
    const started = await startIfUnlocked(dbPath, start, signal);
    if (started !== undefined) return started;
    const reason = runProbe("startup", dbPath);
    if (reason === undefined) return new Standby(findDatabase(dbPath, false), start, runtime);
    if (!hasLogged) runtime.log.info("waiting for another Marmot process to start or stop", { db: dbPath, reason });
    hasLogged = true;
  }
}

/** Starts a node. Returns undefined if another process holds the node lock or wins the race for it. */
async function startIfUnlocked(dbPath: string, start: StartNode, signal: AbortSignal) {
  if (isLocked(dbPath)) return undefined;
  recoverWorkingDirectory();
  try {
    return await start(signal);
  } catch (error) {
    if (error instanceof IdentityConflictError) throw error;
    if (error instanceof MarmotError && error.exitCode === EXIT.conflict && isLocked(dbPath)) return undefined;
    throw error;
  }
}

/** Reports the status of another process that replicates the database, and starts a node when that process stops. */
export class Standby implements Replicator {
  readonly failed: Promise<MarmotError>;
  private readonly shutdown = new AbortController();
  /** Resolves when the takeover has succeeded or failed, or `stop` has ended it. */
  private readonly takeover: Promise<void>;
  private started: LocalNode | undefined;
  /** The error that ended the takeover. */
  private conflict: IdentityConflictError | undefined;
  /** Set by `connect`. It is independent of the node's connection, so it outlasts the takeover. */
  broker: Broker | undefined;

  constructor(private readonly place: NodePlace, start: StartNode, private readonly runtime: Runtime) {
    runtime.log.info("another Marmot process is replicating this database; taking over when it stops", {
      db: place.dbPath,
    });
    this.takeover = this.takeOver(start);
    this.failed = new Promise((resolve) =>
      void this.takeover.then(() =>
        this.conflict === undefined ? this.started?.node.failed.then(resolve) : resolve(this.conflict)
      )
    );
  }

  get dbPath(): string {
    return this.place.dbPath;
  }

  /** Undefined until this process has taken over. */
  get host(): LocalNode["host"] {
    return this.started?.host;
  }

  status(): Pick<NodeStatus, "shards"> {
    return readStatusFile(this.place) ?? { shards: [] };
  }

  async settled(signal: AbortSignal = this.shutdown.signal): Promise<void> {
    const { clock } = this.runtime;
    const wait = (): Promise<unknown> => {
      if (this.conflict !== undefined) throw this.conflict;
      return this.started?.node.settled(signal) ??
        waitUntilPublished(this.dbPath, { clock, timeoutMs: Infinity, signal });
    };
    // `waitUntilPublished` fails while no process replicates the database, so retry until the takeover is complete.
    const policy: RetryPolicy = (error) =>
      error instanceof MarmotError && error.exitCode === EXIT.failure ? POLL_INTERVAL_MS : undefined;
    await retry(wait, policy, clock, signal);
  }

  /** Connects to the node's broker for `marmot run --once`, and retries while the broker is unreachable. */
  async connect(config: EffectiveConfig, signal: AbortSignal): Promise<void> {
    const { clock, log } = this.runtime;
    const connect = async () =>
      (this.broker = await connectNodeBroker(config, { main: this.dbPath, auxiliaries: [] }, signal)) !== undefined;
    const policy: RetryPolicy = (error, attempt) => {
      if (!(error instanceof BrokerUnreachableError)) return undefined;
      const message =
        "--once is waiting for the broker; an embedded broker is reachable only on its container's network";
      if (attempt === 0) log.warn(message, { reason: error.message });
      return RETRY_INTERVAL_MS;
    };
    await pollUntil(() => retry(connect, policy, clock, signal), RETRY_INTERVAL_MS, clock, signal);
  }

  async stop(): Promise<void> {
    this.shutdown.abort(new MarmotError("The node was stopped.", EXIT.ok));
    await this.takeover;
    await this.started?.node.stop();
  }

  /** Stops the node, if any, and closes the connection and the embedded broker. */
  async close(): Promise<void> {
    await this.broker?.close();
    await this.stop();
    await this.started?.close();
  }

  /**
   * Retries after errors, because the application is already running and its changes must be published. An identity
   * conflict is final, because a cloned machine would otherwise take the lease as soon as the original is offline.
   */
  private async takeOver(start: StartNode): Promise<void> {
    const { clock, log } = this.runtime;
    const { signal } = this.shutdown;
    const attempt = async () => {
      this.started = await startIfUnlocked(this.dbPath, start, signal);
      return this.started !== undefined;
    };
    let lastReason: string | undefined;
    const policy: RetryPolicy = (error) => {
      if (signal.aborted || error instanceof IdentityConflictError) return undefined;
      const reason = errorMessage(error);
      if (reason !== lastReason) log.error("cannot take over replication; queuing changes locally", { reason });
      lastReason = reason;
      return RETRY_INTERVAL_MS;
    };
    try {
      await retry(() => pollUntil(attempt, POLL_INTERVAL_MS, clock, signal), policy, clock, signal);
      log.info("took over replication", { db: this.dbPath });
    } catch (error) {
      if (error instanceof IdentityConflictError) this.conflict = error;
      else if (!signal.aborted) throw error;
    }
  }
}
