/** Watches the free space on the disk of this node's embedded broker and adjusts stream retention to it. */
import { sleepUnlessAborted } from "../core/async.ts";
import type { Broker } from "../core/broker_interface.ts";
import type { Problems } from "../core/problems.ts";
import type { Runtime } from "../core/runtime_interface.ts";
import { timeUntilTick } from "../core/ticks.ts";

const POLL_INTERVAL_MS = 1_000;
/** The streams are queried when free space has changed by this share, and otherwise once per interval. */
const SIGNIFICANT_SHARE = 1 / 8;
const REFRESH_INTERVAL_MS = 60_000;
/** Fewer consecutive failures are expected while a broker restarts or elects a leader. */
const MAX_FAILURES = 30;

interface RetentionContext {
  readonly runtime: Runtime;
  readonly problems: Problems;
  readonly signal: AbortSignal;
}

/** Polls the free disk space and adjusts retention until the signal is aborted. */
export async function monitorRetention(broker: Broker, { runtime, problems, signal }: RetentionContext): Promise<void> {
  if (broker.fitRetention === undefined || broker.freeBytes === undefined) return;
  const { clock, log } = runtime;
  const message = "cannot adjust stream retention to the free disk space";
  const failing = problems.condition({ subject: "broker", message, level: "warn", warnsOnly: true });
  let last = { freeBytes: 0, time: -Infinity };
  let failures = 0;
  const isDue = (freeBytes: number) =>
    Math.abs(freeBytes - last.freeBytes) > last.freeBytes * SIGNIFICANT_SHARE ||
    clock.now() - last.time >= REFRESH_INTERVAL_MS;
  while (!signal.aborted) {
    try {
      const [freeBytes, server] = [await broker.freeBytes(), broker.server?.()];
      if (freeBytes !== undefined && server !== undefined && isDue(freeBytes)) {
        await broker.fitRetention({ server, freeBytes });
        last = { freeBytes, time: clock.now() };
      }
      failures = 0;
      failing.clear();
    } catch (error) {
      if (++failures >= MAX_FAILURES) failing.raise(`${message}: ${String(error)}`);
      else log.debug(message, { error: String(error) });
    }
    await sleepUnlessAborted(clock, timeUntilTick(clock.now(), POLL_INTERVAL_MS), signal);
  }
}
