/** Tests readers and devices with real processes. Their guard's rules are tested in unit/app/guard. */
import assert from "node:assert/strict";
import { mkdirSync, readdirSync } from "node:fs";
import { dirname, join } from "node:path";
import { readMemberKeys } from "../../src/broker/server/authorized_keys.ts";
import { EXIT } from "../../src/core/errors.ts";
import { readMemberFile } from "../../src/state/membership_file.ts";
import { completeMessage } from "../../src/state/remedies.ts";
import { listStartedAuxiliaries } from "../../src/state/site_file.ts";
import { App } from "../harness/applications/app.ts";
import { inviteNode, SEED_NODE_OPTIONS } from "../harness/processes/autocluster.ts";
import { isolatedClusterTests, TestNode, waitForLog, waitUntil } from "../harness/processes/cluster.ts";
import { runProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";

const test = isolatedClusterTests(SEED_NODE_OPTIONS);

async function marmot({ path }: TestNode, args: string[], exitCode: number = EXIT.ok) {
  const result = await runProgram([...marmotCommand(), ...args, "--db-path", path]);
  assert.equal(result.code, exitCode, result.stdout + result.stderr);
  return result;
}

test("a member becomes a device with its pending writes, a reader follows, and forget ends their access", async (cluster) => {
  const { a } = cluster;
  const invite = async (role: string) => (await marmot(a, ["invite", "--role", role, "--uses", "2"])).stdout.trim();
  const { path, args, invitation } = await inviteNode(cluster, "till", a);
  const till = new TestNode("till", path, await App.start(path), [...args, "--broker", "never"], false);
  cluster.nodes.push(till);
  await till.start("--join", invitation);
  await till.app.run("INSERT INTO note VALUES ('published', '')");
  await waitUntil("the row arrives", async () => await a.app.value("SELECT count(*) FROM note") === 1);
  await till.stop();
  await till.app.run("INSERT INTO note VALUES ('pending', '')");
  const formerKey = readMemberFile(till.folder)!.key;
  await till.start("--join", await invite("device"));
  await waitUntil("the former key is rejected", () => Promise.resolve(!readMemberKeys(a.folder).includes(formerKey)));
  const listKeyFiles = () => readdirSync(till.folder).filter((name) => name.endsWith(".nkey"));
  await waitUntil("the device has only its new key", () => Promise.resolve(listKeyFiles().join() === "member.nkey"));

  const spare = await inviteNode(cluster, "kiosk", a);
  const kiosk = new TestNode("kiosk", spare.path, await App.start(spare.path), spare.args, false);
  cluster.nodes.push(kiosk);
  await kiosk.start("--join", await invite("reader"));
  await cluster.converged();
  assert.equal(
    await kiosk.app.value("SELECT group_concat(id) FROM (SELECT id FROM note ORDER BY id)"),
    "pending,published",
  );
  await assert.rejects(kiosk.app.run("DELETE FROM note"), /read-only/);
  assert.doesNotMatch(a.log, /request rejected/);

  // The downloaded file appears before the node has started on it.
  let nodes: { id: string; role?: string }[] = [];
  await waitUntil("the reader has registered", async () => {
    nodes = JSON.parse((await marmot(a, ["nodes", "--json"])).stdout);
    return nodes.some(({ role }) => role === "reader");
  });
  assert.deepEqual(nodes.map(({ role = "full" }) => role).sort(), ["device", "full", "reader"]);
  assert.match((await marmot(a, ["invite", "--list"])).stdout, /1 of 2 .* device\n/);
  assert.match((await marmot(till, ["invite"], EXIT.refused)).stderr, /is a device\. Run it on a full member, such as/);

  await marmot(a, ["forget", nodes.find(({ role }) => role === "device")!.id, "--force"]);
  await till.app.run("INSERT INTO note VALUES ('unwanted', '')");
  await waitForLog(till, /rejected the credentials/);
  assert.equal(await a.app.value("SELECT count(*) FROM note"), 2);
});

test("a device's messages refer to a full member for exactly the commands that the device refuses", async (cluster) => {
  const { a } = cluster;
  const { path, args } = await inviteNode(cluster, "till", a);
  const till = new TestNode("till", path, await App.start(path), args, false);
  cluster.nodes.push(till);
  await till.start("--join", (await marmot(a, ["invite", "--role", "device"])).stdout.trim());
  await marmot(till, ["wait"]);
  const suggestions = [
    ...["cluster grow", "cluster shrink", "cluster take-over", "forget 01234567", "import rows", "invite", "snapshot"],
    ...["conflicts", "conflicts --dismiss ID", "conflicts --restore ID", "ids", "ids --block 256", "lock -- true"],
    ...["keyless", "keyless replicate", "merge", "merge note --max body", "schema", "schema replicated", "verify"],
    ...["doctor", "nodes", "snapshots", "status"],
  ];
  for (const suggestion of suggestions) {
    const message = completeMessage(`\`marmot ${suggestion}\``, { dbPath: path });
    const words = message.split("`")[1].split(" ").slice(1).map((word) => word === "DATABASE" ? path : word);
    const { stderr } = await runProgram([...marmotCommand(), ...words]);
    assert.equal(message.includes("full member"), stderr.includes("Run it on a full member"), message + stderr);
  }
});

test("a forgotten device joins again after a crash, and publishes each change once", async (cluster) => {
  const { a } = cluster;
  const invite = async () => (await marmot(a, ["invite", "--role", "device"])).stdout.trim();
  const { path, args } = await inviteNode(cluster, "till", a);
  const till = new TestNode("till", path, await App.start(path), args, false);
  cluster.nodes.push(till);
  await till.start("--join", await invite());
  await marmot(till, ["wait"]);
  await till.app.run("INSERT INTO note VALUES ('sent', '')");
  await waitUntil("the row arrives", async () => await a.app.value("SELECT count(*) FROM note") === 1);
  // A device postpones the commit that acknowledges the row.
  await till.kill();
  await till.app.run("INSERT INTO note VALUES ('offline', '')");
  await a.app.run("DELETE FROM note");

  const nodes: { id: string; role?: string }[] = JSON.parse((await marmot(a, ["nodes", "--json"])).stdout);
  await marmot(a, ["forget", nodes.find(({ role }) => role === "device")!.id, "--force"]);
  await till.start("--join", await invite());
  await waitUntil("the offline row arrives", async () => await a.app.value("SELECT min(id) FROM note") === "offline");
  await cluster.converged();
  assert.equal(await till.app.value("SELECT group_concat(id) FROM note"), "offline");
  assert.doesNotMatch(a.log, /WARN +request rejected/);
});

test("a device that migrates first reports its waiting rows, which arrive after the server's migration", async (cluster) => {
  const { a } = cluster;
  const { path, args } = await inviteNode(cluster, "till", a);
  const till = new TestNode("till", path, await App.start(path), args, false);
  cluster.nodes.push(till);
  await till.start("--join", (await marmot(a, ["invite", "--role", "device"])).stdout.trim());
  await marmot(till, ["wait"]);
  const migration = "ALTER TABLE note ADD COLUMN tip INTEGER";
  await till.app.run(migration);
  await till.app.run("INSERT INTO note VALUES ('sale', '', 5)");
  await waitUntil("the server shows the fault", async () => {
    const { stdout } = await runProgram([...marmotCommand(), "nodes", a.path, "--json"]);
    return stdout.includes("changes_held");
  });
  for (const command of [["wait", "--timeout", "1s"], ["status", "--check"]]) {
    const { code, stdout, stderr } = await runProgram([...marmotCommand(), ...command, "--db-path", path]);
    assert.notEqual(code, EXIT.ok);
    assert.match(stdout + stderr, /lacks its changes to table note/);
  }

  await a.app.run(migration);
  await marmot(till, ["wait"]);
  await cluster.converged();
  assert.equal(await a.app.value("SELECT tip FROM note"), 5);
  assert.doesNotMatch(a.log, /request rejected|device_rows_set_aside/);
});

test("a cluster with uploads invites no device, and a reader follows it without them", async (cluster) => {
  const { a } = cluster;
  const uploads = join(dirname(a.path), "uploads");
  mkdirSync(uploads);
  await a.stop();
  await a.start("--files", uploads);
  const { path, args } = await inviteNode(cluster, "kiosk", a);
  await waitUntil("the uploads are replicated", () => Promise.resolve(listStartedAuxiliaries(a.path).length > 0));
  assert.match((await marmot(a, ["invite", "--role", "device"], EXIT.refused)).stderr, /uploads of --files/);
  const invitation = (await marmot(a, ["invite", "--role", "reader"])).stdout.trim();
  const kiosk = new TestNode("kiosk", path, await App.start(path), args, false);
  const { stderr } = await marmot(kiosk, [...args, "--join", invitation, "--files", uploads], EXIT.usage);
  assert.match(stderr, /a reader cannot use --files/);
  assert.equal(readMemberFile(kiosk.folder), undefined);

  cluster.nodes.push(kiosk);
  await kiosk.start("--join", invitation);
  await waitUntil("the reader has registered", async () => /reader/.test((await marmot(a, ["nodes"])).stdout));
  await a.app.run("INSERT INTO note VALUES ('page', '')");
  await marmot(a, ["wait", "--nodes", "all"]);
  assert.equal(await kiosk.app.value("SELECT id FROM note"), "page");
  await marmot(kiosk, ["status", "--check"]);
});
