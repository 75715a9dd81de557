/**
 * Defines the broadcasts that keep the write lease and the brokers' leaders together in a cluster that spans regions.
 * They are not stored, and safety depends on none of them. See docs/internals/regions.md.
 */
import { decodeJsonFields } from "./bytes.ts";

/** The last parts of the subjects. */
export const WRITES_SUBJECT = "writes";
export const HOME_SUBJECT = "home";
export const CLAIM_SUBJECT = "claim";

/** A node's count of its own visitors' write requests since its previous report. */
export interface WriteReport {
  readonly stream: string;
  /** The broker that the node is connected to. */
  readonly server: string;
  /** True if that broker is the node's own, and the node could run other nodes' requests. */
  readonly canHold: boolean;
  readonly count: number;
}

/** The brokers' response to a report, if they are far apart. */
export interface HomeNotice {
  /** The broker that leads the stream. */
  readonly server: string;
  /** True if any two brokers are a majority. A forwarded request then proves that an idle holder is not cut off. */
  readonly mayStay: boolean;
}

/** Announces that a node is requesting the lease, and will not forward its work instead. */
export interface Claim {
  readonly node: string;
}

/** Like the other decoders, it returns undefined for malformed data. */
export function decodeWriteReport(data: Uint8Array): WriteReport | undefined {
  const { stream, server, canHold, count } = decodeJsonFields(data);
  const isValid = typeof stream === "string" && typeof server === "string" && typeof canHold === "boolean" &&
    typeof count === "number" && Number.isSafeInteger(count) && count > 0;
  return isValid ? { stream, server, canHold, count } : undefined;
}

export function decodeHomeNotice(data: Uint8Array): HomeNotice | undefined {
  const { server, mayStay } = decodeJsonFields(data);
  return typeof server === "string" && typeof mayStay === "boolean" ? { server, mayStay } : undefined;
}

export function decodeClaim(data: Uint8Array): Claim | undefined {
  const { node } = decodeJsonFields(data);
  return typeof node === "string" ? { node } : undefined;
}
