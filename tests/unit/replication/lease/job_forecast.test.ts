/** Tests for how long writes without the lease count as a job. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { JobForecast } from "../../../../src/replication/lease/job_forecast.ts";

const MINUTE = 60_000;
const DAY = 24 * 60 * MINUTE;

test("a periodic job is expected from its second run until it has missed one", () => {
  for (const period of [5 * MINUTE, 60 * MINUTE, DAY]) {
    const forecast = new JobForecast();
    // Each run commits several times.
    for (const time of [0, 10, 20, period, period + 10, period + 20]) forecast.recordWrite(time);
    assert.deepEqual([2, 2.9, 3].map((runs) => forecast.expectsWrite(runs * period)), [true, true, false]);
  }
});

test("unrelated writes count for two minutes each", () => {
  const forecast = new JobForecast();
  assert.equal(forecast.expectsWrite(0), false);
  for (const time of [0, 2 * DAY]) {
    forecast.recordWrite(time);
    assert.deepEqual([1, 2].map((minutes) => forecast.expectsWrite(time + minutes * MINUTE)), [true, false]);
  }
});
