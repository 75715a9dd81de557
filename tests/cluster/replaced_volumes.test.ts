/** Replaces one disk after another, as the upgrade of a node pool does, and waits only for the readiness probe. */
import assert from "node:assert/strict";
import { rmSync } from "node:fs";
import { ClusterPlanStore } from "../../src/broker/server/cluster_topology.ts";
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

async function listNodes(on: TestNode): Promise<{ id: string; name: string; state: string }[]> {
  return JSON.parse(await marmot(on, "nodes", "--json"));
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

test("the cluster survives the replacement of one volume after another, forgets no node, and shrinks to the chosen one", async (cluster) => {
  const { a } = cluster;
  const [b, c] = [await joinNode(cluster, "b"), await joinNode(cluster, "c")];
  await waitUntilFormed(cluster);
  const invitation = await createInvitation(c, "--uses", "2");
  const { id: firstId, name: firstName } = (await listNodes(c)).find(({ name }) => name.endsWith(a.path))!;
  for (const node of [a, b]) {
    await replaceVolume(node, invitation);
    await node.app.run("INSERT INTO note VALUES (?, '')", node.name);
  }
  assert.equal((await listNodes(c)).length, 5);

  await c.stop();
  await b.app.run("INSERT INTO note VALUES ('without the original brokers', '')");
  await cluster.converged({ nodes: [a, b] });
  assert.equal(await a.app.value("SELECT count(*) FROM note"), 3);

  // Forgetting the first node leaves another one at the head of the plan, which a shrink must not prefer.
  await c.start();
  await marmot(b, "forget", firstId, "--force");
  const readHead = () => new ClusterPlanStore(a.folder).read()!.members[0]!.name;
  await waitUntil("the first node has left the plan", () => Promise.resolve(readHead() !== firstName), { nodes: [a] });
  await waitUntil("c runs", async () => (await listNodes(a)).filter(({ state }) => state === "runs").length === 3);
  const renewed = await createInvitation(b);
  assert.match(await marmot(a, "cluster", "shrink"), /This node now runs the only broker/);
  await Promise.all([b.stop(), c.stop()]);

  // The last node keeps its command, although it is now the first one and has never used that invitation.
  await a.stop();
  a.marmot = await startProgram([...marmotCommand(), a.path, "--join", renewed]);
  await a.marmot.waitFor(/continuing with the existing membership.* connected broker=/s);
  await a.app.run("INSERT INTO note VALUES ('alone', '')");
  await cluster.settled({ nodes: [a] });
});
