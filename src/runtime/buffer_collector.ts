/**
 * Frees the buffers of a bulk transfer early. They hardly fill V8's young generation, so they would pile up until a
 * full collection, which stops the thread for 50 ms or more. A minor collection takes about 1 ms.
 *
 * Deno collects nothing without `--expose-gc`, which the executable sets. Bun collects in the background, but only after
 * tens of megabytes in each thread, so a machine with little memory asks for that sooner.
 */
import process from "node:process";
import { hasLittleMemory } from "./memory_limit.ts";

const COLLECT_AFTER_BYTES = 2 * 2 ** 20;
/** Only a full collection frees a buffer that has survived two minor ones. V8 itself lets 64 MB of them accumulate. */
const MAX_SURVIVING_BYTES = 6 * 2 ** 20;
const LARGE_TRANSFER_BYTES = 16 * 2 ** 20;
export const LARGE_BUFFER_BYTES = 8 * 2 ** 20;
/** A transfer has ended after this many checks without a collection. */
const QUIET_CHECKS = 15;
/** No other collection shrinks the young generation. It takes about 200 ms, so ordinary traffic must not cause it. */
const COMPACTION = { type: "major", flavor: "last-resort" } as const;

const v8 = globalThis as { gc?: (options: { type: "minor" | "major"; flavor?: "last-resort" }) => void };
const bun = process.versions.bun === undefined
  ? undefined
  : process.getBuiltinModule("bun") as unknown as { gc(isSynchronous: boolean): void };

let uncollectedBytes = 0;
/** The lowest size of this thread's buffers since the last full collection. */
let liveBufferBytes = Infinity;
let transferBytes = 0;
let quietChecks = 0;

/** Takes the size of each transferred buffer. A machine with little memory also accepts full collections. */
export function collectBuffers(bytes: number): void {
  uncollectedBytes += bytes;
  if (uncollectedBytes < COLLECT_AFTER_BYTES) return;
  const hasBecomeLarge = transferBytes < LARGE_TRANSFER_BYTES &&
    transferBytes + uncollectedBytes >= LARGE_TRANSFER_BYTES;
  const countRounds = (total: number) => Math.floor(total / MAX_SURVIVING_BYTES);
  if (hasLittleMemory() && countRounds(transferBytes + uncollectedBytes) > countRounds(transferBytes)) bun?.gc(true);
  transferBytes += uncollectedBytes;
  uncollectedBytes = quietChecks = 0;
  if (v8.gc === undefined) return;
  v8.gc({ type: "minor" });
  if (!hasLittleMemory()) return;
  if (hasBecomeLarge) v8.gc(COMPACTION);
  const { external } = process.memoryUsage();
  liveBufferBytes = Math.min(liveBufferBytes, external);
  if (external - liveBufferBytes < MAX_SURVIVING_BYTES) return;
  v8.gc({ type: "major" });
  liveBufferBytes = process.memoryUsage().external;
}

/**
 * Takes the size of one buffer that is about to be allocated. If it is large, this frees the earlier copies of its
 * contents, which would otherwise add up. The collection takes less time than handling such a buffer.
 */
export function makeRoomForBuffer(bytes: number): void {
  if (bytes < LARGE_BUFFER_BYTES) return;
  v8.gc?.({ type: "major" });
  bun?.gc(true);
}

/** Compacts this thread's heap once a large transfer has ended. Call it about once a second. */
export function shrinkHeapAfterTransfer(): void {
  if (++quietChecks !== QUIET_CHECKS) return;
  if (transferBytes >= LARGE_TRANSFER_BYTES) {
    v8.gc?.(COMPACTION);
    bun?.gc(true);
  }
  transferBytes = 0;
}
