/** Periodically signals to other nodes that a long operation is still running. */
import type { Clock } from "./runtime_interface.ts";

export interface Heartbeat {
  readonly clock: Clock;
  readonly intervalMs: number;
  /** Stops the heartbeat, but not the operation. */
  readonly signal?: AbortSignal;
  /** Sends one heartbeat. `count` starts at 1. */
  send(count: number): Promise<unknown>;
  /** A failed heartbeat stops neither the operation nor later heartbeats. */
  onError?(error: unknown): void;
}

/** Sends heartbeats while `operation` runs. Waits for a heartbeat in flight, so that none can overwrite a later write. */
export async function withHeartbeat<T>(heartbeat: Heartbeat, operation: () => Promise<T>): Promise<T> {
  const done = new AbortController();
  const signal = heartbeat.signal === undefined ? done.signal : AbortSignal.any([heartbeat.signal, done.signal]);
  const sending = sendHeartbeats(heartbeat, signal);
  try {
    return await operation();
  } finally {
    done.abort();
    await sending;
  }
}

async function sendHeartbeats(heartbeat: Heartbeat, signal: AbortSignal): Promise<void> {
  for (let count = 1; !signal.aborted; count++) {
    try {
      await heartbeat.clock.sleep(heartbeat.intervalMs, signal);
      if (!signal.aborted) await heartbeat.send(count);
    } catch (error) {
      if (!signal.aborted) heartbeat.onError?.(error);
    }
  }
}
