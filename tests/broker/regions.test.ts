/** Tests that brokers which are far apart name the lease's home, and move their leaders to the visitors' writes. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { ClusterInspector } from "../../src/broker/server/cluster_view.ts";
import type { RoundTrips } from "../../src/broker/server/distances.ts";
import { encodeJson } from "../../src/wire/bytes.ts";
import { decodeHomeNotice } from "../../src/wire/lease_home.ts";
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

test("distant brokers name the stream's leader as the lease's home, and move it to the region that writes", async () => {
  using _distance = addDistance();
  await using brokers = await ThreeBrokers.start(FAST_TIMINGS);
  await using client = await brokers.all[0]!.client();
  const { connection, manager } = client;
  await eventually(() => manager.streams.add({ name: STREAM, subjects: [STREAM], num_replicas: 3 }));
  let [writer, home]: (string | undefined)[] = [brokers.all[0]!.server.name, undefined];
  connection.subscribe("_INBOX.shop-forwarding.home", {
    callback: (_, { data }) => void (home = decodeHomeNotice(data)?.server),
  });
  using stack = new DisposableStack();
  let canHold = false;
  const report = () =>
    connection.publish(
      "_INBOX.shop-forwarding.writes",
      encodeJson({ stream: STREAM, server: writer, canHold, count: 5 }),
    );
  stack.adopt(setInterval(report, 500), clearInterval);
  const waitUntilHomeLeads = () =>
    eventually(async () => {
      const { cluster } = await manager.streams.info(STREAM);
      assert.ok(home !== undefined);
      assert.equal(cluster?.leader, home);
    });
  await waitUntilHomeLeads();
  [writer, canHold] = [brokers.all.find(({ server }) => server.name !== home)!.server.name, true];
  await waitUntil("the home has moved", () => home === writer, { timeoutMs: 180_000 });
  await waitUntilHomeLeads();
});
