/** Watches the free space on the disk of this node's embedded broker and adjusts stream retention to it. */
import type { Broker } from "../core/broker_interface.ts";
import { runTask, type TaskContext } from "../core/task_runner.ts";

const POLL_INTERVAL_MS = 1_000;
/** The streams are queried when free space has changed by this share, and otherwise once per interval. */
const SIGNIFICANT_SHARE = 1 / 8;
const REFRESH_INTERVAL_MS = 60_000;

/** Polls the free disk space and adjusts retention until the signal is aborted. */
export async function monitorRetention(broker: Broker, context: TaskContext): Promise<void> {
  if (broker.fitRetention === undefined || broker.freeBytes === undefined) return;
  const { clock } = context.runtime;
  let last = { freeBytes: 0, time: -Infinity };
  const isDue = (freeBytes: number) =>
    Math.abs(freeBytes - last.freeBytes) > last.freeBytes * SIGNIFICANT_SHARE ||
    clock.now() - last.time >= REFRESH_INTERVAL_MS;
  const run = async () => {
    const [freeBytes = Infinity, server] = [await broker.freeBytes!(), broker.server?.()];
    if (freeBytes === Infinity || server === undefined || !isDue(freeBytes)) return;
    await broker.fitRetention!({ server, freeBytes });
    last = { freeBytes, time: clock.now() };
  };
  const name = "adjust stream retention to the free disk space";
  await runTask({ name, subject: "broker", intervalMs: POLL_INTERVAL_MS, run }, context);
}
