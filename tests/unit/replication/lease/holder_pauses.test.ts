/** Tests that writes without the lease pass a busy holder, and take little of its time. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { HolderPauses } from "../../../../src/replication/lease/holder_pauses.ts";
import { PublishGate } from "../../../../src/replication/lease/publish_gate.ts";
import type { Delivery } from "../../../../src/wire/acceptance.ts";
import { waitUntil } from "../../../harness/processes/cluster.ts";
import { memoryCluster } from "../../../harness/in_process/memory_cluster.ts";

const STALE = { message: { origin: "b", basis: 1 }, verdict: { accepted: false, isStale: true } } as Delivery;
const ACCEPTED = { ...STALE, verdict: { accepted: true } } as Delivery;

test("the holder pauses from another node's second rejection until its batch is accepted", () => {
  const pauses = new HolderPauses();
  const remaining = [STALE, STALE, ACCEPTED].map((delivery, now) => {
    pauses.observe(delivery, now);
    return [pauses.getRemainingMs("a", now), pauses.getRemainingMs("b", now)];
  });
  assert.deepEqual(remaining, [[0, 0], [50, 0], [0, 0]]);
});

test("pauses for a node that never succeeds grow to 5 seconds, and take a twentieth of the time", () => {
  const pauses = new HolderPauses();
  const remaining = Array.from({ length: 100_000 }, (_, step) => {
    pauses.observe(STALE, 10 * step);
    return pauses.getRemainingMs("a", 10 * step);
  });
  assert.equal(remaining.reduce((a, b) => Math.max(a, b)), 5_000);
  assert.equal(Math.round(100 * remaining.filter((ms) => ms > 0).length / remaining.length), 5);
  assert.deepEqual([1_000_000, 2_000_000].map((now) => pauses.findFirstRejection("b", now)), [0, undefined]);
});

test("a node warns after two minutes of rejections, until a batch is accepted", () => {
  let warning: string | undefined;
  const condition = () => ({ raise: (reason: string) => warning = reason, clear: () => warning = undefined });
  const engine = { nodeId: "b", installed: { usesLease: true }, publishers: [{ observeReceived() {} }] };
  const gate = new PublishGate(engine as never, { condition } as never);
  const isWarning = [STALE, STALE, STALE, STALE, ACCEPTED].map((delivery, step) => {
    gate.getDelayMs({ queue: [{ ...delivery, sequence: step + 1 }], received: step + 1 } as never, 50_000 * step);
    return warning?.includes("`marmot lock -- COMMAND`") === true;
  });
  assert.deepEqual(isWarning, [false, false, false, true, false]);
});

test("a write without the lease arrives during a command that always has a batch in flight", async () => {
  await using cluster = await memoryCluster();
  const schema = "CREATE TABLE t(k INT PRIMARY KEY, v); INSERT INTO t VALUES (1, 0)";
  const [a, b, { stream }] = [cluster.add(schema), cluster.add(schema), cluster];
  const [{ writeLease }] = [await a.start(), await b.start()];
  const hold = await writeLease.acquire({ use: "command" });
  const until = (description: string, check: () => boolean) => waitUntil(description, () => Promise.resolve(check()));
  let increments = 0;
  {
    using stack = new DisposableStack();
    stream.autoDeliver = false;
    stack.defer(() => {
      stream.autoDeliver = true;
      stream.flush();
    });
    // Each message takes two ticks, so the holder's next batch precedes the answer to its previous one.
    let due = 0;
    const deliver = () => {
      for (; due > 0; due--) stream.deliver();
      due = stream.inFlight.length;
    };
    const increment = () => increments += Number(a.app.prepare("UPDATE t SET v = v + 1 WHERE k = 1").run().changes);
    stack.adopt(setInterval(deliver, 40), clearInterval);
    stack.adopt(setInterval(increment, 5), clearInterval);
    await until("the command is writing", () => Number(b.value("SELECT v FROM t")) > 50);
    b.app.exec("INSERT INTO t VALUES (2, 'job')");
    await until("the job's row has arrived", () => a.value("SELECT v FROM t WHERE k = 2") === "job");
  }
  await hold.release();
  await until("every increment has arrived", () => b.value("SELECT v FROM t WHERE k = 1") === increments);
});
