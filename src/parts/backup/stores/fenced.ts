/** A store that rejects every operation while another copy of the cluster, such as a cloned server, is its writer. */
import { runTask } from "../../../core/task_runner.ts";
import { EXIT, MarmotError } from "../../../core/errors.ts";
import type { Runtime } from "../../../core/runtime_interface.ts";
import type { Store } from "../../../core/store_interface.ts";
import { type KeyValueRegistry, supportsKeys } from "../../../core/registry_client.ts";
import { bytesToHex } from "../../../wire/bytes.ts";
import {
  isFenced,
  isKnownWriter,
  markFenced,
  otherWriterError,
  predatesTakeover,
  readWriter,
  recordWriter,
  wakeWriter,
  type WriterRecord,
} from "./writer_record.ts";
import { WATERMARK_DIRECTORY, WATERMARK_KEY } from "../../../cluster/archive_progress.ts";

export const RENEW_INTERVAL_MS = 20_000;
/** The interval while nothing else is written, because a versioned bucket keeps every renewal. */
export const IDLE_RENEW_INTERVAL_MS = 5 * 60_000;
/** A node that has written nothing to the store for this long is idle. */
export const IDLE_AFTER_MS = 60_000;
/** A writer whose record has not changed for this long is considered stopped. */
export const WRITER_TIMEOUT_MS = 3 * RENEW_INTERVAL_MS;
/** Operations reuse a successful check for this long. */
const CHECK_TTL_MS = 2_000;

export interface FenceContext {
  readonly registry: KeyValueRegistry;
  readonly runtime: Pick<Runtime, "clock" | "log" | "random">;
  /** Host name and database path. */
  readonly location: string;
  /** The ID of the broker or cluster from which this node has taken over. Its registry knew the earlier writers. */
  readonly replacedBroker?: string | undefined;
  clusterId(): string;
  nodeId(): string;
  /** Called before this node takes over a backup that may contain changes which its streams lack. */
  onTakeover(): Promise<unknown>;
}

interface Observation {
  readonly record: WriterRecord;
  /** Whether this copy of the cluster wrote the record. */
  readonly isOwn: boolean;
  readonly firstSeenAt: number;
}

export class FencedStore implements Store {
  readonly description: string;
  private readonly session: string;
  private counter = 0;
  private clusterId: string | undefined;
  private observed: Observation | undefined;
  private checkedAt = -Infinity;
  private wroteAt: number;

  constructor(private readonly inner: Store, private readonly context: FenceContext) {
    this.description = inner.description;
    this.session = bytesToHex(context.runtime.random.bytes(8));
    this.wroteAt = context.runtime.clock.now();
  }

  put: Store["put"] = (name, data, signal) => {
    // A watermark only records that nothing has changed, up to a minute after the last change.
    if (!name.startsWith(`${WATERMARK_DIRECTORY}/`)) this.wroteAt = this.context.runtime.clock.now();
    return this.guard(signal, () => this.inner.put(name, data, signal));
  };
  get: Store["get"] = (name, signal) => this.guard(signal, () => this.inner.get(name, signal));
  has: Store["has"] = (name, signal) => this.guard(signal, () => this.inner.has(name, signal));
  list: Store["list"] = (folder, signal) => this.guard(signal, () => this.inner.list(folder, signal));
  remove: Store["remove"] = (name, signal) => this.guard(signal, () => this.inner.remove(name, signal));

  /** Keeps the writer record changing, even in an idle cluster, so that a disk image is soon out of date. */
  async keepRenewed(signal: AbortSignal): Promise<void> {
    const { registry, runtime } = this.context;
    if (!supportsKeys(registry)) return;
    const run = () => this.renew(signal).then(() => RENEW_INTERVAL_MS);
    // The archiver and the snapshot scheduler get the same errors and report them as problems.
    await runTask({ name: "renew the writer record", run }, { runtime, signal });
  }

  /** Renews the writer record if it is due and no other node of this cluster is doing so. */
  async renew(signal: AbortSignal): Promise<void> {
    const { registry, location, runtime: { clock, log } } = this.context;
    const node = this.context.nodeId();
    const observed = await this.requireWriter(signal);
    const idle = clock.now() - this.wroteAt >= IDLE_AFTER_MS;
    if (observed?.isOwn === false) {
      log.warn("taking over the backup; its previous writer has stopped", { store: this.description });
      await this.context.onTakeover();
    } else if (observed !== undefined) {
      const { record, firstSeenAt } = observed;
      // A record is first seen one interval after it was written.
      const dueMs = record.idle && idle ? IDLE_RENEW_INTERVAL_MS - RENEW_INTERVAL_MS : 0;
      const graceMs = record.node === node ? 0 : 1.5 * RENEW_INTERVAL_MS;
      if (clock.now() - firstSeenAt < dueMs + graceMs) return;
    }
    const watermark = await WATERMARK_KEY.get(registry) ?? observed?.record.watermark;
    const replacedBrokers = [this.context.replacedBroker ?? []].flat();
    const writer = { session: this.session, counter: ++this.counter, node, location, idle, watermark, replacedBrokers };
    await recordWriter({ store: this.inner, cluster: this.cluster, registry }, writer, observed?.record, signal);
  }

  private get cluster(): string {
    return this.clusterId ??= this.context.clusterId();
  }

  private async guard<T>(signal: AbortSignal, operation: () => Promise<T>): Promise<T> {
    const now = this.context.runtime.clock.now();
    if (now - this.checkedAt >= CHECK_TTL_MS) {
      await this.requireWriter(signal);
      this.checkedAt = now;
    }
    return await operation();
  }

  /** @throws MarmotError (conflict) unless this copy of the cluster may write to the store */
  private async requireWriter(signal: AbortSignal): Promise<Observation | undefined> {
    const { registry, location, replacedBroker, runtime: { clock } } = this.context;
    const observed = await this.observe(signal);
    if (observed === undefined) return undefined;
    const { record, isOwn, firstSeenAt } = observed;
    if (!isOwn && replacedBroker !== undefined && predatesTakeover(record, replacedBroker)) return observed;
    const isSameLocation = record.location === location;
    if (isOwn && (isSameLocation || record.node !== this.context.nodeId())) return observed;
    if (!isOwn && (!isSameLocation || await isFenced(registry))) throw otherWriterError(this.inner, record);
    // The node was moved, or rolled back in place. If it is a clone instead, the original will renew its record.
    if (record.idle) {
      await wakeWriter(this.inner, this.cluster, record, signal);
      this.observed = { ...observed, firstSeenAt: clock.now() };
    } else if (clock.now() - firstSeenAt >= WRITER_TIMEOUT_MS) return observed;
    throw new MarmotError(
      `Cannot back up to ${this.description} yet: this node was moved, restored or cloned. Backups resume in about a ` +
        `minute unless the previous writer (${record.location}) is still running.`,
      EXIT.conflict,
    );
  }

  private async observe(signal: AbortSignal): Promise<Observation | undefined> {
    const { registry, runtime: { clock } } = this.context;
    const previous = this.observed;
    const record = await readWriter(this.inner, this.cluster, signal).catch((error) => {
      // A store outage also blocks the other writer, so it must not count toward the timeout.
      this.observed &&= { ...this.observed, firstSeenAt: Infinity };
      throw error;
    });
    if (record === undefined) return this.observed = undefined;
    const isUnchanged = previous?.record.session === record.session && previous.record.counter === record.counter;
    const isOwn = record.session === this.session || (isUnchanged && previous.isOwn) ||
      await isKnownWriter(registry, record);
    if (!isOwn && previous !== undefined && !isUnchanged) await markFenced(registry);
    const firstSeenAt = Math.min(isUnchanged ? previous.firstSeenAt : Infinity, clock.now());
    return this.observed = { record, isOwn, firstSeenAt };
  }
}
