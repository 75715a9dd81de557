/** Tests how the brokers find out that they span regions, and which of them should then lead. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { parseRoundTrips, RegionDetector } from "../../../src/broker/server/distances.ts";
import { WriteDemand } from "../../../src/broker/server/write_demand.ts";
import { decodeWriteReport } from "../../../src/wire/write_report.ts";

/** Each broker is named by a letter. Those of one word are in one region. */
function layOut(...regions: string[]) {
  const brokers = [...regions.join("")];
  const measure = (from: string, to: string) => regions.some((one) => one.includes(from) && one.includes(to)) ? 2 : 80;
  return new Map(brokers.map((from) => {
    return [from, new Map(brokers.filter((to) => to !== from).map((to) => [to, measure(from, to)]))];
  }));
}

/** Returns the moves within ten minutes, as "SECOND:BROKER". `listWriters` names the broker of each write in a second. */
function listMoves(regions: string[], listWriters: (second: number) => string) {
  const [demand, distances, moves] = [new WriteDemand(), layOut(...regions), [] as string[]];
  for (let second = 0, leader = "a"; second < 600; second++) {
    for (const [server, writes] of Map.groupBy(listWriters(second), (server) => server)) {
      demand.record({ server, count: writes.length }, second * 1e3);
    }
    const next = second % 3 === 0 ? demand.chooseLeader(leader, distances, second * 1e3) : undefined;
    if (next !== undefined) moves.push(`${second}:${leader = next}`);
  }
  return moves.join(" ");
}

test("the leaders move once, within a minute, to the region that makes most writes", () => {
  assert.equal(listMoves(["a", "b", "c"], (second) => second < 100 ? "aaaaaaabbc" : "aabbbbbbbc"), "129:b");
  assert.equal(listMoves(["a", "b", "c"], (second) => second % 2 === 0 ? "c" : ""), "24:c");
});

test("an even load, alternating bursts, a single burst and a few writes move no leader", () => {
  const regions = ["a", "b", "c"];
  assert.equal(listMoves(regions, () => "abc".repeat(30) + "bb"), "");
  assert.equal(listMoves(regions, (second) => (second % 40 < 20 ? "a" : "b").repeat(20)), "");
  assert.equal(listMoves(regions, (second) => second === 100 ? "b".repeat(500) : ""), "");
  assert.equal(listMoves(regions, (second) => second % 10 === 0 ? "b" : ""), "");
});

test("the leaders leave a distant broker for a near pair, and never move the other way", () => {
  assert.equal(listMoves(["ab", "c"], () => "acccccccc"), "");
  assert.equal(listMoves(["ab", "c"], () => "bbbbbbbbc"), "");
  assert.equal(listMoves(["a", "bc"], () => "aaaab"), "24:b");
});

test("a broker whose distances are unknown does not become the leader", () => {
  const [demand, distances] = [new WriteDemand(), layOut("a", "b", "c")];
  for (const now of [0, 12_000, 24_000]) {
    demand.record({ server: "b", count: 50 }, now);
  }
  assert.equal(demand.chooseLeader("a", distances, 24_000), "b");
  distances.get("b")!.delete("c");
  assert.equal(demand.chooseLeader("a", distances, 24_000), undefined);
});

test("a broker's round trip is that of its fastest route", () => {
  const routes = [["b", "81.5ms"], ["b", "80ms"], ["b", "1s"], ["c", "500µs"], ["c", ""], ["d", undefined]] as const;
  assert.deepEqual([...parseRoundTrips(routes.map(([remote_name, rtt]) => ({ remote_name, rtt })))], [["b", 80], [
    "c",
    0.5,
  ]]);
});

test("only consecutive slow measurements show another region", () => {
  const detector = new RegionDetector();
  const verdicts = [90, 90, 90, 1, 80, 80, 80, 80, 1].map((roundTripMs) => {
    detector.record(new Map([["b", 1], ["c", roundTripMs]]));
    return Number(detector.spansRegions);
  });
  assert.deepEqual(verdicts, [0, 0, 0, 0, 0, 0, 0, 1, 0]);
});

test("reads the write reports of version 0.14, and ignores malformed ones", () => {
  const encode = (text: string) => new TextEncoder().encode(text);
  const report = '{"server":"b","count":3,"later":true}';
  assert.deepEqual(decodeWriteReport(encode(report)), { server: "b", count: 3 });
  for (const text of ["", "null", "{", report.replace("3", "-3"), report.replace("3", "1e999")]) {
    assert.equal(decodeWriteReport(encode(text)), undefined, text);
  }
});
