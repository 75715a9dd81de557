/** Waits for nodes to appear in their cluster's directory. */
import { readNodeReports } from "../../src/cluster/node_directory.ts";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { waitUntil } from "./cluster.ts";
import type { NatsServer } from "./nats.ts";
import { createRecordingLog } from "./recording_log.ts";

/**
 * A node writes its entry in the background after it has connected. Until then it counts as an old version, which makes
 * the first use of the write lease fail after two seconds.
 */
export async function waitUntilListed({ url }: NatsServer, nodes: number, shards = 1): Promise<void> {
  const broker = await connectBroker({ urls: [url], shards }, createRecordingLog());
  try {
    await waitUntil(`${nodes} nodes are listed`, async () => (await readNodeReports(broker.registry)).length === nodes);
  } finally {
    await broker.close();
  }
}
