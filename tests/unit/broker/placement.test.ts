/** Tests which nodes get and keep brokers. Upper-case letters stand for permanent nodes, and others for ephemeral ones. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { chooseSoleBroker, findDisplacedBroker, findSpares } from "../../../src/broker/autocluster/placement.ts";
import { parseTopology, withShrinkTo } from "../../../src/broker/server/cluster_topology.ts";

function createCluster({ members = "", offers = "", leaving = "", offline = "", namesakes = "" }) {
  const describe = (keys: string) =>
    [...keys].map((key) => ({
      key,
      name: key,
      addresses: [namesakes.includes(key) ? "shared" : key],
      authority: "",
      isEphemeral: key >= "a" || undefined,
    }));
  const topology = parseTopology(JSON.stringify({
    offers: describe(offers),
    cluster: { id: "", digest: "", users: [], ready: true, members: describe(members) },
    servers: Object.fromEntries([...members].map((key) => [key, key])),
    size: members.length,
    leaving: [...leaving],
  }));
  return [topology, { peers: [...members], running: [...members].filter((key) => !offline.includes(key)) }] as const;
}

/** The node x is unreachable. */
async function recruit(count: number, cluster: Parameters<typeof createCluster>[0]): Promise<string> {
  const spares = await findSpares(...createCluster(cluster), count, ({ key }) => Promise.resolve(key !== "x"));
  return spares.map(({ key }) => key).join("");
}

test("ephemeral nodes never gain the majority of the brokers", async () => {
  assert.equal(await recruit(1, { members: "ABC", offline: "B", offers: "de" }), "d");
  assert.equal(await recruit(1, { members: "ABc", leaving: "c", offers: "d" }), "d");
  assert.equal(await recruit(1, { members: "ABc", offline: "B", offers: "d" }), "");
  assert.equal(await recruit(2, { members: "ABCde", offline: "B", leaving: "d", offers: "fg" }), "f");
});

test("all leaving brokers get reachable successors at once, permanent ones first", async () => {
  assert.equal(await recruit(3, { members: "abc", leaving: "abc", offers: "xdefG" }), "Gde");
});

test("a shrink keeps the seed's broker if it stays, and otherwise prefers a permanent node", () => {
  const choose = (cluster: Parameters<typeof createCluster>[0]) => chooseSoleBroker(...createCluster(cluster))?.key;
  assert.equal(choose({ members: "aBc", leaving: "c" }), "a");
  assert.equal(choose({ members: "abC", leaving: "a" }), "C");
  assert.equal(choose({ members: "abc", leaving: "b", offline: "a" }), "c");
  assert.equal(choose({ members: "ABc", leaving: "c", offline: "A" }), undefined);
  assert.equal(choose({ members: "abc", leaving: "abc" }), undefined);
});

test("a departure does not end an operator's request for a single broker", () => {
  const [topology] = createCluster({ members: "abc" });
  assert.equal(withShrinkTo(topology, "b").regrows, true);
  assert.equal(withShrinkTo({ ...topology, single: true }, "b").regrows, undefined);
});

test("a candidate that responds at the address of an offline broker takes its place", async () => {
  const find = (namesakes: string, offline = "B") =>
    findDisplacedBroker(
      ...createCluster({ members: "ABC", offers: "BCDEx", offline, namesakes }),
      ({ key }) => Promise.resolve(key !== "x"),
    );
  assert.equal(await find("BE"), "B");
  assert.equal(await find("BEx"), "B");
  assert.equal(await recruit(1, { members: "ABC", offline: "B", offers: "DE", namesakes: "BE" }), "E");
  assert.equal(await find("BE", ""), undefined, "the broker runs");
  assert.equal(await find(""), undefined, "the candidates have other addresses");
  assert.equal(await find("Bx"), undefined, "the candidate is an earlier node at that address");
  assert.equal(await find("ABC"), undefined, "all nodes advertise one name");
});
