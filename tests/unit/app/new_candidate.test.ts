/** Tests when the new node N is ready. Each letter is a node's key, name, address and server name. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { describeBrokerWait } from "../../../src/app/new_candidate.ts";
import { parseTopology } from "../../../src/broker/server/cluster_topology.ts";
import type { ClusterView } from "../../../src/broker/server/cluster_view.ts";

interface Situation {
  readonly members?: string;
  /** The holders of the first stream. */
  readonly holders?: string;
  readonly away?: string;
  /** The members that have the address of N. */
  readonly namesakes?: string;
  /** The state of N's replica of another stream, if N runs a broker. */
  readonly own?: "current" | "behind";
  readonly offers?: string;
  readonly isForming?: boolean;
  readonly waitedMs?: number;
  readonly obstacle?: string;
  readonly listsPeers?: boolean;
}

function describeWait(situation: Situation): string {
  const { members = "ABC", holders = members, away = "", namesakes = "", own } = situation;
  const { offers = "N", isForming = false, waitedMs = 0, obstacle, listsPeers = false } = situation;
  const describe = (key: string) => ({
    key,
    name: key,
    addresses: [namesakes.includes(key) ? "N" : key],
    authority: "",
  });
  const topology = parseTopology(JSON.stringify({
    offers: [...offers].map(describe),
    obstacle,
    cluster: members === ""
      ? undefined
      : { id: "", digest: "", users: [], ready: !isForming, members: [...members].map(describe) },
    servers: Object.fromEntries([...members].map((key) => [key, key])),
  }));
  const replicas = [...holders].map((server, index) => ({
    server,
    state: away.includes(server) ? "away" as const : "current" as const,
    isLeader: index === 0,
  }));
  const view: ClusterView | undefined = own && {
    size: holders.length,
    self: "N",
    leader: "B",
    peers: [...holders],
    running: [...holders],
    streams: [{ name: "registry", leader: "B", replicas: { B: "current", C: "current", N: own } }],
  };
  return describeBrokerWait(describe("N"), { topology, replicas, view, waitedMs, listsPeers }, "app.db") ?? "ready";
}

test("a new node is ready if the cluster has one broker, or all of its brokers are complete", () => {
  assert.equal(describeWait({ members: "", holders: "A" }), "ready");
  assert.equal(describeWait({ waitedMs: 60_000 }), "ready");
  assert.equal(describeWait({ namesakes: "ABC", waitedMs: 60_000 }), "ready");
});

test("a new node without a broker waits until a broker that has just crashed would be missed", () => {
  assert.match(describeWait({ waitedMs: 1_000 }), /checking whether/);
});

test("the third node waits until the brokers have formed a cluster, unless the first node plans none", () => {
  const standalone = { members: "", holders: "A" };
  assert.match(describeWait({ ...standalone, offers: "B" }), /checking whether/);
  assert.match(describeWait({ ...standalone, offers: "BN" }), /formed a cluster/);
  assert.match(describeWait({ members: "ABN", own: "current", isForming: true, waitedMs: 60_000 }), /formed a cluster/);
  assert.equal(describeWait({ ...standalone, offers: "BN", waitedMs: 60_000 }), "ready");
});

test("only a node with --peers waits while the first node cannot reach a candidate, and not forever", () => {
  const unreachable = { members: "", holders: "A", offers: "BN", obstacle: "A cannot reach N" };
  assert.equal(describeWait(unreachable), "ready");
  assert.match(
    describeWait({ ...unreachable, listsPeers: true, waitedMs: 60_000 }),
    /formed a cluster: A cannot reach N/,
  );
  assert.equal(describeWait({ ...unreachable, listsPeers: true, waitedMs: 600_000 }), "ready");
});

test("a new node waits for an offline broker, and names the command that replaces it", () => {
  assert.match(describeWait({ away: "B" }), /offline broker of B.*marmot forget app\.db ID --force/);
});

test("a new node waits at each step of replacing the broker whose address it has", () => {
  assert.match(describeWait({ namesakes: "A" }), /replacing the former broker of A/);
  const removed = { namesakes: "A", members: "ABCN" };
  assert.match(describeWait({ ...removed, holders: "BC", own: "current" }), /copy of the streams/);
  assert.match(describeWait({ ...removed, holders: "BCN" }), /copy of the streams/);
  assert.match(describeWait({ ...removed, holders: "BCN", own: "behind" }), /copy of the streams/);
  assert.equal(describeWait({ ...removed, holders: "BCN", own: "current" }), "ready");
});
