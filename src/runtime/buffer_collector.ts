/**
 * Frees the buffers of a bulk transfer early. They hardly fill V8's young generation, so they would pile up until a
 * full collection, which stops the thread for 50 ms or more. A minor collection takes about 1 ms.
 */
const COLLECT_AFTER_BYTES = 2 * 2 ** 20;

let uncollectedBytes = 0;

/** Takes the size of each transferred buffer. It has no effect without `--expose-gc`, which the executable sets. */
export function collectBuffers(bytes: number): void {
  uncollectedBytes += bytes;
  if (uncollectedBytes < COLLECT_AFTER_BYTES) return;
  uncollectedBytes = 0;
  (globalThis as { gc?(options: { type: "minor" }): void }).gc?.({ type: "minor" });
}
