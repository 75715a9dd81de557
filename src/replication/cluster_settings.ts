/**
 * Keeps the database's merge and AUTOINCREMENT policies in step with the registry, which is read only after a
 * notification, a reconnection or a local change.
 */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { jsonKey, type RegistryKey, supportsKeys } from "../core/registry_client.ts";
import type { Log } from "../core/runtime_interface.ts";
import { transaction } from "../sqlite/driver/connection.ts";
import {
  readAutoincrementPolicy,
  requestAutoincrementPolicy,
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

const AUTOINCREMENT_KEY = jsonKey<SharedAutoincrementPolicy>("autoincrement", { all: false, version: 0 });
const RETRY_MS = 5_000;

interface KeyFollowerOptions {
  readonly log: Log;
  /** Wakes the replication loop. */
  readonly wake: () => void;
}

/** Schedules the replication loop's exchanges with one registry key. */
export class KeyFollower {
  private registry: Registry | undefined;
  private nextExchangeAt = Infinity;
  private isExchanging = false;

  /** @param exchange reads or updates the key. Calls never overlap, and a rejection is retried. */
  constructor(
    private readonly key: Pick<RegistryKey<unknown>, "name" | "watch">,
    private readonly options: KeyFollowerOptions,
    private readonly exchange: (registry: Registry) => Promise<void>,
  ) {}

  connect(registry: Registry, signal: AbortSignal): void {
    if (!supportsKeys(registry) || this.registry === registry) return;
    this.registry = registry;
    signal.addEventListener("abort", this.key.watch(registry, () => this.requestExchange()), { once: true });
    this.requestExchange();
  }

  requestExchange(): void {
    this.nextExchangeAt = -Infinity;
    this.options.wake();
  }

  /**
   * Returns the time until the next step is needed, in milliseconds.
   * @throws the errors that `exchange` throws synchronously, such as a locked database
   */
  step(now: number): number {
    if (!this.isExchanging && now >= this.nextExchangeAt) this.startExchange(now);
    return this.isExchanging ? Infinity : this.nextExchangeAt - now;
  }

  private startExchange(now: number): void {
    const { log, wake } = this.options;
    const exchanged = this.exchange(this.registry!);
    [this.isExchanging, this.nextExchangeAt] = [true, Infinity];
    exchanged.catch((error) => {
      log.debug("failed to synchronize a setting; will retry", { key: this.key.name, error: String(error) });
      this.nextExchangeAt = Math.min(this.nextExchangeAt, now + RETRY_MS);
    }).finally(() => {
      this.isExchanging = false;
      wake();
    });
  }
}

interface MergePolicySyncOptions extends KeyFollowerOptions {
  readonly db: Database;
  /** Installs the triggers for a policy. */
  readonly adopt: (policy: MergePolicy) => void;
}

export function followMergePolicy(options: MergePolicySyncOptions): KeyFollower {
  const { db, log, adopt } = options;
  /** The policy that was last passed to `adopt`. It may not be installed yet. */
  let adopted: MergePolicy | undefined;
  return new KeyFollower(MERGE_POLICY_KEY, options, (registry) => {
    const local = adopted ?? readMergePolicy(db);
    // A registry that was recreated gets the policy back from the first node that connects.
    const restore = (stored: MergePolicy | undefined) =>
      stored === undefined && !isSamePolicy(local, ROW_POLICY) ? local : undefined;
    return MERGE_POLICY_KEY.update(registry, restore).then((policy) => {
      if (policy === undefined || isSamePolicy(policy, local)) return;
      log.info("adopting the cluster's merge policy", { merge: policy.mode, exceptions: policy.tables.length });
      adopt(adopted = policy);
    });
  });
}

interface AutoincrementSyncOptions extends KeyFollowerOptions {
  readonly db: Database;
  readonly inCommitWindow: CommitWindowRunner;
  /** Makes the loop look for schema changes, which it otherwise does only after commits of other connections. */
  readonly rescan: () => void;
}

/** Shares the AUTOINCREMENT policy with the registry. The higher version wins, and the registry wins a tie. */
export class AutoincrementSync {
  private readonly follower: KeyFollower;
  /** The registry's policy as of the last response. */
  private shared: SharedAutoincrementPolicy | undefined;
  private isCheckDue = false;

  constructor(private readonly options: AutoincrementSyncOptions) {
    this.follower = new KeyFollower(AUTOINCREMENT_KEY, options, (registry) => this.exchange(registry));
  }

  connect(registry: Registry, signal: AbortSignal): void {
    this.follower.connect(registry, signal);
  }

  /** Call this after each installation, which may have stored a changed policy. */
  requestCheck(): void {
    this.isCheckDue = true;
  }

  /**
   * Returns the time until the next step is needed, in milliseconds.
   * @throws transient errors, such as a locked database
   */
  step(now: number): number {
    const isAdopted = this.isCheckDue && this.adoptSharedPolicy();
    this.isCheckDue = false;
    const delayMs = this.follower.step(now);
    return isAdopted ? 0 : delayMs;
  }

  /** Writes the registry's policy to the database, or schedules the reverse. Returns true in the first case. */
  private adoptSharedPolicy(): boolean {
    const { shared, options: { db, inCommitWindow, rescan, log } } = this;
    if (shared === undefined) return false;
    const local = readAutoincrementPolicy(db);
    if (local.version > shared.version) this.follower.requestExchange();
    const isSame = local.all === shared.all && String(local.reverted ?? []) === String(shared.reverted ?? []);
    if (local.version > shared.version || (local.version === shared.version && isSame)) return false;
    const adopt = () => {
      // A command may have changed the policy since it was read.
      const current = readAutoincrementPolicy(db);
      if (current.version <= shared.version) requestAutoincrementPolicy(db, { ...shared, tables: current.tables });
    };
    inCommitWindow(() => transaction(db, "IMMEDIATE", adopt));
    log.info("adopted the cluster's AUTOINCREMENT setting", { automatic: shared.all });
    rescan();
    return true;
  }

  private exchange(registry: Registry): Promise<void> {
    const { all, reverted, version } = readAutoincrementPolicy(this.options.db);
    const updated = AUTOINCREMENT_KEY.update(
      registry,
      (stored) => version > stored.version ? { all, reverted, version } : undefined,
    );
    return updated.then((stored) => {
      [this.shared, this.isCheckDue] = [stored, true];
    });
  }
}
