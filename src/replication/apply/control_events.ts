/** Events that an apply transaction produces for the repair and verification protocols. */
import type { OpenRepairRequest } from "../../sqlite/metadata/repair_requests.ts";
import type { RepairRequestHeader, RepairResponse } from "../../wire/gap_repair_codec.ts";
import type { VerifyMessage } from "../../wire/verify_codec.ts";

/**
 * An event must be handled after the commit and before the next transaction, because its handler reads the tables at
 * that stream position.
 */
export type ControlEvent =
  | {
    readonly kind: "repair request";
    readonly request: OpenRepairRequest;
    readonly header: RepairRequestHeader;
    readonly digests: BigUint64Array;
  }
  | { readonly kind: "repair response"; readonly response: RepairResponse; readonly frame: Uint8Array }
  /** This node or another node has finished repairing the table. */
  | { readonly kind: "repair finished"; readonly table: string }
  | { readonly kind: "verification"; readonly shard: number; readonly origin: string; readonly message: VerifyMessage };
