/** Tests the publishing rate of a node with little memory. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { PublishPacer } from "../../../src/nats/publish_pacer.ts";

const MB = 1_000_000;

test("a transfer sends a fiftieth of the memory per second, and a pause saves up only one second", () => {
  for (const [memory, seconds] of [[200 * MB, 24], [500 * MB, 9]] as const) {
    const pacer = new PublishPacer();
    for (const start of [0, 3_600_000]) {
      let now = start;
      for (let sent = 0; sent < 100 * MB; sent += MB / 10) now += pacer.record(MB / 10, memory, now);
      assert.equal(Math.round(now - start), seconds * 1_000);
    }
  }
});

test("traffic below that rate never waits", () => {
  const pacer = new PublishPacer();
  for (let now = 0; now < 60_000; now += 1_000) assert.equal(pacer.record(3 * MB, 200 * MB, now), 0);
});
