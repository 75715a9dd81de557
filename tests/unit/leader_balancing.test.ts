import assert from "node:assert/strict";
import { test } from "node:test";
import { chooseLeaderTransfer } from "../../src/broker/server/leader_balancing.ts";
import type { ClusterView, ReplicaState } from "../../src/broker/server/cluster_view.ts";

const NAMES = ["a", "b", "c"];

/** @param leaders of each stream, by the first letter of a broker; - while one is elected */
function view(leaders: string, running = NAMES, state: ReplicaState = "current"): ClusterView {
  const replicas = Object.fromEntries(NAMES.map((name) => [name, running.includes(name) ? state : "away" as const]));
  const streams = [...leaders].map((leader, place) => ({
    name: `s${place}`,
    leader: leader === "-" ? undefined : leader,
    replicas,
  }));
  return { self: "a", size: 3, running, peers: running, leader: "a", streams };
}

/** Moves until none is left. @returns who leads what then, and how many moves it took */
function settled(leaders: string, running = NAMES): [leads: Record<string, number>, moves: number] {
  const now = [...leaders];
  let moves = 0;
  for (let move; (move = chooseLeaderTransfer(view(now.join(""), running))) !== undefined; moves++) {
    now[Number(move.stream.slice(1))] = move.to;
    assert.ok(moves < leaders.length, "it goes on for ever");
  }
  return [Object.fromEntries(running.map((name) => [name, now.filter((leader) => leader === name).length])), moves];
}

test("leaders are spread evenly with as few changes as that takes", () => {
  assert.deepEqual(settled("aaaaaaaaa"), [{ a: 3, b: 3, c: 3 }, 6]);
  assert.deepEqual(settled("aaab"), [{ a: 2, b: 1, c: 1 }, 1]);
  assert.deepEqual(settled("abcab"), [{ a: 2, b: 2, c: 1 }, 0]);
  assert.deepEqual(settled("aaaa", ["a", "b"]), [{ a: 2, b: 2 }, 2]);
});

test("leaders stay where they are while one is elected, or a replica is behind", () => {
  assert.equal(chooseLeaderTransfer(view("aaa-")), undefined);
  assert.equal(chooseLeaderTransfer(view("aaaa", NAMES, "behind")), undefined);
});
