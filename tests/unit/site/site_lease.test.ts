/** Tests what the joint lease tells each database's lease about its work. */
import assert from "node:assert/strict";
import { test } from "node:test";
import type { AcquireOptions, WriteLease } from "../../../src/core/write_lease_interface.ts";
import { SiteLease } from "../../../src/parts/site/site_lease.ts";

test("work that waits for the files counts as suspended, so that a migration does not wait for it", async () => {
  const requests: AcquireOptions[] = [];
  const confirm = () => Promise.resolve({ position: "" });
  const lease = {
    onBehind() {},
    acquire(options: AcquireOptions) {
      requests.push(options);
      return Promise.resolve({ lost: new AbortController().signal, confirm, release: confirm });
    },
  } as unknown as WriteLease;
  const listSuspended = () => requests.map(({ isSuspended }) => isSuspended!());
  const duringHooks: boolean[][] = [];
  const hook = async () => {
    await Promise.resolve();
    duringHooks.push(listSuspended());
  };
  const site = new SiteLease(lease, { isComplete: true, mustFetch: assert.fail, startCreated: assert.fail });
  site.add({ lease, hooks: { afterCatchUp: hook, beforeConfirm: hook, isCaughtUp: () => true, stop: assert.fail } });

  const hold = await site.acquire({ use: "request" });
  assert.deepEqual(listSuspended(), [false, false]);
  await hold.confirm();
  assert.deepEqual(listSuspended(), [false, false]);
  await hold.release();
  assert.deepEqual(duringHooks, [[true, true], [true, true], [true, true]]);
});
