/** Tests nodes that are killed while they leave, that vanish, and whose brokers are forgotten. */
import assert from "node:assert/strict";
import { existsSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { resolveBrokerDirectory } from "../../src/broker/server/cluster_topology.ts";
import { getBrokerFiles } from "../../src/broker/server/files.ts";
import { readMemberFile } from "../../src/state/membership_file.ts";
import { joinNode, SEED_NODE_OPTIONS, waitUntilFormed } from "../harness/processes/autocluster.ts";
import { isolatedClusterTests, type TestNode, waitForLog, waitUntil } from "../harness/processes/cluster.ts";
import { natsServerProgram } from "../harness/servers/nats.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";

const STEPS = [
  "publishing its changes",
  "waiting for another node",
  "giving up its broker",
  "handing its streams",
  "returning its IDs",
  "ending its access",
];
const WAIT = { timeoutMs: 90_000 };

const test = isolatedClusterTests({
  ...SEED_NODE_OPTIONS,
  prepare: "CREATE TABLE note(id INTEGER PRIMARY KEY AUTOINCREMENT, body)",
});

async function marmot({ path }: TestNode, ...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await runProgram([...marmotCommand(), ...args, "--db-path", path]);
  assert.equal(code, 0, stdout + stderr);
  return stdout.trim();
}

async function findId(on: TestNode, { path }: TestNode): Promise<string | undefined> {
  const nodes: { id: string; name: string }[] = JSON.parse(await marmot(on, "nodes", "--json"));
  return nodes.find(({ name }) => name.endsWith(path))?.id;
}

async function connect(node: TestNode, ...flags: string[]): Promise<void> {
  await node.start(...flags);
  await node.marmot!.waitFor(/ connected broker=/, WAIT);
}

function accepts(host: TestNode, member: TestNode): boolean {
  const { configuration } = getBrokerFiles(resolveBrokerDirectory(host.folder));
  return readFileSync(configuration, "utf8").includes(readMemberFile(member.folder)!.key);
}

const write = ({ app, name }: TestNode) => app.run("INSERT INTO note(body) VALUES (?)", name);

test("a broker's node that is killed at each step of leaving loses no row, and forget replaces a broker", async (cluster) => {
  const { a } = cluster;
  const [b, c] = [await joinNode(cluster, "b"), await joinNode(cluster, "c")];
  await waitUntilFormed(cluster);
  const d = await joinNode(cluster, "d");
  await waitForLog(d, /registered as a candidate/);
  const flags = ["--ephemeral", "--join", await marmot(a, "invite", "--uses", "10")];
  await b.stop();
  for (const step of [...STEPS, "left the cluster"]) {
    await connect(b, ...flags);
    await write(b);
    b.marmot!.signal("SIGTERM");
    // An interrupted attempt may already have passed on the broker.
    await b.marmot!.waitFor(new RegExp(`${step}|left the cluster`), WAIT);
    await b.kill();
    await Promise.all([a, b].map(write));
  }
  assert.equal(await findId(c, b), undefined);
  await waitUntil("no broker accepts b", () => Promise.resolve(![a, c, d].some((node) => accepts(node, b))));
  await cluster.converged({ nodes: [a, c, d] });

  // The invitation outlives its issuer, whose broker then goes to the node that has joined again.
  await a.stop();
  await connect(b, ...flags.slice(1));
  assert.match(await marmot(c, "forget", (await findId(c, a))!, "--force"), /are revoked.*replaces its broker/s);
  await waitUntilFormed(cluster);
  await cluster.converged({ nodes: [b, c, d] });
  assert.equal(await d.app.value("SELECT count(*) FROM note"), 3 * (STEPS.length + 1));

  const { stdout, stderr } = await runProgram([...marmotCommand(), "cleanup", a.path, "--force"]);
  assert.match(stdout + stderr, /marmot cluster shrink.*marmot forget/s);
});

test("forgets a vanished node, which keeps its pending rows and can still be revoked", async (cluster) => {
  const { a } = cluster;
  const b = await joinNode(cluster, "b");
  await b.stop();
  await connect(b, "--ephemeral", "--replace-after", "1s", "--broker", "never");
  await waitUntil(
    "b is listed as ephemeral",
    async () => (await marmot(a, "nodes", "--json")).includes("forgetAfterMs"),
  );
  await b.kill();
  await a.marmot!.waitFor("forgot an ephemeral node", WAIT);
  await marmot(a, "wait", "--nodes", "all");
  const c = await joinNode(cluster, "c");
  await waitForLog(c, / connected broker=/);
  for (let row = 0; row < 50; row++) await Promise.all([b, c].map(write));
  await connect(b, "--broker", "never");
  await cluster.converged();
  assert.equal(await a.app.value("SELECT count(*) FROM note"), 100);
  assert.equal(await a.app.value("SELECT count(DISTINCT id / 64 % 4) FROM note"), 1);

  await b.stop();
  await connect(b, "--ephemeral", "--replace-after", "1s", "--broker", "never");
  await waitUntil("b is ephemeral again", async () => (await marmot(a, "nodes", "--json")).includes("forgetAfterMs"));
  const id = (await findId(a, b))!;
  await b.kill();
  await waitUntil("b is listed as vanished", async () => (await marmot(a, "nodes")).includes("have vanished"), WAIT);
  assert.match(await marmot(a, "forget", id), /Its key and the invitation that it used are revoked/);
  assert.ok(!accepts(a, b));
  assert.doesNotMatch(await marmot(a, "nodes"), /vanished/);
});

soakOnly(test)("a node that is stopped while its broker is starting leaves the cluster", async (cluster) => {
  const { a, folder } = cluster;
  await a.stop();
  await connect(a, "--replace-after", "5s");
  const b = await joinNode(cluster, "b");
  await b.stop();
  await connect(b, "--replace-after", "5s");
  const c = await joinNode(cluster, "c");
  await waitUntilFormed(cluster);
  const d = await joinNode(cluster, "d");
  await waitForLog(d, /registered as a candidate/);
  await d.stop();
  const [program, starting] = [folder.file("slow-nats-server"), folder.file("starting")];
  const delay = `if [ "$1" = -c ]; then : > '${starting}'; while [ -e '${starting}' ]; do /bin/sleep 0.05; done; fi`;
  writeFileSync(program, `#!/bin/sh\n${delay}\nexec '${await natsServerProgram()}' "$@"\n`, { mode: 0o755 });
  await connect(d, "--ephemeral", "--nats-server", program);
  await c.stop();
  await waitUntil("the broker of d is starting", () => Promise.resolve(existsSync(starting)), WAIT);

  await write(d);
  d.marmot!.signal("SIGTERM");
  await d.marmot!.waitFor("giving up its broker", WAIT);
  await d.marmot!.waitFor("embedded broker is still starting", WAIT);
  rmSync(starting);
  assert.equal((await d.marmot!.exited).code, 0, d.log);
  await d.kill();
  assert.equal(await findId(a, d), undefined);
  await write(b);
  await cluster.converged({ nodes: [a, b] });
  assert.equal(await a.app.value("SELECT count(*) FROM note"), 2);
});
