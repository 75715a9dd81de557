/** Defines the pulse that a node broadcasts while it has a ticket. Pulses are not stored, so they need no leader. */
import { decodeJsonFields } from "./bytes.ts";

/** The last part of the subject. */
export const PULSE_SUBJECT = "pulse";

export interface Pulse {
  readonly node: string;
  /** The broker that the node is connected to, if both are on one machine. */
  readonly server: string | undefined;
  readonly isHolder: boolean;
}

/** Returns undefined for malformed data. */
export function decodePulse(data: Uint8Array): Pulse | undefined {
  const { node, server = null, isHolder } = decodeJsonFields(data);
  const isValid = typeof node === "string" && (server === null || typeof server === "string") &&
    typeof isHolder === "boolean";
  return isValid ? { node, server: server ?? undefined, isHolder } : undefined;
}
