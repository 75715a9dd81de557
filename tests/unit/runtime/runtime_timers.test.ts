/** Checks the global timers. `e2e/runtime_conformance` repeats these tests on the runtime of each executable. */
import assert from "node:assert/strict";
import { stat } from "node:fs/promises";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { guardClearedTimers } from "../../../src/runtime/cleared_timers.ts";

guardClearedTimers();

for (const [start, clear] of [["setTimeout", "clearTimeout"], ["setInterval", "clearInterval"]] as const) {
  test(`${clear} stops a timer that became due while I/O completed`, async () => {
    let lateCalls = 0;
    for (let round = 0; round < 20; round++) {
      let isCleared = false;
      const timer = globalThis[start](() => lateCalls += Number(isCleared), 2);
      const reading = stat(".");
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
      await reading;
      globalThis[clear](timer);
      isCleared = true;
      await sleep(2);
    }
    assert.equal(lateCalls, 0);
  });
}

test("a timeout fires once with its arguments, and an interval repeats until it is cleared", async () => {
  const calls: string[] = [];
  await new Promise((resolve) => setTimeout((name: string) => resolve(calls.push(name)), 1, "timeout"));
  await new Promise<void>((resolve) => {
    const timer = setInterval(() => {
      if (calls.push("interval") === 3) resolve(clearInterval(timer));
    }, 1);
  });
  await sleep(20);
  assert.deepEqual(calls, ["timeout", "interval", "interval"]);
});
