/** Follows the cluster's merge policy. The registry is read only after a notification or a reconnection. */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { supportsKeys } from "../core/registry_client.ts";
import type { Log } from "../core/runtime_interface.ts";
import {
  isSamePolicy,
  MERGE_POLICY_KEY,
  type MergePolicy,
  readMergePolicy,
  ROW_POLICY,
} from "../sqlite/metadata/merge_policy.ts";

const RETRY_MS = 5_000;

export interface MergePolicySyncOptions {
  readonly db: Database;
  readonly log: Log;
  /** Wakes the replication loop. */
  readonly wake: () => void;
  /** Installs the triggers for a policy. */
  readonly adopt: (policy: MergePolicy) => void;
}

export class MergePolicySync {
  private registry: Registry | undefined;
  private nextReadAt = Infinity;
  private isReading = false;
  /** The policy that was last passed to `adopt`. It may not be installed yet. */
  private adopted: MergePolicy | undefined;

  constructor(private readonly options: MergePolicySyncOptions) {}

  connect(registry: Registry, signal: AbortSignal): void {
    if (!supportsKeys(registry) || this.registry === registry) return;
    this.registry = registry;
    const schedule = () => {
      this.nextReadAt = -Infinity;
      this.options.wake();
    };
    signal.addEventListener("abort", MERGE_POLICY_KEY.watch(registry, schedule), { once: true });
    schedule();
  }

  /**
   * Returns the time until the next step is needed, in milliseconds.
   * @throws transient errors, such as a locked database
   */
  step(now: number): number {
    if (!this.isReading && now >= this.nextReadAt) this.read(now);
    return this.isReading ? Infinity : this.nextReadAt - now;
  }

  private read(now: number): void {
    const { db, log, wake, adopt } = this.options;
    const local = this.adopted ?? readMergePolicy(db);
    [this.isReading, this.nextReadAt] = [true, Infinity];
    // A registry that was recreated gets the policy back from the first node that connects.
    const restore = (stored: MergePolicy | undefined) =>
      stored === undefined && !isSamePolicy(local, ROW_POLICY) ? local : undefined;
    MERGE_POLICY_KEY.update(this.registry!, restore).then((policy) => {
      if (policy === undefined || isSamePolicy(policy, local)) return;
      log.info("adopting the cluster's merge policy", { merge: policy.mode, exceptions: policy.tables.length });
      adopt(this.adopted = policy);
    }, (error) => {
      log.debug("failed to read the merge policy; will retry", { error: String(error) });
      this.nextReadAt = Math.min(this.nextReadAt, now + RETRY_MS);
    }).finally(() => {
      this.isReading = false;
      wake();
    });
  }
}
