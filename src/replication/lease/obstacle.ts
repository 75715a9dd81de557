/** Describes a reason why this node cannot use the write lease now. */
import type { LeaseUse, UnavailableReason } from "../../core/write_lease_interface.ts";

export interface Obstacle {
  readonly reason: UnavailableReason;
  readonly cause: string;
  /** The uses that fail once the obstacle has lasted for `graceMs`. The others keep waiting. */
  readonly fails: readonly LeaseUse[];
  readonly graceMs: number;
  /** True if requests may still be forwarded to the holder. */
  readonly allowsForwarding?: boolean;
}
