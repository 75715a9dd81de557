/** A NATS server with JetStream as the cluster's broker. */
import { jetstreamManager } from "@nats-io/jetstream";
import { type Broker, type BrokerDisk, KEPT_BYTES } from "../core/broker_interface.ts";
import { EXIT, MarmotError } from "../core/errors.ts";
import type { Log } from "../core/runtime_interface.ts";
import { JetStreamChangeStream } from "./change_stream.ts";
import { connectNats, type NatsLink } from "./connection.ts";
import { fitRetention } from "./disk_retention.ts";
import { NatsStore } from "./object_store.ts";
import type { BrokerOptions, StreamsOptions } from "./options.ts";
import { openRegistry } from "./registry.ts";
import { ensureStreams, planStreams, STREAM_DEFAULTS } from "./stream_setup.ts";

export type { BrokerOptions } from "./options.ts";

/** how long JetStream's API may take to make a stream */
const SETUP_TIMEOUT_MS = 5_000;
/** and for what a running node asks: when a stream's leader died the answer is lost, and the next attempt finds another */
const API_TIMEOUT_MS = 3_000;
/** a stream that is smaller than a message loses it as soon as it has it, and stops every node */
const MIN_STREAM_BYTES = 1024 * 1024;
const STREAM_NAME = /^[-\w]+$/;
const SUBJECT = /^[-\w]+(\.[-\w]+)*$/;

export interface NatsBroker extends Broker {
  /** HOST:PORT that it is connected to, or was last */
  address(): string;
  /** From now on it looks there when the connection is lost. */
  setServers(addresses: readonly string[]): void;
  /** Leaves the server that it is connected to for the next one. */
  reconnect(): Promise<void>;
}

/**
 * Connects, agrees on the count of shards, and only then makes what streams are missing.
 * @throws BrokerUnreachableError when trying again may help; otherwise MarmotError: usage for options that can't be
 * right, broker for a server that refuses, refused for streams or a shard count that don't fit
 */
export async function connectBroker(given: BrokerOptions, log: Log): Promise<NatsBroker> {
  const wanted = { ...STREAM_DEFAULTS, ...given };
  const hasDefaultSize = given.retentionBytes === undefined;
  requireNames(wanted);
  requireRoom(wanted);
  const link = await connectNats(wanted, log);
  try {
    const setup = await jetstreamManager(link.connection, { checkAPI: false, timeout: SETUP_TIMEOUT_MS });
    const prepare = async () => {
      const registry = await openRegistry(link, setup, { ...wanted, replicas: given.replicas }, log);
      const options = { ...wanted, replicas: registry.replicas };
      await registry.agreeShards(options.shards);
      const plans = planStreams(options).map((plan) => ({ ...plan, hasDefaultSize }));
      await ensureStreams(setup, plans, options.updateStreams, log);
      return { registry, options, plans };
    };
    const { registry, options, plans } = await prepare();
    const manager = await jetstreamManager(link.connection, { checkAPI: false, timeout: API_TIMEOUT_MS });
    const streams = plans.map(({ name, subject }) => new JetStreamChangeStream(link, manager, name, subject, prepare));
    const fit = async (disk: BrokerDisk) => {
      const hasChanged = await link.request(() => fitRetention(manager, plans, disk, log));
      // Reading the state applies the new limit to publishing backpressure.
      if (hasChanged) await Promise.all(streams.map((stream) => stream.state()));
    };
    return {
      streams,
      ...(hasDefaultSize ? { fitRetention: fit } : {}),
      registry,
      handover: new NatsStore(link, { name: `${options.streamPrefix}-handover`, replicas: options.replicas }),
      newest: new NatsStore(link, {
        name: `${options.streamPrefix}-snapshots`,
        replicas: options.replicas,
        maxBytes: KEPT_BYTES,
      }),
      description: link.description,
      onConnection: (listener) => follow(link, listener),
      address: () => link.connection.getServer(),
      setServers: (addresses) => link.connection.setServers([...addresses]),
      reconnect: () => link.connection.reconnect(),
      close: () => link.close(),
    };
  } catch (error) {
    await link.close();
    throw error;
  }
}

function follow(link: NatsLink, listener: (connected: boolean) => void): () => void {
  const off = link.onChange(listener);
  listener(link.connected);
  return off;
}

function requireRoom({ shards, retentionBytes }: StreamsOptions): void {
  if (retentionBytes >= shards * MIN_STREAM_BYTES) return;
  throw new MarmotError(
    `Cannot keep ${retentionBytes} bytes in ${shards} streams: each gets an equal part, and ${MIN_STREAM_BYTES} are wanted ` +
      `at least. Give --retention-bytes ${shards}MiB or more.`,
    EXIT.usage,
  );
}

function requireNames({ streamPrefix, subjectPrefix }: StreamsOptions): void {
  if (!STREAM_NAME.test(streamPrefix)) {
    throw new MarmotError(
      `Cannot use the stream prefix ${JSON.stringify(streamPrefix)}: it may hold letters, digits, - and _ only. ` +
        "Give another --stream-prefix.",
      EXIT.usage,
    );
  }
  if (!SUBJECT.test(subjectPrefix)) {
    throw new MarmotError(
      `Cannot use the subject prefix ${JSON.stringify(subjectPrefix)}: it may hold letters, digits, -, _ and dots ` +
        "between them. Give another --subject-prefix.",
      EXIT.usage,
    );
  }
}
