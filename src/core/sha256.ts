/** Computes the digests that identify content and stand in for secrets. */
import { createHash } from "node:crypto";

/** Web Crypto would use another thread, but nearly twice the CPU time. */
export function sha256Hex(data: string | Uint8Array): string {
  return createHash("sha256").update(data).digest("hex");
}
