/** Tests which requests a node reports to the brokers as its own visitors' writes. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { LeaseUse } from "../../../../src/core/write_lease_interface.ts";
import { NodeWriteLease, type Waiter } from "../../../../src/replication/lease/write_lease.ts";
import { WriteReports } from "../../../../src/replication/lease/write_reports.ts";
import { systemClock } from "../../../../src/runtime/system_runtime.ts";
import { decodeWriteReport } from "../../../../src/wire/write_report.ts";

function createReports() {
  const [lease, counts] = [new NodeWriteLease(systemClock), [] as number[]];
  const messenger = {
    server: "a",
    publish: (_: string, data: Uint8Array) => counts.push(decodeWriteReport(data)!.count),
  };
  const reports = new WriteReports({ lease, link: { broker: { messenger } } } as never);
  const admit = (waiter: Partial<Waiter>, heldUse: LeaseUse) => reports.recordAdmission(waiter as Waiter, heldUse);
  const step = (now: number, use: LeaseUse = "request") => reports.step(now, [{ origin: "b", ticket: 1, use }]);
  return { lease, counts, admit, step };
}

test("a node reports its own visitors' writes at most once a second, but neither commands nor forwarded requests", () => {
  const { counts, admit, step } = createReports();
  admit({ use: "request", ticket: 1 }, "request");
  admit({ use: "command" }, "command");
  assert.equal(step(0), Infinity);
  admit({ use: "request", mayForward: true }, "request");
  step(0);
  for (let count = 0; count < 2; count++) admit({ use: "request", mayForward: true }, "request");
  assert.equal(step(400), 600);
  step(1_000);
  assert.deepEqual(counts, [1, 2]);
});

test("a forwarded request counts for its sender, unless a worker or a command keeps the lease", () => {
  const { lease, counts, admit, step } = createReports();
  lease.forwarding.takeForwardedCount = () => 3;
  step(0);
  step(1_000, "command");
  admit({ use: "request", ticket: 1 }, "command");
  step(2_000, "command");
  assert.deepEqual(counts, [3, 1]);
});
