/**
 * Detects that the application cannot complete writes on this node. Unlike an obstacle, a fault refuses no work, because
 * that may be what frees the disk. It only makes the node give way to others; see offers.ts.
 */
import { unlessLocked } from "../../sqlite/driver/connection.ts";

export const FAULT_CHECK_MS = 250;
/** A transaction that lasts longer makes other requests wait inside the application, where they can only time out. */
const LONG_TRANSACTION_MS = 1_000;

/** The disk is full or failing, or one transaction keeps the write lock. */
export type WriteFault = "storage" | "locked";

export interface FaultProbes {
  isStorageFailing(): boolean;
  isLocked(): boolean;
  /** Changes with each commit of the application. */
  readDataVersion(): number;
}

export class WriteFaults {
  private fault: WriteFault | undefined;
  private checkedAt = -Infinity;
  private lock: { readonly version: number | undefined; readonly since: number } | undefined;

  constructor(private readonly probes: FaultProbes) {}

  find(now: number): WriteFault | undefined {
    if (now - this.checkedAt < FAULT_CHECK_MS) return this.fault;
    this.checkedAt = now;
    const isLocked = this.measureLockMs(now) >= LONG_TRANSACTION_MS;
    return this.fault = this.probes.isStorageFailing() ? "storage" : isLocked ? "locked" : undefined;
  }

  /** Returns for how long the write lock has been held without a commit. */
  private measureLockMs(now: number): number {
    if (!this.probes.isLocked()) {
      this.lock = undefined;
      return 0;
    }
    const version = this.readVersion();
    if (this.lock === undefined || this.lock.version !== version) this.lock = { version, since: now };
    return now - this.lock.since;
  }

  /** With a rollback journal, a writer can also keep readers out. */
  private readVersion(): number | undefined {
    return unlessLocked(() => this.probes.readDataVersion());
  }
}
