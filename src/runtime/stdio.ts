/** Writes synchronously to standard output or standard error, so that no output is lost when the process exits. */
import { writeSync } from "node:fs";
import { errorCode } from "../core/errors.ts";

export const STDOUT = 1;
export const STDERR = 2;

/** Number of attempts to write to a full pipe, `PIPE_WAIT_MS` apart, before its reader is considered dead. */
const MAX_PIPE_ATTEMPTS = 200;
const PIPE_WAIT_MS = 5;

/** Writes `text` before returning. Errors are ignored because a closed pipe must not stop replication. */
export function writeStdio(target: typeof STDOUT | typeof STDERR, text: string): void {
  let rest: Uint8Array = new TextEncoder().encode(text);
  for (let attempts = 0; rest.length > 0 && attempts < MAX_PIPE_ATTEMPTS; attempts++) {
    try {
      rest = rest.subarray(writeSync(target, rest));
      attempts = 0;
    } catch (error) {
      if (errorCode(error) !== "EAGAIN") return;
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, PIPE_WAIT_MS);
    }
  }
}
