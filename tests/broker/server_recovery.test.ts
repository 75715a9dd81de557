/** Tests how the supervisor restarts and stops the embedded broker, and how it handles orphaned brokers. */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdir, readFile, rename, rm, symlink, writeFile } from "node:fs/promises";
import process from "node:process";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { getBrokerFiles } from "../../src/broker/server/files.ts";
import { listProcessesWithPs, stopOrphanedServers } from "../../src/broker/server/orphan_processes.ts";
import { startServer } from "../../src/broker/server/supervisor.ts";
import { connectAs, eventually, reserveAddress, startEmbedded, WatchedLog } from "../harness/servers/embedded.ts";
import { natsServerProgram } from "../harness/servers/nats.ts";
import { freezeProcess, startProgram } from "../harness/runner/process.ts";
import { scriptCommand } from "../harness/runner/runtime.ts";
import { type TempFolder, tempFolder } from "../harness/runner/tmp.ts";

const EXIT_TIMEOUT_MS = 10_000;
const POLL_INTERVAL_MS = 10;

function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch {
    return false;
  }
}

async function waitForExit(pid: number): Promise<void> {
  const deadline = Date.now() + EXIT_TIMEOUT_MS;
  while (isAlive(pid)) {
    assert.ok(Date.now() < deadline, `process ${pid} is still running`);
    await sleep(POLL_INTERVAL_MS);
  }
}

function assertRunning(pid: number | undefined): number {
  assert.ok(pid !== undefined && isAlive(pid), "the broker is down");
  return pid;
}

test("restarts a killed broker at the same address with its messages", async () => {
  await using folder = await tempFolder();
  await using embedded = await startEmbedded({ folder: folder.file("my.db-marmot"), listen: await reserveAddress() });
  const { server, log } = embedded;
  await using client = await connectAs(server.url, server.credentialsFile);
  await client.manager.streams.add({ name: "s", subjects: ["s"] });
  for (let sequence = 1; sequence <= 3; sequence++) {
    assert.equal((await client.jetstream.publish("s", "x")).seq, sequence);
    const before = log.lines.length;
    const pid = assertRunning(server.pid);
    const reconnected = (async () => {
      for await (const status of client.connection.status()) if (status.type === "reconnect") return;
    })();
    process.kill(pid, "SIGKILL");
    await log.waitFor(/error embedded broker exited; restarting how=signal SIGKILL/, before);
    await log.waitFor(/info embedded broker restarted/, before);
    assert.notEqual(assertRunning(server.pid), pid);
    assert.equal(server.restarts, sequence);
    await reconnected;
  }
});

test("retries a failed restart until it succeeds", async () => {
  await using folder = await tempFolder();
  const program = folder.file("nats-server");
  await symlink(await natsServerProgram(), program);
  await using embedded = await startEmbedded({
    folder: folder.file("my.db-marmot"),
    listen: await reserveAddress(),
    program,
  });
  await rename(program, folder.file("away"));
  process.kill(assertRunning(embedded.server.pid), "SIGKILL");
  await embedded.log.waitFor(/warn cannot restart the embedded broker; retrying reason=/);
  assert.equal(embedded.server.pid, undefined);
  assert.match(embedded.server.restartFailure!, /nats-server/);
  await rename(folder.file("away"), program);
  await embedded.log.waitFor(/info embedded broker restarted/);
  assert.equal(embedded.server.restartFailure, undefined);
  assertRunning(embedded.server.pid);
});

/**
 * Creates a nats-server wrapper that blocks until the file `go` exists, and returns its path. It simulates a server
 * that is recovering gigabytes of messages.
 */
async function createSlowServer(folder: TempFolder): Promise<string> {
  const real = await natsServerProgram();
  const lines = [
    "#!/bin/sh",
    `[ "$1" = --version ] && exec '${real}' --version`,
    `while [ ! -e '${folder.file("go")}' ]; do /bin/sleep 0.05; done`,
    `exec '${real}' "$@"`,
  ];
  await writeFile(folder.file("slow"), lines.join("\n"), { mode: 0o755 });
  return folder.file("slow");
}

test("logs and waits for a slow broker start, and can abort it", async () => {
  await using folder = await tempFolder();
  const program = await createSlowServer(folder);
  const options = { folder: folder.file("my.db-marmot"), listen: await reserveAddress(), program };
  const log = new WatchedLog();
  const starting = startServer(options, log);
  await log.waitFor(/info embedded broker is still starting.* seconds=5/);
  await writeFile(folder.file("go"), "");
  const server = await starting;
  assertRunning(server.pid);
  await server.stop();
  await rm(folder.file("go"));
  const abort = new AbortController();
  const aborted = assert.rejects(startServer({ ...options, signal: abort.signal }, log), { name: "AbortError" });
  await eventually(() => readFile(folder.file("my.db-marmot", "nats", "nats-server.conf")));
  // Without `go` the server never becomes ready, so only the abort can end this start.
  abort.abort();
  await aborted;
});

test("the broker exits when Marmot is killed", async () => {
  await using folder = await tempFolder();
  const command = [...scriptCommand("tests/harness/servers/embedded_program.ts"), folder.file("my.db-marmot")];
  await using marmot = await startProgram([...command, await natsServerProgram()]);
  const [, pid = ""] = await marmot.waitFor(/broker (\d+)/);
  assertRunning(Number(pid));
  await marmot.kill();
  await waitForExit(Number(pid));
});

test("a forced exit kills the broker instead of letting it shut down without the lock", async () => {
  await using folder = await tempFolder();
  const command = [...scriptCommand("tests/harness/servers/embedded_program.ts"), folder.file("my.db-marmot")];
  await using marmot = await startProgram([...command, await natsServerProgram()]);
  const [, pid = ""] = await marmot.waitFor(/broker (\d+)/);
  // A frozen process cannot handle SIGTERM.
  process.kill(assertRunning(Number(pid)), "SIGSTOP");
  await marmot.stop();
  await waitForExit(Number(pid));
});

test("stops an orphaned broker before starting another on the same store", async () => {
  await using folder = await tempFolder();
  const options = { folder: folder.file("my.db-marmot"), listen: await reserveAddress() };
  await (await startEmbedded(options)).server.stop();
  const configuration = folder.file("my.db-marmot", "nats", "nats-server.conf");
  await using orphan = await startProgram([await natsServerProgram(), "-c", configuration]);
  // A frozen process cannot handle SIGTERM.
  orphan.freeze();
  await using embedded = await startEmbedded(options);
  await embedded.log.waitFor(
    new RegExp(`warn stopping orphaned broker left by a previous Marmot .* pids=${orphan.pid}`),
  );
  await orphan.exited;
  assertRunning(embedded.server.pid);
});

test("finds an orphaned broker with ps, as on macOS, also if its path has spaces", async () => {
  await using folder = await tempFolder();
  const files = getBrokerFiles(folder.file("Application Support"));
  const startWith = (configuration: string) => startProgram(["sh", "-c", "read line", "-c", configuration]);
  await using orphan = await startWith(files.configuration);
  await using bystander = await startWith(`${files.configuration}.other`);
  await stopOrphanedServers(files, new WatchedLog(), listProcessesWithPs);
  assert.equal((await orphan.exited).signal, "SIGTERM");
  assertRunning(bystander.pid);
});

test("refuses to start if processes cannot be listed and the old broker's process ID is in use", async () => {
  await using folder = await tempFolder();
  const files = getBrokerFiles(folder.path);
  const stopOrphans = () => stopOrphanedServers(files, new WatchedLog(), () => Promise.reject(new Error("no /proc")));
  await stopOrphans();
  await using unknown = await startProgram(["sleep", "1000"]);
  await mkdir(files.folder, { recursive: true });
  await writeFile(files.pid, String(unknown.pid));
  await assert.rejects(stopOrphans(), new RegExp(`process ${unknown.pid} may be a broker .*no /proc.* Stop it`));
  assertRunning(unknown.pid);
});

test("does not stop an unrelated process that has an old broker's process ID", async () => {
  await using folder = await tempFolder();
  await using bystander = await startProgram(["sleep", "1000"]);
  await mkdir(folder.file("my.db-marmot", "nats"), { recursive: true });
  await writeFile(folder.file("my.db-marmot", "nats", "nats-server.pid"), String(bystander.pid));
  await writeFile(folder.file("my.db-marmot", "nats", `nats-server_${bystander.pid}.ports`), `{"nats":["nats://x:1"]}`);
  await using embedded = await startEmbedded({ folder: folder.file("my.db-marmot"), listen: await reserveAddress() });
  assert.notEqual(assertRunning(embedded.server.pid), bystander.pid);
  assert.ok(isAlive(bystander.pid));
});

test("stops a broker without logging errors, even if it hangs", async () => {
  for (const hangs of [false, true]) {
    await using folder = await tempFolder();
    await using embedded = await startEmbedded({ folder: folder.file("my.db-marmot"), listen: await reserveAddress() });
    const pid = assertRunning(embedded.server.pid);
    // A frozen broker cannot handle SIGTERM, so stop() only returns if it escalates to SIGKILL.
    if (hangs) freezeProcess(pid);
    await embedded.server.stop();
    assert.equal(embedded.server.pid, undefined);
    await waitForExit(pid);
    assert.equal(embedded.log.lines.filter((line) => line.startsWith("error")).length, 0);
  }
});

test("leaves no process running when stopped during a restart", async () => {
  await using folder = await tempFolder();
  for (let attempt = 0; attempt < 5; attempt++) {
    await using embedded = await startEmbedded({ folder: folder.file("my.db-marmot"), listen: await reserveAddress() });
    process.kill(assertRunning(embedded.server.pid), "SIGKILL");
    await embedded.log.waitFor(/error embedded broker exited/);
    // Stop at several points around the end of the restart delay.
    await sleep(95 + attempt * 5);
    await embedded.server.stop();
    const pidFile = await readFile(folder.file("my.db-marmot", "nats", "nats-server.pid"), "utf8").catch(() => "");
    if (pidFile !== "") await waitForExit(Number(pidFile));
    await rm(folder.file("my.db-marmot"), { recursive: true });
  }
});

test("Ctrl-C in Marmot's terminal does not reach the broker", async () => {
  await using folder = await tempFolder();
  await using embedded = await startEmbedded({ folder: folder.file("my.db-marmot"), listen: await reserveAddress() });
  const group = (pid: number) => execFileSync("ps", ["-o", "pgid=", "-p", String(pid)]).toString().trim();
  assert.notEqual(group(assertRunning(embedded.server.pid)), group(process.pid));
});
