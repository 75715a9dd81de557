/**
 * Keeps the database's merge and AUTOINCREMENT policies in step with the registry, which is read only after a
 * notification, a reconnection or a local change.
 */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { supportsKeys } from "../core/registry_client.ts";
import { Notifier, runTask, type TaskContext } from "../core/task_runner.ts";
import { transaction } from "../sqlite/driver/connection.ts";
import {
  adoptAutoincrementPolicy,
  AUTOINCREMENT_KEY,
  readAutoincrementPolicy,
  type SharedAutoincrementPolicy,
} from "../sqlite/metadata/autoincrement_policy.ts";
import {
  isSamePolicy,
  MERGE_POLICY_KEY,
  type MergePolicy,
  readMergePolicy,
  ROW_POLICY,
} from "../sqlite/metadata/merge_policy.ts";
import type { CommitWindowRunner } from "./repair/context.ts";

interface FollowerOptions extends TaskContext {
  readonly db: Database;
  /** Wakes the replication loop. */
  readonly wake: () => void;
}

interface MergePolicySyncOptions extends FollowerOptions {
  /** Installs the triggers for a policy. */
  readonly adopt: (policy: MergePolicy) => void;
}

export function followMergePolicy(registry: Registry, options: MergePolicySyncOptions): void {
  if (!supportsKeys(registry)) return;
  const { db, runtime: { log }, adopt, wake } = options;
  /** The policy that was last passed to `adopt`. It may not be installed yet. */
  let adopted: MergePolicy | undefined;
  const run = async () => {
    const local = adopted ?? readMergePolicy(db);
    // A registry that was recreated gets the policy back from the first node that connects.
    const restore = (stored: MergePolicy | undefined) =>
      stored === undefined && !isSamePolicy(local, ROW_POLICY) ? local : undefined;
    const policy = await MERGE_POLICY_KEY.update(registry, restore);
    if (policy === undefined || isSamePolicy(policy, local)) return;
    log.info("adopting the cluster's merge policy", { merge: policy.mode, exceptions: policy.tables.length });
    adopt(adopted = policy);
    wake();
  };
  void runTask({ name: "follow the merge policy", wakeOn: [MERGE_POLICY_KEY.writes(registry)], run }, options);
}

interface AutoincrementSyncOptions extends FollowerOptions {
  readonly inCommitWindow: CommitWindowRunner;
  /** Makes the loop look for schema changes, which it otherwise does only after commits of other connections. */
  readonly rescan: () => void;
}

/** Shares the AUTOINCREMENT policy with the registry. The higher version wins, and the registry wins a tie. */
export class AutoincrementSync {
  private readonly localChange = new Notifier();
  /** The registry's policy as of the last response. */
  private shared: SharedAutoincrementPolicy | undefined;
  private isCheckDue = false;

  constructor(private readonly options: AutoincrementSyncOptions) {}

  connect(registry: Registry): void {
    if (!supportsKeys(registry)) return;
    const wakeOn = [AUTOINCREMENT_KEY.writes(registry), this.localChange.subscribe];
    void runTask({ name: "share the AUTOINCREMENT policy", wakeOn, run: () => this.exchange(registry) }, this.options);
  }

  /** Call this after each installation, which may have stored a changed policy. */
  requestCheck(): void {
    this.isCheckDue = true;
  }

  /**
   * Returns the time until the next step is needed, in milliseconds.
   * @throws transient errors, such as a locked database
   */
  step(): number {
    const isAdopted = this.isCheckDue && this.adoptSharedPolicy();
    this.isCheckDue = false;
    return isAdopted ? 0 : Infinity;
  }

  /** Writes the registry's policy to the database, or schedules the reverse. Returns true in the first case. */
  private adoptSharedPolicy(): boolean {
    const { shared, options: { db, inCommitWindow, rescan, runtime: { log } } } = this;
    if (shared === undefined) return false;
    const local = readAutoincrementPolicy(db);
    if (local.version > shared.version) this.localChange.notify();
    const isSame = local.all === shared.all && String(local.reverted ?? []) === String(shared.reverted ?? []);
    if (local.version > shared.version || (local.version === shared.version && isSame)) return false;
    inCommitWindow(() => transaction(db, "IMMEDIATE", () => adoptAutoincrementPolicy(db, shared)));
    log.info("adopted the cluster's AUTOINCREMENT setting", { automatic: shared.all });
    rescan();
    return true;
  }

  private async exchange(registry: Registry): Promise<void> {
    const { all, reverted, version } = readAutoincrementPolicy(this.options.db);
    this.shared = await AUTOINCREMENT_KEY.update(
      registry,
      (stored) => version > stored.version ? { all, reverted, version } : undefined,
    );
    this.isCheckDue = true;
    this.options.wake();
  }
}
