/** Tests which nodes a direct status poll waits for. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import type { NodeReport } from "../../../src/cluster/node_report.ts";
import { collectReports, NODES_KEY } from "../../../src/cluster/status_poll.ts";
import type { Registry } from "../../../src/core/broker_interface.ts";
import { memoryRegistry } from "../../harness/in_process/schema_pair.ts";

const STOPPED: NodeReport = {
  id: "b",
  name: "b:/app.db",
  version: "0.13.0",
  features: ["direct-poll"],
  time: "2026-01-31T12:00:00.000Z",
  call: null,
  cursors: [1],
  pending: 0,
  schema: "",
  stops: [],
};

/**
 * Polls a directory with one stopped node, on a clock that never reaches the timeout.
 * @param isClaimed is called for each check of the node's claim, and may make the node report
 */
async function pollStoppedNode(isClaimed: (checks: number, report: () => void) => boolean) {
  let [checks, listener] = [0, (_text: string | undefined) => {}];
  const report = () => listener(JSON.stringify({ ...STOPPED, call: "" }));
  const registry: Registry = {
    ...memoryRegistry(),
    put: () => Promise.resolve(),
    onWrite(_pattern, onReport) {
      listener = onReport;
      return () => {};
    },
    isLeased: () => Promise.resolve(isClaimed(++checks, report)),
  };
  await NODES_KEY.set(registry, [STOPPED]);
  const clock = { now: () => 0, sleep: () => setImmediate() };
  const reports = await collectReports(registry, "poll", clock, new AbortController().signal);
  return { checks, calls: reports.map(({ call }) => call) };
}

test("waits for a node that is still listed as stopped, but has claimed its ID again", async () => {
  const polled = await pollStoppedNode((checks, report) => {
    if (checks === 3) report();
    return true;
  });
  assert.deepEqual(polled, { checks: 3, calls: ["poll"] });
});

test("waits for a stopped node only until it has released its ID", async () => {
  assert.deepEqual(await pollStoppedNode(() => false), { checks: 1, calls: [null] });
  assert.deepEqual(await pollStoppedNode((checks) => checks < 3), { checks: 3, calls: [null] });
});
