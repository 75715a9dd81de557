/** Tests how the nodes of a cluster are counted and ordered. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { ListedFault } from "../../../src/cluster/fault_records.ts";
import type { ListedNode } from "../../../src/cluster/node_directory.ts";
import { formatTotals, isFaulty, listClusterFaults, sortWorstFirst } from "../../../src/cluster/node_summary.ts";

const OFFLINE: ListedFault = { code: "broker_offline", severity: "warning", cause: "cannot reach c", remedy: "" };
const STALE: ListedFault = { code: "backup_stale", severity: "error", cause: "c has the store", remedy: "" };
const FULL: ListedFault = { code: "disk_full", severity: "error", cause: "no space", remedy: "" };

function listNodes(...nodes: Partial<ListedNode>[]): ListedNode[] {
  return nodes.map((node, index) => ({ name: "abc"[index], state: "runs", ...node }) as ListedNode);
}

test("the totals call a cluster free of faults only while no node is missing", () => {
  assert.equal(formatTotals(listNodes({}, {}, {})), "3 nodes: 3 running; none with faults");
  assert.equal(formatTotals(listNodes({}, {}, { state: "silent" })), "3 nodes: 1 silent, 2 running");
  const withDevice = listNodes({}, { state: "silent", mayBeOffline: true });
  assert.equal(formatTotals(withDevice), "2 nodes: 1 running, 1 offline; none with faults");
});

test("the survivors of a lost node are not faulty, and follow it in the list", () => {
  const nodes = listNodes({ faults: [STALE, OFFLINE] }, { faults: [STALE, OFFLINE] }, { state: "silent" });
  assert.equal(formatTotals(nodes), "3 nodes: 1 silent, 2 running; the cluster has 2 faults");
  assert.deepEqual(nodes.filter(isFaulty), []);
  assert.deepEqual(sortWorstFirst(nodes).map(({ name }) => name), ["c", "a", "b"]);
  assert.deepEqual(listClusterFaults(nodes), [STALE, OFFLINE].map((fault) => ({ fault, reporters: ["a", "b"] })));
});

test("a node's own fault counts beside the cluster's", () => {
  const nodes = listNodes({ faults: [STALE] }, { faults: [FULL, STALE] });
  assert.equal(formatTotals(nodes), "2 nodes: 2 running; 1 with faults; the cluster has 1 fault");
  assert.deepEqual(nodes.map(isFaulty), [false, true]);
});
