/** Exchanges a shard's running hash with the other nodes, and reports those that differ. See docs/internals/repair.md. */
import { Buffer } from "node:buffer";
import type { Broker } from "../core/broker_interface.ts";
import { runTask, type WakeSource } from "../core/task_runner.ts";
import { formatNodeName } from "../state/data_directory.ts";
import type { RunningContext } from "./context.ts";

/** The nodes' delays differ by up to `SPREAD_MS`, so that the first announcement makes the equal ones unnecessary. */
const DELAY_MS = 20_000;
const SPREAD_MS = 5_000;
/** Announcements can be lost, so an idle cluster repeats them, with pauses that double up to this. */
const MAX_PAUSE_MS = 300_000;
/** Nodes that differ keep announcing. One that has been silent for this long has stopped or was replaced. */
const EXPIRY_MS = 60_000;
const ANNOUNCEMENT = /^(\d+) (\d+) (\d+) (\w+) (.+)/;

export async function monitorHistory(broker: Broker, shard: number, context: RunningContext): Promise<void> {
  const { messenger, streams: { [shard]: stream } } = broker;
  if (messenger === undefined) return;
  const [name, subject] = [stream!.name, `hash.${stream!.name}`];
  const fork = context.problems.condition({ subject: "shard", name, message: "histories differ", warnsOnly: true });
  /** The announcements that wait for the cursor by node ID, and the time of the last mismatch by node name. */
  const heard = new Map<string, { sequence: number; since: number; hash: number; node: string }>();
  const differing = new Map<string, number>();
  /** The last announcement of this node's history by any node, and the next one by this node. */
  let last: { sequence: number; at: number } | undefined;
  let next: typeof last;
  let pauseMs = 0;
  const noteAnnouncement = (sequence: number, at: number) => {
    pauseMs = sequence === last?.sequence ? Math.min(2 * pauseMs + DELAY_MS, MAX_PAUSE_MS) : 0;
    [last, next] = [{ sequence, at }, undefined];
  };
  // After an interruption, the stream may have been restored.
  const reset = () => {
    heard.clear();
    last = next = undefined;
  };
  const listen: WakeSource = (wake) =>
    messenger.subscribe(subject, (data) => {
      const [, sequence, since, hash, id, node] = ANNOUNCEMENT.exec(new TextDecoder().decode(data)) ?? [];
      if (node) heard.set(id!, { sequence: Number(sequence), since: Number(since), hash: Number(hash), node });
      // A fork can stall this node, so that only the others can compare.
      if (last !== undefined && Number(sequence) > last.sequence) last = undefined;
      wake();
    });
  const run = () => {
    const [{ engine, link }, now] = [context.replication(), context.runtime.clock.now()];
    if (!link.subscribers[shard]?.isReceiving) return reset();
    const [own, cursor] = [engine.applier.hashes[shard]!, engine.applier.cursor(shard).sequence];
    for (const [id, { sequence, since, hash, node }] of heard) {
      if (sequence > cursor || id === engine.nodeId) continue;
      heard.delete(id);
      const result = own.compare(sequence, since, hash);
      if (result === "different") differing.set(node, now);
      if (result !== "equal") last = undefined;
      else if (sequence >= (next?.sequence ?? cursor)) noteAnnouncement(sequence, now);
    }
    const nodes = [...differing].filter(([, at]) => now - at < EXPIRY_MS).map(([node]) => node).join(", ");
    if (nodes === "") fork.clear();
    else fork.raise(`this node and ${nodes} have applied different changes at the same position`, {}, "history_forked");
    if (next !== undefined && now >= next.at) {
      const fields = [cursor, own.since, own.at(cursor), engine.nodeId, formatNodeName(context.place.dbPath)];
      messenger.publish(subject, Buffer.from(fields.join(" ")));
      noteAnnouncement(cursor, now);
    }
    if (nodes === "" && last?.sequence === cursor && now - last.at < pauseMs) return;
    next ??= { sequence: cursor, at: now + DELAY_MS + parseInt(engine.nodeId.slice(0, 8), 16) % SPREAD_MS };
    return next.at - now;
  };
  const wakeOn = [listen, context.activity, () => broker.onConnection(reset)];
  await runTask({ name: "compare histories", wakeOn, intervalMs: 10_000, throttleMs: 1_000, run }, context);
}
