/** Tests the first line of `marmot status`. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { formatVerdict } from "../../../src/cli/commands/status_verdict.ts";
import type { ExaminedStatus } from "../../../src/doctor/examine.ts";
import { buildFindings } from "../../../src/doctor/findings.ts";
import type { Fault } from "../../../src/state/faults.ts";

const SHARD = { stream: "changes-1", cursor: 2, end: 2, publisher: "ready", stopped: null };
const HEALTHY: ExaminedStatus = {
  db: "app.db",
  running: true,
  node: "a",
  connected: true,
  broker: "b",
  shards: [SHARD],
  pending: [],
  parked: [],
  stops: [],
  excluded: [],
};
const PENDING = [{ table: "t", entries: 1 }];
const FULL: Fault = { code: "disk_full", severity: "error", cause: "no space", remedy: "" };
const OFFLINE: Fault = { code: "broker_offline", severity: "warning", cause: "cannot reach c", remedy: "" };

function judge(...databases: Partial<ExaminedStatus>[]): string {
  return formatVerdict(databases.map((changes) => ({ ...HEALTHY, ...changes })));
}

test("a node is up to date only if none of its databases has anything to apply or publish", () => {
  assert.equal(judge({}, {}), "Replicating, and up to date.");
  assert.equal(judge({ shards: [{ ...SHARD, end: 5, postponed: 3 }] }), "Replicating, and up to date.");
  assert.equal(
    judge({ shards: [{ ...SHARD, end: 5 }] }, { pending: PENDING }),
    "Replicating, with 3 messages to apply and 1 change to publish.",
  );
  assert.equal(judge({ alone: true }), "Running, but the cluster has no other node yet.");
});

test("the verdict names the worst problem of any database", () => {
  assert.equal(judge({ running: false }), "Not healthy: Marmot is not running on app.db");
  assert.equal(judge({ faults: [OFFLINE] }, { faults: [FULL] }), "Not healthy: node: no space");
  assert.equal(judge({}, { faults: [OFFLINE] }), "Replicating, with a problem: node: cannot reach c");
  const doctor = buildFindings({ colliding_ids: [{ table: "t" }] }, "app.db");
  assert.equal(judge({ doctor }), `Replicating, with a problem: ${doctor.findings[0]!.title}`);
});

test("an outage is normal only for a device", () => {
  const problems = [{ subject: "broker", name: null, reason: "no route", since: "", times: 1, stands: true }] as const;
  const outage = { connected: false, problems, pending: PENDING };
  assert.equal(judge(outage), "Not healthy: broker: no route");
  const advised = { problems: [{ ...problems[0], reason: "run `marmot cluster take-over`" }] };
  assert.equal(judge(advised), "Not healthy: broker: run `marmot cluster take-over app.db`");
  const device = { ...outage, mayBeOffline: true };
  assert.equal(judge(device), "Offline: this device has 1 change to publish when it reconnects.");
  assert.match(judge({ ...device, faults: [FULL] }), /^Not healthy: node: no space/);
});
