/** Keeps a node's application stopped while any node runs a maintenance. See docs/internals/maintenance.md. */
import { Alarm, sleepUnlessAborted } from "../core/async.ts";
import type { Registry } from "../core/broker_interface.ts";
import { errorMessage } from "../core/errors.ts";
import { jsonKey, type RegistryKey } from "../core/registry_client.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { LeaseUnavailableError } from "../core/write_lease_interface.ts";
import type { Node } from "../node/node.ts";

/** A maintenance is abandoned if its record stays unchanged for this long. */
const SILENCE_MS = 15_000;
const RETRY_MS = 1_000;

export interface MaintenanceRecord {
  readonly id: string;
  /** After "abandoned", it is unknown whether a result will still be published. */
  readonly state: "running" | "ended" | "abandoned";
  readonly beat: number;
  /** The IDs of the nodes that have stopped their applications. */
  readonly paused: readonly string[];
}

export const MAINTENANCE_KEY: RegistryKey<MaintenanceRecord> = jsonKey<MaintenanceRecord>("maintenance", {
  id: "",
  state: "ended",
  beat: 0,
  paused: [],
});

/** What runs beside the node. */
export interface Pausable {
  pause(): Promise<void>;
  resume(): void;
}

export class SitePause {
  isPaused = false;
  /** True once it is known whether a maintenance is running. */
  isKnown = false;
  /** True while working copies are at the paths of the databases. */
  hasWorkingCopies = false;
  private services: Pausable | undefined;
  private heard = { beat: "", at: 0 };

  constructor(private readonly runtime: Runtime, private readonly signal: AbortSignal) {}

  async attach(services: Pausable): Promise<void> {
    this.services = services;
    if (this.isPaused) await services.pause();
  }

  /** Runs until the site stops. */
  async follow(node: Node, registry: Registry): Promise<void> {
    const { signal, runtime: { clock, log } } = this;
    const changes = new Alarm();
    let isStale = true;
    const unsubscribe = MAINTENANCE_KEY.watch(registry, () => {
      isStale = true;
      changes.ring();
    });
    for (let reported = ""; !signal.aborted;) {
      try {
        isStale = false;
        await this.step(node, registry);
        if (!isStale) await changes.nextUnlessAborted(this.isPaused ? AbortSignal.timeout(RETRY_MS) : signal);
      } catch (error) {
        const reason = errorMessage(error);
        const isNews = this.isPaused && reason !== reported && !signal.aborted;
        log[isNews ? "warn" : "debug"]("cannot tell whether the maintenance has ended; still trying", { reason });
        reported = reason;
        await sleepUnlessAborted(clock, RETRY_MS, signal);
      }
    }
    unsubscribe();
  }

  private async step(node: Node, registry: Registry): Promise<void> {
    const { state } = await MAINTENANCE_KEY.update(registry, (record) => this.answer(record, node.id));
    this.isKnown = true;
    if (state === "running" && !this.isPaused) {
      this.runtime.log.info("pausing for maintenance");
      this.isPaused = true;
      await this.services?.pause();
      await this.step(node, registry);
    } else if (state !== "running" && this.isPaused && !this.hasWorkingCopies) {
      if (state === "abandoned") await this.settleOutcome(node);
      if (!await node.writeLease.catchUp({ isFresh: true, signal: this.signal })) return;
      this.runtime.log.info("resuming after maintenance", { state });
      this.isPaused = false;
      this.services?.resume();
    }
  }

  /** Returns the record with this node's acknowledgement, or abandons it. */
  private answer(record: MaintenanceRecord, nodeId: string): MaintenanceRecord | undefined {
    if (record.state !== "running" || !this.isPaused) return undefined;
    const [beat, now] = [`${record.id} ${record.beat}`, this.runtime.clock.now()];
    if (beat !== this.heard.beat) this.heard = { beat, at: now };
    if (!record.paused.includes(nodeId)) return { ...record, paused: [...record.paused, nodeId] };
    return now - this.heard.at > SILENCE_MS ? { ...record, state: "abandoned" } : undefined;
  }

  /** A turn under the lease follows the commit of the result, or the revocation that rules it out. */
  private async settleOutcome({ writeLease }: Node): Promise<void> {
    try {
      const hold = await writeLease.acquire({ use: "request", mayForward: true, signal: this.signal });
      await hold.release(this.signal);
    } catch (error) {
      // For any other reason, another node has had its turn, or this node never gets one.
      if (!(error instanceof LeaseUnavailableError) || ["unreachable", "not ready"].includes(error.reason)) throw error;
    }
  }
}
