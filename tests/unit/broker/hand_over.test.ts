/** Tests a node that leaves before its broker runs. It was to replace the offline broker of node c. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { EmbeddedBroker } from "../../../src/app/embedded_broker.ts";
import { BrokerHandOver, type HandOverOptions } from "../../../src/broker/autocluster/hand_over.ts";
import { endReplacement, readTopology, updateTopology } from "../../../src/broker/server/cluster_topology.ts";
import { loadOrCreatePublicKey } from "../../../src/broker/server/files.ts";
import { reserveAddress } from "../../harness/servers/embedded.ts";
import { natsServerProgram } from "../../harness/servers/nats.ts";
import { createRecordingLog } from "../../harness/doubles/recording_log.ts";
import { memoryRegistry } from "../../harness/in_process/schema_pair.ts";
import { tempFolder } from "../../harness/runner/tmp.ts";

async function createOptions(servers: readonly string[] = ["a", "b", "c"]): Promise<HandOverOptions> {
  const registry = memoryRegistry();
  const members = ["a", "b", "c", "d"].map((key) => ({ key, name: key, addresses: [], authority: "" }));
  await updateTopology(registry, (topology) => ({
    ...topology,
    cluster: { id: "", digest: "", users: [], ready: true, members },
    servers: Object.fromEntries(servers.map((key) => [key, key])),
  }));
  return {
    registry,
    key: "d",
    signal: AbortSignal.timeout(20_000),
    local: { server: undefined, isStarting: false, isStandalone: false },
    moveOnlyBroker: () => assert.fail("the cluster has several brokers"),
    stopBroker: () => Promise.resolve(),
  };
}

test("a broker is not given up while it is starting", async () => {
  let checks = 0;
  const local = {
    isStandalone: false,
    get server() {
      checks++;
      return undefined;
    },
    get isStarting() {
      return checks < 4;
    },
  };
  const stopBroker = () => Promise.resolve(assert.equal(local.isStarting, false));
  await new BrokerHandOver({ ...await createOptions(), local, stopBroker }).run();
});

test("a node whose broker has never run leaves without a successor", async () => {
  const options = await createOptions();
  await new BrokerHandOver(options).run();
  assert.deepEqual((await readTopology(options.registry)).leaving, []);
});

test("a node whose broker has run before waits until the leader ends its turn", async () => {
  const options = await createOptions(["a", "b", "c", "d"]);
  const stopped = Promise.withResolvers<void>();
  const leaving = new BrokerHandOver({ ...options, stopBroker: () => Promise.resolve(stopped.resolve()) }).run();
  await stopped.promise;
  // The registry is in memory, so the first check of the turn ends before the next task.
  await new Promise((resolve) => setImmediate(resolve));
  assert.deepEqual((await readTopology(options.registry)).leaving, ["d"]);
  await endReplacement(options.registry, "d");
  await leaving;
});

test("a stop also ends a broker whose start is in progress", async () => {
  await using folder = await tempFolder();
  const [keyFile, listen] = [folder.file("key"), await reserveAddress()];
  const broker = new EmbeddedBroker({
    folder: folder.path,
    name: "a",
    key: await loadOrCreatePublicKey(keyFile),
    keyFile,
    isSeed: true,
    server: { program: await natsServerProgram(), listen },
    gateway: { host: "127.0.0.1", port: 0 },
    flags: [],
  }, createRecordingLog());
  await using _ = { [Symbol.asyncDispose]: () => broker.close() };
  const started = broker.start();
  assert.equal(broker.isStarting, true);
  await Promise.all([started, broker.stop()]);
  assert.deepEqual([broker.isStarting, broker.server?.pid], [false, undefined]);
});
