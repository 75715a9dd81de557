/** Tests that revocations reach every gateway, whichever node runs the command. */
import assert from "node:assert/strict";
import { copyFileSync, readFileSync } from "node:fs";
import { resolveBrokerDirectory } from "../../src/broker/server/cluster_topology.ts";
import { getBrokerFiles, loadOrCreatePublicKey } from "../../src/broker/server/files.ts";
import { EXIT } from "../../src/core/errors.ts";
import { readMemberFile } from "../../src/state/membership_file.ts";
import { joinNode, SEED_NODE_OPTIONS, waitUntilFormed } from "../harness/processes/autocluster.ts";
import { isolatedClusterTests, type TestNode, waitForLog, waitUntil } from "../harness/processes/cluster.ts";
import { createInvitation } from "../harness/processes/invitation.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";

const GROW_TIMEOUT_MS = 90_000;

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

async function marmot(path: string, args: string[], exitCode: number = EXIT.ok) {
  const result = await runProgram([...marmotCommand(), ...args, "--db-path", path]);
  assert.equal(result.code, exitCode, result.stdout + result.stderr);
  return result;
}

async function nodeIds(on: TestNode): Promise<(node: TestNode) => string> {
  const nodes: { id: string; name: string }[] = JSON.parse((await marmot(on.path, ["nodes", "--json"])).stdout);
  return ({ path }) => nodes.find(({ name }) => name.endsWith(path))!.id;
}

function acceptsKey(host: TestNode, key: string): boolean {
  return readFileSync(getBrokerFiles(resolveBrokerDirectory(host.folder)).configuration, "utf8").includes(key);
}

function accepts(host: TestNode, node: TestNode): boolean {
  return acceptsKey(host, readMemberFile(node.folder)!.key);
}

test("lists and revokes an invitation that another node issued, with which a member still starts", async (cluster) => {
  const b = await joinNode(cluster, "b");
  await waitForLog(b, / connected broker=/);
  const invitation = await marmot(cluster.a.path, ["invite", "--uses", "5"]);
  const id = /--revoke ([0-9a-f]{8})`/.exec(invitation.stderr)![1]!;
  const list = async () => (await marmot(b.path, ["invite", "--list"])).stdout;
  await waitUntil("the invitation is listed", async () => new RegExp(`${id} .*a\\.db +0 of 5`).test(await list()));
  await marmot(b.path, ["invite", "--revoke", "0".repeat(64)], EXIT.usage);
  await marmot(b.path, ["invite", "--revoke", id]);
  assert.equal(await list(), "No active invitations found.\n");
  const join = await marmot(cluster.folder.file("new.db"), ["--join", invitation.stdout.trim()], EXIT.refused);
  assert.match(join.stderr, /invitation was revoked/);

  await b.stop();
  await b.start("--join", invitation.stdout.trim());
  await waitForLog(b, /continuing with the existing membership.*invitation was revoked/);
  await b.app.run("INSERT INTO note VALUES ('still a member', '')");
  await cluster.converged();
  assert.equal(await cluster.a.app.value("SELECT id FROM note"), "still a member");
});

test("forgets a node while its inviter is offline, and a broker node after a shrink", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  const c = await joinNode(cluster, "c");
  await a.marmot!.waitFor("broker cluster formed", { timeoutMs: GROW_TIMEOUT_MS });
  const d = await joinNode(cluster, "d", c);
  await waitForLog(d, /registered as a candidate/);
  await waitUntil("all brokers accept d", () => Promise.resolve([a, b, c].every((host) => accepts(host, d))));
  const getNodeId = await nodeIds(b);
  assert.match((await marmot(d.path, ["forget", getNodeId(c)], EXIT.refused)).stderr, /cluster shrink/);
  assert.match((await marmot(d.path, ["forget", getNodeId(d)], EXIT.refused)).stderr, /on another node/);

  await c.stop();
  await b.app.run("INSERT INTO note VALUES ('before', '')");
  await cluster.converged({ nodes: [a, b, d] });
  assert.match((await marmot(b.path, ["forget", getNodeId(d)])).stdout, /c\/my\.db is offline/);
  assert.deepEqual([a, b, c].map((host) => accepts(host, d)), [false, false, true]);
  await a.app.run("INSERT INTO note VALUES ('private', '')");
  await d.app.run("INSERT INTO note VALUES ('unwanted', '')");
  await c.start();
  await c.marmot!.waitFor("embedded broker started");
  assert.equal(accepts(c, d), false);
  await cluster.converged({ nodes: [a, b, c] });
  await waitForLog(d, /rejected the credentials/);
  assert.equal(await d.app.value("SELECT count(*) FROM note WHERE id = 'private'"), 0);
  assert.equal(await a.app.value("SELECT count(*) FROM note WHERE id = 'unwanted'"), 0);
  await d.stop();

  await c.stop();
  await marmot(a.path, ["cluster", "shrink"]);
  await marmot(a.path, ["forget", getNodeId(c)]);
  assert.deepEqual([b, c, d].map((node) => accepts(a, node)), [true, false, false]);
});

soakOnly(test)(
  "revokes the first node's key, also if its broker had the same one, until an invitation admits it again",
  async (cluster) => {
    const { a } = cluster;
    const [b, c] = [await joinNode(cluster, "b"), await joinNode(cluster, "c")];
    await waitUntilFormed(cluster);
    const id = (await nodeIds(b))(a);
    const [own, clustered] = [getBrokerFiles(a.folder), getBrokerFiles(resolveBrokerDirectory(a.folder))];
    const key = await loadOrCreatePublicKey(own.credentials);
    assert.notEqual(await loadOrCreatePublicKey(clustered.credentials), key);
    const listAccepting = () => [a, b, c].filter((host) => acceptsKey(host, key)).map(({ name }) => name);
    assert.deepEqual(listAccepting(), ["a", "b", "c"]);
    await a.stop();
    copyFileSync(own.credentials, clustered.credentials);

    assert.match((await marmot(b.path, ["forget", id, "--force"])).stdout, /Its key .* revoked/);
    assert.deepEqual(listAccepting(), ["a"]);
    await b.app.run("INSERT INTO note VALUES ('private', '')");
    await cluster.converged({ nodes: [b, c] });
    assert.match((await marmot(a.path, [...a.args], EXIT.refused)).stderr, /revoked its key/);
    assert.equal(await a.app.value("SELECT count(*) FROM note"), 0);

    await a.app.run("INSERT INTO note VALUES ('pending', '')");
    a.marmot = await startProgram([...marmotCommand(), a.path, "--join", await createInvitation(b)]);
    await cluster.converged();
    assert.equal(await c.app.value("SELECT count(*) FROM note"), 2);
    assert.notEqual(readMemberFile(a.folder)!.key, key);
  },
);
