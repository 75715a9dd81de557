/** Replaces one disk after another, as the upgrade of a node pool does, and waits only for the readiness probe. */
import assert from "node:assert/strict";
import { rmSync } from "node:fs";
import { runProbe } from "../../src/state/probes.ts";
import { joinNode, SEED_NODE_OPTIONS, waitUntilFormed } from "../harness/processes/autocluster.ts";
import { isolatedClusterTests, type TestNode, waitUntil } from "../harness/processes/cluster.ts";
import { createInvitation } from "../harness/processes/invitation.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";

const REPLACEMENT_TIMEOUT_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

async function marmot({ path }: TestNode, ...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await runProgram([...marmotCommand(), ...args, "--db-path", path]);
  assert.equal(code, 0, stderr);
  return stdout;
}

/** The new node has the address of the old one. */
async function replaceVolume(node: TestNode, invitation: string): Promise<void> {
  const [, address] = /gateway listening for remote nodes listen=(\S+)/.exec(node.log)!;
  await node.stop();
  await node.restartApp(async () => {
    for (const suffix of ["", "-wal", "-shm", "-marmot"]) rmSync(node.path + suffix, { recursive: true, force: true });
    node.marmot = await startProgram([...marmotCommand(), node.path, "--join", invitation, "--broker-addr", address!]);
    await node.marmot.waitFor(/ connected broker=/);
  });
  const isReady = () => Promise.resolve(runProbe("readiness", node.path) === undefined);
  await waitUntil(`${node.name} is ready`, isReady, { nodes: [node], timeoutMs: REPLACEMENT_TIMEOUT_MS });
}

test("the cluster survives the replacement of one volume after another, and forgets no node", async (cluster) => {
  const { a } = cluster;
  const [b, c] = [await joinNode(cluster, "b"), await joinNode(cluster, "c")];
  await waitUntilFormed(cluster);
  const invitation = await createInvitation(c, "--uses", "2");
  for (const node of [a, b]) {
    await replaceVolume(node, invitation);
    await node.app.run("INSERT INTO note VALUES (?, '')", node.name);
  }
  assert.equal(JSON.parse(await marmot(c, "nodes", "--json")).length, 5);

  await c.stop();
  await b.app.run("INSERT INTO note VALUES ('without the original brokers', '')");
  await cluster.converged({ nodes: [a, b] });
  assert.equal(await a.app.value("SELECT count(*) FROM note"), 3);
});
