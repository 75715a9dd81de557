/** Tests what a server knows about its devices, which its monitoring does not poll. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { type ListedNode, listNodesCached } from "../../src/cluster/node_directory.ts";
import { describeState } from "../../src/cluster/node_summary.ts";
import { DEVICE_REPORT_INTERVAL_MS, readLatestReport, respondToStatusPolls } from "../../src/cluster/status_poll.ts";
import type { Problem } from "../../src/core/problems.ts";
import type { Clock } from "../../src/core/runtime_interface.ts";
import { connectBroker } from "../../src/nats/jetstream_broker.ts";
import { findDatabase } from "../../src/state/data_directory.ts";
import { waitUntil } from "../harness/processes/cluster.ts";
import { runProgram } from "../harness/runner/process.ts";
import { startDeviceServer } from "../harness/in_process/reported_devices.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";

const DAY_MS = 86_400_000;
type Server = Awaited<ReturnType<typeof startDeviceServer>>;

/** Lists the devices as a scrape does, at a later time of the broker. A caller without an ID reuses no result. */
async function scrape({ broker: { registry, streams }, runtime }: Server, laterMs = 0): Promise<ListedNode[]> {
  const stream = streams[0]!;
  const state = () => stream.state().then((state) => ({ ...state, time: state.time! + laterMs }));
  const broker = { registry, streams: [{ ...stream, state, identity: stream.identity.bind(stream) }] };
  const nodes = await listNodesCached(broker, { id: "" }, runtime, new AbortController().signal);
  return nodes.filter(({ device }) => device);
}

test("a device may be offline for half of the retention, by the broker's clock", async () => {
  await using server = await startDeviceServer();
  const stream = server.broker.streams[0]!;
  const before = await stream.state();
  await server.addDevice("a", "online", { pending: 7 });
  await server.addDevice("b", "offline");
  await server.addDevice("c", "offline", { call: null, time: "2099-01-01T00:00:00.000Z" });
  const [nodes, after] = [await scrape(server), await stream.state()];
  assert.deepEqual([nodes.map(describeState), nodes[0]!.pending], [["running", "offline", "offline"], 7]);
  for (const { lastContact = "" } of nodes) {
    assert.ok(before.time! <= Date.parse(lastContact) && Date.parse(lastContact) <= after.time!, lastContact);
  }
  assert.deepEqual((await scrape(server, 3 * DAY_MS)).map(describeState), ["offline", "offline", "offline"]);
  assert.deepEqual((await scrape(server, 4 * DAY_MS)).map(describeState), ["silent", "silent", "stopped"]);
});

test("a device hears no scrape, but reports its faults and renews its report unasked", async () => {
  await using server = await startDeviceServer();
  const { node, runtime, broker: { registry } } = server;
  let [now, problems] = [0, [] as Problem[]];
  const clock: Clock = { now: () => now, sleep: (ms, signal) => runtime.clock.sleep(Math.min(ms, 20), signal) };
  await using stack = new AsyncDisposableStack();
  const stop = new AbortController();
  const device = stack.adopt(
    await connectBroker({ urls: [server.url], isDevice: true }, runtime.log),
    (b) => b.close(),
  );
  const responding = respondToStatusPolls(device.registry, {
    place: findDatabase(node.dbPath, false),
    status: () => ({ ...node.status(), id: "till", mayBeOffline: true, problems }),
    runtime: { ...runtime, clock },
    signal: stop.signal,
  });
  stack.defer(() => responding);
  stack.defer(() => stop.abort());
  await waitUntil("the device is listed", async () => (await scrape(server)).length > 0);
  problems = [{ subject: "node", name: null, reason: "why", since: "", times: 1, stands: true }];
  await waitUntil("the fault arrives", async () => (await scrape(server))[0]!.faults![0]?.cause === "why");
  const readReport = async () => (await readLatestReport(registry, "till"))!;
  const { time } = await readReport();
  now += DEVICE_REPORT_INTERVAL_MS;
  await waitUntil("the report is renewed", async () => (await readReport()).time !== time);
  assert.doesNotMatch((await readReport()).call!, /^servers-/);
});

test("marmot nodes begins with the missing nodes, the totals and the faults, as text", async () => {
  await using server = await startDeviceServer();
  await server.addDevice("a", "offline");
  const faults = [
    { code: "replication_blocked", severity: "error", cause: "x\n\x1b[2J", remedy: "Look." },
    { code: "backup_failing", severity: "error", cause: "denied", remedy: "Look." },
  ] as const;
  await server.addDevice("z", "offline", { device: undefined, faults });
  const { stdout, stderr } = await runProgram([
    ...marmotCommand(),
    "nodes",
    server.node.dbPath,
    "--nats-url",
    server.url,
  ]);
  const [missing, ...lines] = stdout.split("\n");
  assert.match(missing!, /^Missing: z:\/app\.db does not respond \(last contact 2\S+\)$/, stderr);
  assert.match(lines[0]!, /^3 nodes: .*1 offline.*; 1 with faults$/, stderr);
  assert.equal(lines[1], "error replication_blocked on z:/app.db, node: x\\u000a\\u001b[2J");
  assert.equal(lines[3], "error backup_failing on z:/app.db, node: denied");
  assert.match(lines[7]!, /^z .* silent, last contact 2\S+ .* unknown +equal/);
  assert.match(lines[9]!, /^a .* offline, last contact 2\S+ .* unknown +equal/);
});
