/**
 * Defines the broadcast from which the brokers learn where a site's visitors write. It is not stored, and safety does not
 * depend on it. See docs/internals/regions.md.
 */
import { decodeJsonFields } from "./bytes.ts";

/** The last part of the subject. */
export const WRITES_SUBJECT = "writes";

/** A node's count of its own visitors' write requests since its previous report. */
export interface WriteReport {
  /** The broker that the node is connected to. */
  readonly server: string;
  readonly count: number;
}

/** Returns undefined for malformed data. */
export function decodeWriteReport(data: Uint8Array): WriteReport | undefined {
  const { server, count } = decodeJsonFields(data);
  const isValid = typeof server === "string" && typeof count === "number" && Number.isSafeInteger(count) && count > 0;
  return isValid ? { server, count } : undefined;
}
