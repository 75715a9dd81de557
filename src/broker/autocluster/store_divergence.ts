/**
 * Detects that the other brokers have continued without messages that this broker has stored, which happens if a
 * majority returns to older disks. Raft assumes that a committed message is never lost, so nats-server would keep both
 * histories, and a subscriber would receive either one.
 */
import { type JetStreamManager, jetstreamManager, type StreamInfo } from "@nats-io/jetstream";
import { untilAborted } from "../../core/async.ts";
import { errorMessage } from "../../core/errors.ts";
import type { Log } from "../../core/runtime_interface.ts";
import { GATEWAY_URL_PREFIX } from "../../nats/address.ts";
import { parseTimestamp } from "../../nats/change_stream.ts";
import { connectNats } from "../../nats/connection.ts";
import { findStream } from "../../nats/stream_setup.ts";
import { renameDurably } from "../../runtime/atomic_file.ts";
import { rm } from "../../runtime/file_entries.ts";
import type { ClusterPlanStore } from "../server/cluster_topology.ts";
import { type BrokerFiles, getBrokerFiles, readBrokerState } from "../server/files.ts";
import { stopOrphanedServers } from "../server/orphan_processes.ts";
import { isStorageFormatSupported } from "../server/storage_format.ts";
import { readLatestMessages, type StoredMessage } from "../server/store_integrity.ts";
import { disconnectOnExit } from "../../nats/disposal.ts";

/** A start waits this long at most. The comparison is then repeated while the broker runs. */
const COMPARISON_TIMEOUT_MS = 5_000;
/** Replicas answer their leader every second. */
const MAX_REPLICA_SILENCE_NS = 2e9;

export class StoreDivergence {
  readonly #files: BrokerFiles;
  /** The latest messages of each stream that has not been compared since the broker was out of contact. */
  #unconfirmed = new Map<string, StoredMessage[]>();

  constructor(private readonly plans: ClusterPlanStore, private readonly keyFile: string, private readonly log: Log) {
    this.#files = getBrokerFiles(plans.path);
  }

  /** Call this while the broker is stopped or lacks a quorum. Otherwise it may store a message before its leader does. */
  async noteLatestMessages(): Promise<void> {
    try {
      if (!isStorageFormatSupported(readBrokerState(this.#files)?.serverVersion)) return;
      this.#unconfirmed = new Map([...await readLatestMessages(this.#files.store), ...this.#unconfirmed]);
    } catch (error) {
      this.log.warn("cannot read the broker's store to compare it with the others", { error: errorMessage(error) });
    }
  }

  /** Returns a stream that lacks one of those messages. Streams whose leader does not respond remain for the next call. */
  async findDivergedStream(listGateways: () => readonly string[]): Promise<string | undefined> {
    if (this.#unconfirmed.size === 0) return undefined;
    const timeout = AbortSignal.timeout(COMPARISON_TIMEOUT_MS);
    return await untilAborted(this.#compare(listGateways()), timeout).catch((error) => {
      this.log.debug("cannot compare the store with the other brokers yet", { error: errorMessage(error) });
      return undefined;
    });
  }

  /** Moves the store of the stopped broker aside, so that it copies the streams from the others. */
  async setStoreAside(stream: string): Promise<void> {
    const kept = `${this.#files.store}-diverged`;
    await stopOrphanedServers(this.#files, this.log);
    await rm(kept, { recursive: true, force: true });
    renameDurably(this.#files.store, kept);
    this.forgetMessages();
    const message = "the other brokers have continued without messages that this broker has; copying their streams";
    this.log.warn(message, { stream, kept });
  }

  forgetMessages(): void {
    this.#unconfirmed.clear();
  }

  async #compare(gateways: readonly string[]): Promise<string | undefined> {
    const link = await connectNats({
      urls: gateways.map((address) => GATEWAY_URL_PREFIX + address),
      auth: { kind: "credentials", file: this.keyFile },
      gateways: { ownAddress: () => undefined, readAuthorities: () => this.plans.authorities, retriesRejections: true },
    }, this.log);
    await using _connection = disconnectOnExit(link);
    const manager = await jetstreamManager(link.connection, { checkAPI: false });
    for (const [stream, messages] of this.#unconfirmed) {
      const info = await findStream(manager, stream);
      const lost = info && await Promise.all(messages.map((message) => isLost(manager, info, message)));
      if (!lost?.includes(true)) this.#unconfirmed.delete(stream);
      else if (hasMajorityWithout(readBrokerState(this.#files)?.serverName, info!)) return stream;
    }
    return undefined;
  }
}

/** A message that has expired, or that a later value of its key has replaced, is not lost. */
async function isLost(manager: JetStreamManager, info: StreamInfo, message: StoredMessage): Promise<boolean> {
  const { sequence, subject, time } = message;
  if (info.state.last_seq < sequence) return true;
  const stored = await manager.streams.getMessage(info.config.name, { seq: sequence });
  if (stored !== null) return parseTimestamp(stored.timestamp) !== time;
  const latest = await manager.streams.getMessage(info.config.name, { last_by_subj: subject });
  return latest !== null && latest.seq < sequence;
}

/** Excludes a standalone broker, and a leader that is cut off and has not yet noticed its successor. */
function hasMajorityWithout(server: string | undefined, { cluster, config }: StreamInfo): boolean {
  if (!cluster?.leader || cluster.leader === server) return false;
  const followers = (cluster.replicas ?? []).filter(({ name, active }) =>
    name !== server && active > 0 && active < MAX_REPLICA_SILENCE_NS
  );
  return followers.length > 0 && 2 * (followers.length + 1) > config.num_replicas;
}
