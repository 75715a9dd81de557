/** Tests that brokers which are far apart move their leaders to the visitors' writes. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { ClusterInspector } from "../../src/broker/server/cluster_view.ts";
import type { RoundTrips } from "../../src/broker/server/distances.ts";
import { encodeJson } from "../../src/wire/bytes.ts";
import { waitUntil } from "../harness/processes/cluster.ts";
import { eventually } from "../harness/servers/embedded.ts";
import { ThreeBrokers } from "../harness/servers/three_brokers.ts";

const FAST_TIMINGS = { pollIntervalMs: 500, rebalanceAfterMs: 500, handoffTimeoutMs: 400 };
const STREAM = "shop-1";

/** Brokers on one interface would bypass any relay, so the delay is added to the round trips that they report. */
function addDistance(): Disposable {
  const { prototype, prototype: { fetchRoundTrips, fetchDistances } } = ClusterInspector;
  const lengthen = (roundTrips: RoundTrips) => new Map(Array.from(roundTrips, ([name, ms]) => [name, ms + 80]));
  prototype.fetchRoundTrips = async function () {
    return lengthen(await fetchRoundTrips.call(this));
  };
  prototype.fetchDistances = async function () {
    return new Map(Array.from(await fetchDistances.call(this), ([name, roundTrips]) => [name, lengthen(roundTrips)]));
  };
  return { [Symbol.dispose]: () => void Object.assign(prototype, { fetchRoundTrips, fetchDistances }) };
}

test("distant brokers move their leaders to the region that writes", async () => {
  using _distance = addDistance();
  await using brokers = await ThreeBrokers.start(FAST_TIMINGS);
  await using client = await brokers.all[0]!.client();
  const { connection, manager } = client;
  await eventually(() => manager.streams.add({ name: STREAM, subjects: [STREAM], num_replicas: 3 }));
  await using stack = new AsyncDisposableStack();
  const inspector = stack.adopt(new ClusterInspector(brokers.all[0]!.server), (opened) => opened.close());
  const readLeader = () => eventually(async () => (await manager.streams.info(STREAM)).cluster?.leader);
  // Without reports, the stream would stay with the metadata leader.
  const first = await eventually(async () => {
    const { leader } = await inspector.fetchView(false);
    assert.ok(leader !== undefined && leader === await readLeader());
    return leader;
  });
  const server = brokers.all.find((broker) => broker.server.name !== first)!.server.name;
  const report = () => connection.publish("_INBOX.shop-forwarding.writes", encodeJson({ server, count: 5 }));
  stack.adopt(setInterval(report, 500), clearInterval);
  await waitUntil("the leader has moved", async () => await readLeader() === server, { timeoutMs: 180_000 });
});
