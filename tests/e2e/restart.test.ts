/** Tests --restart and `marmot reload`, and what systemd learns about a site's application. */
import assert from "node:assert/strict";
import { rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { test } from "node:test";
import { Kvm } from "@nats-io/kv";
import { connect } from "@nats-io/transport-node";
import { EXIT } from "../../src/core/errors.ts";
import { quoteShellWord } from "../../src/core/format.ts";
import { type Cluster, startCluster, type TestNode, waitUntil } from "../harness/processes/cluster.ts";
import { freePort } from "../harness/servers/nats.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { request } from "../harness/observers/raw_http.ts";
import { marmotCommand, PROJECT, scriptCommand } from "../harness/runner/runtime.ts";
import { haveProgram } from "../harness/runner/skip.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import { readProductionFlags } from "../harness/project/production_options.ts";

const prepare = "PRAGMA journal_mode = WAL; CREATE TABLE issue(number INTEGER PRIMARY KEY, title TEXT)";
const WORKING = `exec ${
  scriptCommand("tests/harness/applications/issue_tracker.ts").map(quoteShellWord).join(" ")
} "$@"`;
const INSTALLING = `exec ${
  scriptCommand("tests/harness/applications/slow_installer.ts").map(quoteShellWord).join(" ")
} "$@"`;
const CRASHING = 'echo "socket: ${NOTIFY_SOCKET-none}"; exit 2';

async function startStopped(nodes: number): Promise<Cluster> {
  const cluster = await startCluster({ nodes, prepare });
  await Promise.all(cluster.nodes.map((node) => node.stop()));
  return cluster;
}

const runCommand = (...words: string[]) => runProgram([...marmotCommand(), ...words]);

async function serve(node: TestNode, flags: readonly string[], release = WORKING, env: Record<string, string> = {}) {
  const [port, target, script] = [await freePort(), await freePort(), `${node.path}.sh`];
  writeFileSync(script, release);
  const proxy = ["--proxy", `127.0.0.1:${port}`, "--proxy-target", `http://127.0.0.1:${target}`];
  const words = [
    "serve",
    node.path,
    ...node.args,
    ...proxy,
    ...readProductionFlags(),
    ...flags,
    "--",
    "sh",
    script,
    node.path,
    `${target}`,
  ];
  const marmot = await startProgram([...marmotCommand(), ...words], { env });
  await marmot.waitFor("proxy is listening");
  return {
    port,
    marmot,
    deploy(release: string) {
      writeFileSync(script, release);
      return runCommand("reload", node.path);
    },
    waitUntilHealthy: () =>
      waitUntil("the proxy is healthy", async () => (await request(port, "GET /.marmot/health")).status === 200),
    [Symbol.asyncDispose]: async () => void await marmot.kill(),
  };
}

test("requests and locks outlast a broken release, its rollback and a crash", async () => {
  await using cluster = await startStopped(1);
  await using site = await serve(cluster.a, ["--restart"]);
  await site.waitUntilHealthy();
  const running = request(site.port, "POST /new/3000", "running");
  await site.marmot.waitFor("delaying running");
  const failed = await site.deploy(CRASHING);
  assert.match(failed.stderr, /exited with code 2/);
  assert.equal(failed.code, 1);
  assert.equal((await running).status, 303);
  assert.equal((await request(site.port, "GET /.marmot/health")).status, 503);
  assert.equal((await runCommand("lock", cluster.a.path, "--", "sleep", "1")).code, 0);

  const held = request(site.port, "POST /new", "held");
  assert.equal((await site.deploy(WORKING)).code, 0);
  assert.equal((await held).status, 303);

  const from = site.marmot.output.length;
  process.kill(Number([...site.marmot.output.matchAll(/tracker (\d+) is/g)].at(-1)![1]), "SIGKILL");
  await site.marmot.waitFor("restarting it", { from });
  assert.equal((await request(site.port, "GET /issue/2")).body, "held");
  site.marmot.signal("SIGTERM");
  assert.equal((await site.marmot.exited).code, 143);
});

test("Marmot commits nothing while a new release installs itself, and requests wait for --proxy-ready", async () => {
  await using cluster = await startStopped(1);
  await using site = await serve(cluster.a, ["--restart", "--proxy-ready", "/issue/1"]);
  await site.waitUntilHealthy();
  const deployed = site.deploy(INSTALLING);
  const isLoading = async () => (await request(site.port, "GET /.marmot/health")).body.includes("is not ready");
  await waitUntil("the new release listens", isLoading);
  const { status, body } = await request(site.port, "GET /");
  assert.deepEqual([status, body], [200, "0"]);
  assert.equal((await deployed).code, 0);
  await cluster.captured(["permission"]);
});

test("a release whose pages fail stops the deploy, and its node withdraws unless it is the last", async () => {
  await using cluster = await startStopped(2);
  await using first = await serve(cluster.a, ["--restart", "--proxy-write", "GET /"]);
  await using second = await serve(cluster.b, ["--restart"]);
  await Promise.all([first.waitUntilHealthy(), second.waitUntilHealthy()]);
  const marker = `${cluster.a.path}.broken`;
  const release = `${WORKING} ${quoteShellWord(marker)}`;
  const waitUntilWithdrawn = () =>
    waitUntil("the node withdraws", async () => {
      await request(first.port, "POST /new", "failing");
      return (await request(first.port, "GET /.marmot/health")).body.includes("works on another");
    });
  writeFileSync(marker, "");
  const failed = await first.deploy(release);
  assert.match(failed.stderr, /answers GET \/ with status 500/);
  assert.equal(failed.code, 1);
  await waitUntilWithdrawn();
  rmSync(marker);
  await first.waitUntilHealthy();

  assert.equal((await request(first.port, "POST /new", "as the holder")).status, 303);
  writeFileSync(marker, "");
  await waitUntilWithdrawn();
  assert.notEqual((await request(first.port, "POST /new", "rejected")).status, 500);
  assert.equal((await request(second.port, "POST /new", "moved")).status, 303);
  await second.marmot.kill();
  await first.waitUntilHealthy();
});

test(
  "an exclusive application keeps its lease through a reload, and gives it up with a broken release",
  async () => {
    await using cluster = await startStopped(2);
    await using active = await serve(cluster.a, ["--restart", "--exclusive"]);
    await active.waitUntilHealthy();
    await using standby = await serve(cluster.b, ["--restart", "--exclusive"]);
    await standby.marmot.waitFor("standing by");
    assert.match((await standby.deploy(WORKING)).stdout, /standby/);
    assert.equal((await active.deploy(WORKING)).code, 0);
    assert.doesNotMatch(standby.marmot.output, /tracker/);
    assert.equal((await active.deploy(CRASHING)).code, 1);
    await standby.waitUntilHealthy();
    assert.equal((await request(standby.port, "POST /new", "moved")).status, 303);
    assert.match((await request(active.port, "GET /.marmot/health")).body, /standby/);
  },
);

test("an exclusive application leaves a balancer that falls back to its standby", async () => {
  await using cluster = await startStopped(2);
  await using active = await serve(cluster.a, ["--exclusive"]);
  await active.waitUntilHealthy();
  await using standby = await serve(cluster.b, ["--exclusive"]);
  await standby.marmot.waitFor("standing by");
  const check = (port: number) => request(port, "GET /.marmot/health?fallback");
  assert.equal((await request(standby.port, "GET /.marmot/health")).status, 503);
  for (const title of ["first", "second"]) {
    assert.equal((await check(standby.port)).status, 200);
    assert.equal((await request(standby.port, "POST /new", title)).status, 303);
  }
  assert.equal((await check(active.port)).status, 200);
  active.marmot.signal("SIGTERM");
  await waitUntil("the check fails", async () => (await check(active.port)).body.includes("about to stop"));
  await active.marmot.exited;
  assert.equal((await request(standby.port, "POST /new", "moved")).status, 303);
});

test("systemd's service is ready only once the application answers", async (context) => {
  if (!await haveProgram(context, ["systemd-notify", "--version"])) return;
  await using cluster = await startStopped(1);
  const socket = `${cluster.a.path}.notify`;
  await using manager = await startProgram([
    "python3",
    join(PROJECT, "tests/harness/servers/notify_socket.py"),
    socket,
  ]);
  await manager.waitFor("listening");
  await using site = await serve(cluster.a, ["--restart"], CRASHING, { NOTIFY_SOCKET: socket });
  await site.marmot.waitFor(/(socket: none.*){4}/s);
  assert.doesNotMatch(manager.output, /READY/);
  await site.deploy(WORKING);
  await manager.waitFor("READY=1");
});

test("a write waits through a broker outage that fails a command", async () => {
  await using cluster = await startStopped(1);
  await using site = await serve(cluster.a, []);
  assert.equal((await request(site.port, "POST /new", "before")).status, 303);
  await cluster.server!.stop();
  await site.marmot.waitFor("broker unreachable");
  const held = request(site.port, "POST /new", "held");
  assert.match((await runCommand("lock", cluster.a.path, "--", "true")).stderr, /broker is unreachable/);
  await cluster.server!.restart();
  assert.equal((await held).status, 303);
});

test("a site stops its application and exits when its node has a fatal error", async () => {
  await using cluster = await startStopped(1);
  await using site = await serve(cluster.a, ["--restart"]);
  await site.waitUntilHealthy();
  const [, id] = await site.marmot.waitFor(/ capturing node=(\w+).* connected broker=/s);
  const connection = await connect({ servers: cluster.server!.url });
  const registry = await new Kvm(connection).open("marmot-changes-registry");
  await registry.put(`lease.${id}`, JSON.stringify({ nonce: "other", holder: "a clone" }));
  await connection.close();
  await site.marmot.waitFor(/has the same identity.*application exited/s);
  assert.equal((await site.marmot.exited).code, EXIT.conflict);

  const { stdout } = await runCommand("nodes", cluster.a.path);
  assert.match(stdout, /1 with faults\nerror duplicate_identity on .*same identity/);
  const [, fault] = /clear it: marmot forget \S+ (fault-\w+)/.exec(stdout)!;
  assert.match((await runCommand("forget", cluster.a.path, fault!)).stdout, /Cleared the fault duplicate_identity/);
  assert.match((await runCommand("nodes", cluster.a.path)).stdout, /^1 node: 1 (silent|stopped)\n\n/m);
  assert.match((await runCommand("forget", cluster.a.path, fault!)).stderr, /the cluster has no such fault/);
});

soakOnly(test)("a reload names what it lacks", async () => {
  await using cluster = await startStopped(1);
  assert.match((await runCommand("reload", cluster.a.path)).stderr, /Marmot is not running/);
  await using site = await serve(cluster.a, []);
  assert.match((await site.deploy(WORKING)).stderr, /without --restart/);
  assert.equal((await runCommand("serve", cluster.a.path, "--restart", "--once", "--", "true")).code, 2);
});
