/** Gives a node that a signal has stopped time to publish its pending changes, because its disk may not be used again. */
import process from "node:process";
import { setTimeout } from "node:timers";
import { PUBLISH_STOP_TIMEOUT_MS } from "../../core/defaults.ts";
import { DUPLICATE_SIGNAL_WINDOW_MS, STOP_SIGNALS } from "../commands/context.ts";

export class GracePeriod {
  /** True once a database has had to wait. */
  isUsed = false;
  /** True once a further signal has ended the period. */
  isSkipped = false;
  #ended: AbortController | undefined;

  /** Call it before the node stops. Without this call, the node does not wait. */
  start(): void {
    const [ended, startedAt] = [this.#ended = new AbortController(), performance.now()];
    const timeout = () => ended.abort(new Error(`not finished after ${PUBLISH_STOP_TIMEOUT_MS / 1_000} s`));
    setTimeout(timeout, PUBLISH_STOP_TIMEOUT_MS).unref();
    for (const name of STOP_SIGNALS) {
      process.on(name, () => {
        if (performance.now() - startedAt < DUPLICATE_SIGNAL_WINDOW_MS) return;
        this.isSkipped = true;
        ended.abort(new Error(`received another signal (${name})`));
      });
    }
  }

  /** See `StopOptions.useGracePeriod`. */
  readonly use = (): AbortSignal | undefined => {
    if (this.#ended === undefined || this.#ended.signal.aborted) return undefined;
    this.isUsed = true;
    return this.#ended.signal;
  };
}
