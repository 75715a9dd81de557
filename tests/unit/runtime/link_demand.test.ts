/** Tests how an offline device spaces its connection attempts, on a virtual clock. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { linkDemand, withBackoff } from "../../../src/runtime/link_demand.ts";

test("backs off during a lasting outage, and starts over after a demand or a connection", async () => {
  const { signal } = new AbortController();
  let time = 0;
  const sleep = (ms: number) => {
    time += ms;
    if (time === 120_000) linkDemand.record();
    return Promise.resolve();
  };
  const attempts: number[] = [];
  const connect = withBackoff((isOnline: boolean) => {
    attempts.push(time / 1_000);
    time += 10_000;
    return isOnline ? Promise.resolve() : Promise.reject(new Error("offline"));
  }, { now: () => time, sleep });
  for (let attempt = 0; attempt < 8; attempt++) await assert.rejects(connect(false, signal), /offline/);
  await connect(true, signal);
  await assert.rejects(connect(false, signal), /offline/);
  assert.deepEqual(attempts, [0, 10, 20, 60, 100, 120, 130, 140, 180, 190]);
});
