/** Follows docs/operate/two-machines.md after the loss of the first machine. */
import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { waitUntil } from "../harness/processes/cluster.ts";
import { type Machine } from "../harness/faults/machines.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import {
  assertRefusesToRun,
  databaseOf,
  type Deployment,
  listTitles,
  pairTest,
  readIssues,
  type Scenario,
  SQLITE,
  TAKE_OVER,
} from "../harness/processes/two_machines.ts";

/**
 * Kills the command at each of its synced writes in turn, starting from the same data directory. The node must remain a
 * whole member until it has taken over. Leaves the last interrupted attempt in place.
 */
async function killTakeoverAtEachStep(machine: Machine): Promise<void> {
  const command = TAKE_OVER.replace("marmot", marmotCommand().map((word) => `'${word}'`).join(" "));
  const read = (name: string) => readFileSync(join(machine.folder, "app.db-marmot", name), "utf8");
  const { key } = JSON.parse(read("member.json"));
  await machine.run("cp -a app.db-marmot member");
  for (let step = 1;; step++) {
    const strace = `strace -qq -o /dev/null -e trace=fsync -e inject=fsync:signal=KILL:when=${step}`;
    await assert.rejects(machine.run(`${strace} ${command}`), /: (137|null)\n/);
    if (!existsSync(join(machine.folder, "app.db-marmot/member.json"))) return assert.ok(step > 4);
    assert.equal(JSON.parse(read("member.json")).key, key);
    await machine.run("mv app.db-marmot interrupted", "cp -a member app.db-marmot", "rm -r interrupted");
  }
}

/** Kills the first start after a takeover at each step of its recovery. */
async function killRecoveryAtEachStep(deployment: Deployment, machine: Machine): Promise<void> {
  for (const step of [" connected broker=", "stream is missing changes", "code=stream_reinitialized"]) {
    await (await deployment.boot(machine)).waitFor(step);
    await machine.killProcesses();
  }
}

/** Makes each machine change the same setting while they are apart, and returns the second's list of conflicts. */
async function createConflict({ isSite }: Deployment, first: Machine, second: Machine): Promise<() => Promise<string>> {
  const database = isSite ? "queue.db" : "app.db";
  await second.disconnect();
  for (const { machine, value } of [{ machine: first, value: 1 }, { machine: second, value: 2 }]) {
    await machine.run(`${SQLITE} ${database} "INSERT INTO setting VALUES ('theme', ${value})"`);
  }
  await first.run("marmot wait app.db");
  await second.reconnect();
  const list = () => second.run(`marmot conflicts ${database} --json || true`);
  await waitUntil("the conflict is logged", async () => (await list()).includes("theme"));
  return list;
}

const loseFirst: Scenario = async (deployment, first, second) => {
  const listConflicts = await createConflict(deployment, first, second);
  await assert.rejects(second.run(TAKE_OVER), /10\.77\.0\.1:4223 can still be reached/);
  await second.run("marmot wait app.db");
  await second.disconnect();
  let stranded: string | undefined;
  await waitUntil("the first confirms a write", async () => (stranded = await deployment.write(first)) !== undefined);
  await first.run("marmot verify app.db --restore");
  await first.killProcesses();
  await deployment.removeFromBalancer(first);
  // The first machine's kernel is still running, and would deliver the stranded write from a socket's buffer.
  await deployment.service(second).stop();
  await second.reconnect();

  await assert.rejects(second.run(TAKE_OVER.replace(" --force", "")), /would be lost, including confirmed writes/);
  await killTakeoverAtEachStep(second);
  const [, restoreLost] = /`(marmot restore .*)`/.exec(await second.run(TAKE_OVER))!;
  // Only the store can tell the old machine, because the survivor has not started.
  await assertRefusesToRun(await deployment.boot(first));
  await deployment.removeFromBalancer(second);
  const lost = deployment.giveUpWrites(first, second);
  assert.ok(lost.includes(stranded!));
  if (!deployment.isSite) deployment.balancer.add(second);
  await killRecoveryAtEachStep(deployment, second);
  await deployment.boot(second);
  await deployment.serve(second);
  assert.match(await listConflicts(), /theme/);

  await deployment.join(second, first);
  const kept = join(first.folder, "app.db-marmot/previous-cluster-1/app.db");
  assert.deepEqual(lost.filter((title) => !listTitles(kept).includes(title)), []);
  await first.run("marmot status app.db | grep '^copy .*previous-cluster-1'");
  await deployment.assertAllComplete(second, first);
  // A sidecar assigns no ID near those of the lost rows. A site's IDs are consecutive.
  const [highest, highestLost] = [databaseOf(second), kept].map((path) => Math.max(...readIssues(path).keys()));
  assert.equal(highest! > highestLost! + 100_000, !deployment.isSite);
  await second.run("mkdir before", restoreLost!.replace("lost.db", "before/app.db"));
  assert.ok(listTitles(join(second.folder, "before/app.db")).includes(stranded!));
  for (const machine of [first, second]) await machine.run("marmot verify app.db", "marmot status app.db --check");
};

soakOnly(pairTest)("sidecar", "survives the loss of its first machine, and lets that machine rejoin", loseFirst);
pairTest("site", "survives the loss of its first machine, and lets that machine rejoin", loseFirst);
