/** Tests the levels at which the embedded broker's errors are logged. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { translateLogLine } from "../../../src/broker/server/error_messages.ts";
import { getBrokerFiles } from "../../../src/broker/server/files.ts";

function getLevel(address: string): string | undefined {
  const text = `Error trying to connect to route (attempt 1): dial tcp ${address}: connect: connection refused`;
  return translateLogLine({ level: "error", text }, getBrokerFiles("app.db-marmot"))?.level;
}

test("warns about an unreachable peer, but not about another machine's loopback address", () => {
  assert.deepEqual(["192.0.2.1:6222", "127.0.0.1:30779"].map(getLevel), ["warn", "debug"]);
});

test("does not warn about a login that a reload has interrupted", () => {
  const translate = (cause: string) => {
    const text = `127.0.0.1:48572 - cid:63 - Problem registering with account "$G": ${cause}`;
    return translateLogLine({ level: "error", text }, getBrokerFiles("app.db-marmot"))?.level;
  };
  assert.deepEqual(["connection closed", "maximum connections exceeded"].map(translate), ["info", "warn"]);
});
