/** Operators who want different things of one cluster. */
import assert from "node:assert/strict";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { readTopology, updateTopology } from "../../src/broker/server/cluster_topology.ts";
import { clusterTests, waitUntil } from "../harness/cluster.ts";
import { createRecordingLog } from "../harness/recording_log.ts";
import { runProgram } from "../harness/process.ts";
import { marmotCommand } from "../harness/runtime.ts";

const test = clusterTests({ nodes: 1 });

test("`marmot cluster shrink` ends when somebody wants several brokers again", async ({ a, server }) => {
  const { registry, close } = await connectBroker({ urls: [server!.url] }, createRecordingLog());
  const cluster = { id: "x", digest: "", members: [], users: [], ready: true };
  await updateTopology(registry, (fact) => ({ ...fact, cluster }));
  const marmot = (word: string) => runProgram([...marmotCommand(), "cluster", word, a.path]);
  const shrinking = marmot("shrink");
  await waitUntil("one broker is wanted", async () => (await readTopology(registry)).single);
  assert.equal((await marmot("grow")).code, 0);
  const { code, stdout, stderr } = await shrinking;
  assert.equal(code, 0, stderr);
  assert.match(stdout, /The cluster is to have several brokers again: `marmot cluster grow` was run meanwhile/);
  await close();
});
