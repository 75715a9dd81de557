/**
 * Shares the AUTOINCREMENT policy between the database and the registry. The higher version wins, and the registry
 * wins a tie. The registry is read only after a notification, a reconnection or a local change of the policy.
 */
import type { Registry } from "../core/broker_interface.ts";
import type { Database } from "../core/database_interface.ts";
import { jsonKey, supportsKeys } from "../core/registry_client.ts";
import type { Log } from "../core/runtime_interface.ts";
import { transaction } from "../sqlite/driver/connection.ts";
import {
  readAutoincrementPolicy,
  requestAutoincrementPolicy,
  type SharedAutoincrementPolicy,
} from "../sqlite/metadata/autoincrement_policy.ts";
import type { CommitWindowRunner } from "./repair/context.ts";

const POLICY_KEY = jsonKey<SharedAutoincrementPolicy>("autoincrement", { all: false, version: 0 });
const RETRY_MS = 5_000;

export interface AutoincrementSyncOptions {
  readonly db: Database;
  readonly log: Log;
  readonly between: CommitWindowRunner;
  /** Wakes the replication loop. */
  readonly wake: () => void;
  /** Makes the loop look for schema changes, which it otherwise does only after commits of other connections. */
  readonly rescan: () => void;
}

export class AutoincrementSync {
  private registry: Registry | undefined;
  /** The registry's policy as of the last response. */
  private shared: SharedAutoincrementPolicy | undefined;
  private isCheckDue = false;
  private nextExchangeAt = Infinity;

  constructor(private readonly options: AutoincrementSyncOptions) {}

  connect(registry: Registry, signal: AbortSignal): void {
    if (!supportsKeys(registry) || this.registry === registry) return;
    this.registry = registry;
    const schedule = () => {
      this.nextExchangeAt = -Infinity;
      this.options.wake();
    };
    signal.addEventListener("abort", POLICY_KEY.watch(registry, schedule), { once: true });
    schedule();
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
    if (now >= this.nextExchangeAt) this.exchange(now);
    return isAdopted ? 0 : this.nextExchangeAt - now;
  }

  /** Writes the registry's policy to the database, or schedules the reverse. Returns true in the first case. */
  private adoptSharedPolicy(): boolean {
    const { shared, options: { db, between, rescan, log } } = this;
    if (shared === undefined) return false;
    const local = readAutoincrementPolicy(db);
    if (local.version > shared.version) this.nextExchangeAt = -Infinity;
    if (local.version > shared.version || (local.version === shared.version && local.all === shared.all)) return false;
    const adopt = () => {
      // A command may have changed the policy since it was read.
      const current = readAutoincrementPolicy(db);
      if (current.version <= shared.version) requestAutoincrementPolicy(db, { ...current, ...shared });
    };
    between(() => transaction(db, "IMMEDIATE", adopt));
    log.info("adopted the cluster's AUTOINCREMENT setting", { automatic: shared.all });
    rescan();
    return true;
  }

  private exchange(now: number): void {
    const { db, log, wake } = this.options;
    const { all, version } = readAutoincrementPolicy(db);
    this.nextExchangeAt = Infinity;
    POLICY_KEY.update(this.registry!, (stored) => version > stored.version ? { all, version } : undefined).then(
      (stored) => {
        [this.shared, this.isCheckDue] = [stored, true];
      },
      (error) => {
        log.debug("failed to share the AUTOINCREMENT setting; will retry", { error: String(error) });
        this.nextExchangeAt = Math.min(this.nextExchangeAt, now + RETRY_MS);
      },
    ).finally(wake);
  }
}
