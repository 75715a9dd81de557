/** Tracks the broker connection of a node and runs one subscriber per shard. */
import type { Broker } from "../core/broker_interface.ts";
import type { ChangeStream, StreamState } from "../core/change_stream_interface.ts";
import type { Condition, Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import type { Cursor } from "../sqlite/metadata/cursors.ts";
import { BacklogMonitor } from "./backlog_monitor.ts";
import type { Engine } from "./engine.ts";
import { monitorStreamSizes } from "./stream/size_monitor.ts";
import { Subscriber } from "./stream/subscriber.ts";

const UNREACHABLE_MESSAGE = "broker unreachable; queuing changes locally";
const REJECTED_MESSAGE = "broker rejected this node; queuing changes locally";
const OUTDATED_MESSAGE = "an older version is running; queuing changes locally";

export interface BrokerLinkOptions {
  readonly runtime: Runtime;
  readonly problems: Problems;
  /** Wakes the replication loop. */
  readonly wake: () => void;
  /** See `ReplicationOptions.leftBehind`. */
  readonly leftBehind: (reason: string, hasLostEnd: boolean) => string | undefined;
  readonly wasTruncated: (broker: Broker, shard: number, expired: Cursor) => Promise<boolean>;
  readonly onReconnected: (broker: Broker) => void;
  /** Returns true while a thread exports or applies a large migration. */
  readonly isMigrating: () => boolean;
}

export class BrokerLink {
  /** Undefined until the first connection. A node captures changes before it has a broker. */
  broker: Broker | undefined;
  isConnected = false;
  /** Indexed by shard. Empty until the first connection. */
  subscribers: readonly Subscriber[] = [];
  /** The most recently fetched state of each stream. */
  readonly streamStates = new Map<ChangeStream, StreamState>();
  /** Raised while the connection is lost. */
  readonly unreachable: Condition;
  /** Raised when the broker rejects a node that started during an outage. */
  readonly rejected: Condition;
  /** Raised while the node cannot join, because another one runs an unsupported version. */
  readonly outdatedNodes: Condition;
  private readonly tasks: Promise<void>[] = [];

  constructor(private readonly options: BrokerLinkOptions) {
    this.unreachable = options.problems.condition({
      subject: "broker",
      message: UNREACHABLE_MESSAGE,
      level: "warn",
      reportedOnce: true,
    });
    this.rejected = options.problems.condition({ subject: "node", message: REJECTED_MESSAGE });
    // Like an outage, it loses nothing and ends by itself, and a node that has just stopped can cause it.
    this.outdatedNodes = options.problems.condition({ subject: "node", message: OUTDATED_MESSAGE, level: "warn" });
  }

  get description(): string | undefined {
    return this.broker?.describe?.() ?? this.broker?.description;
  }

  /** Subscribes to each stream at the engine's cursor and follows the connection state until the signal is aborted. */
  start(broker: Broker, engine: Engine, signal: AbortSignal): void {
    const { runtime, problems, wake, leftBehind } = this.options;
    const { clock, log } = runtime;
    this.broker = broker;
    this.rejected.clear();
    this.outdatedNodes.clear();
    this.subscribers = broker.streams.map((stream, shard) => {
      const { cursor, seen, ahead } = engine.resumePoint(shard);
      const onResubscribed = () => engine.publishers[shard]!.interrupt("subscribed again");
      const wasTruncated = (expired: Cursor) => this.options.wasTruncated(broker, shard, expired);
      return new Subscriber(
        { stream, clock, log, problems, wake, onResubscribed, ahead, wasTruncated, onStreamGap: leftBehind },
        cursor,
        seen,
      );
    });
    for (const subscriber of this.subscribers) this.tasks.push(subscriber.run(signal));
    const unsubscribe = broker.onConnection((isConnected) => {
      if (isConnected && this.unreachable.reason !== undefined) this.options.onReconnected(broker);
      if (isConnected) this.unreachable.clear();
      else this.unreachable.raise("the connection was lost", { broker: this.description });
      this.isConnected = isConnected;
      for (const publisher of isConnected ? [] : engine.publishers) publisher.interrupt("the connection was lost");
      wake();
    }, { logsLoss: true });
    if (this.isConnected) log.debug("broker connection established", { broker: this.description });
    signal.addEventListener("abort", unsubscribe, { once: true });
    this.tasks.push(monitorStreamSizes(broker, this.streamStates, runtime, problems, signal));
    this.tasks.push(new BacklogMonitor(this, engine, runtime, problems, this.options.isMigrating).run(signal));
  }

  markClosed(): void {
    this.isConnected = false;
  }

  /** Resolves when the background tasks have ended. Abort the signal passed to `start` first. */
  finished(): Promise<unknown> {
    const report = (error: unknown) =>
      this.options.runtime.log.error("internal error in a subscriber", {
        error: error instanceof Error ? error.stack ?? error.message : String(error),
      });
    return Promise.all(this.tasks.map((task) => task.catch(report)));
  }
}
