/** Tests how the Marmot process starts, logs and responds to signals. */
import assert from "node:assert/strict";
import { chmod, readFile, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import process from "node:process";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { EXIT } from "../../src/core/errors.ts";
import { readStatus } from "../../src/state/status.ts";
import { quoteShellWord } from "../../src/core/format.ts";
import { freePort, type NatsServer, natsServerFlags, startNatsServer } from "../harness/servers/nats.ts";
import { type Program, runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { soakOnly } from "../harness/runner/soak.ts";
import { type TempFolder, tempFolder } from "../harness/runner/tmp.ts";

/** Slightly longer than the window in which Marmot treats two signals as one. */
const SIGNAL_GAP_MS = 550;

function clearedEnvironment(): Record<string, string | undefined> {
  return Object.fromEntries(
    Object.keys(process.env).filter((name) => name.startsWith("MARMOT_")).map((name) => [name, undefined]),
  );
}

function start(...argv: string[]): Promise<Program> {
  return startProgram([...marmotCommand(), ...argv], { env: clearedEnvironment() });
}

function run(...argv: string[]) {
  return runProgram([...marmotCommand(), ...argv], { env: clearedEnvironment() });
}

async function embeddedBrokerFlags(): Promise<string[]> {
  return ["--listen", `127.0.0.1:${await freePort()}`, ...await natsServerFlags()];
}

function isAlive(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch {
    return false;
  }
}

/** Sends `signal` and expects exit code 0. A shutdown that exceeds Marmot's two-second timeout exits with code 1. */
async function assertStopsCleanly(marmot: Program, signal: NodeJS.Signals): Promise<void> {
  marmot.signal(signal);
  assert.deepEqual(await marmot.exited, { code: EXIT.ok, signal: null }, marmot.output);
}

for (const signal of ["SIGTERM", "SIGINT"] as const) {
  test(`${signal} stops a node and its embedded broker cleanly, before the shutdown timeout`, async () => {
    await using folder = await tempFolder();
    await using marmot = await start("-db-path", folder.file("my.db"), "-create", ...await embeddedBrokerFlags());
    await marmot.waitFor("connected");
    const pid = Number((await readFile(folder.file("my.db-marmot", "nats", "nats-server.pid"), "utf8")).trim());
    assert.ok(isAlive(pid));
    await assertStopsCleanly(marmot, signal);
    assert.equal(isAlive(pid), false);
    assert.equal(marmot.stdout, "");
  });
}

/** Starts a node that will be slow to stop, because it has a pending change and its broker is unresponsive. */
async function startSlowToStop(folder: TempFolder, server: NatsServer): Promise<Program> {
  const db = new DatabaseSync(folder.file("my.db"), { timeout: 5_000 });
  db.exec("CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY)");
  const marmot = await start("--db-path", folder.file("my.db"), "--nats-url", server.url);
  await marmot.waitFor("connected");
  server.freeze();
  db.exec("INSERT INTO t DEFAULT VALUES");
  db.close();
  return marmot;
}

soakOnly(test)("treats two simultaneous signals as one, as when a process group is signaled", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  await using marmot = await startSlowToStop(folder, server);
  // Freezing the process makes it receive both signals together, however late it resumes.
  marmot.freeze();
  marmot.signal("SIGTERM");
  marmot.signal("SIGINT");
  marmot.signal("SIGCONT");
  assert.deepEqual(await marmot.exited, { code: EXIT.ok, signal: null }, marmot.output);
  assert.match(marmot.output, /WARN.*published at the next start.* changes=1 .*not finished after 15 s/);
});

test("a stop waits for the broker to publish pending changes, unless another signal ends the wait", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  await using impatient = await startSlowToStop(folder, server);
  assert.deepEqual(await impatient.stop(), { code: EXIT.ok, signal: null }, impatient.output);
  assert.match(impatient.output, /WARN.*stopping with pending changes.* changes=1 .*another signal/);

  server.thaw();
  await using patient = await startSlowToStop(folder, server);
  patient.signal("SIGTERM");
  await patient.waitFor(/WARN.*waiting to publish pending changes.* changes=[12] /);
  server.thaw();
  assert.deepEqual(await patient.exited, { code: EXIT.ok, signal: null }, patient.output);
  assert.match(patient.output, /published the pending changes/);
  assert.deepEqual((await readStatus(folder.file("my.db"))).pending, []);
});

test("a further signal forces an exit during a slow shutdown", async () => {
  await using folder = await tempFolder();
  await using server = await startNatsServer();
  await using marmot = await startSlowToStop(folder, server);
  marmot.signal("SIGTERM");
  await marmot.waitFor("waiting to publish");
  // The first signal ends the wait. The lock then keeps the shutdown from finishing before the second is delivered.
  using app = new DatabaseSync(folder.file("my.db"), { timeout: 5_000 });
  app.exec("BEGIN EXCLUSIVE");
  marmot.freeze();
  await sleep(SIGNAL_GAP_MS);
  marmot.signal("SIGTERM");
  marmot.signal("SIGINT");
  marmot.signal("SIGCONT");
  assert.deepEqual(await marmot.exited, { code: EXIT.failure, signal: null }, marmot.output);
  assert.match(marmot.output, /second signal/);
});

test("logs the command that invites a node, and join-command works after the node has stopped", async () => {
  await using folder = await tempFolder();
  const dbPath = folder.file("it's my.db");
  const flags = await embeddedBrokerFlags();
  await using marmot = await start("--db-path", dbPath, "--create", "--exclude", "cache *", ...flags);
  await marmot.waitFor(`to add another node, run:\nmarmot invite ${quoteShellWord(dbPath)}\n`);
  assert.deepEqual(
    marmot.output.match(/(?<=INFO {2})[a-z ]+?(?= \w+=|, run:)/g)?.slice(0, 5),
    ["embedded broker started", "started a new cluster", "capturing", "connected", "to add another node"],
  );
  await marmot.stop();
  assert.doesNotMatch(marmot.output, /marmot clone/);
  const again = await run("join-command", "--db-path", dbPath);
  assert.equal(again.code, EXIT.ok);
  const commands = again.stdout;
  assert.ok(commands.includes(`--nats-url nats://${flags[1]} --nats-credentials '`), commands);
  assert.ok(commands.includes("--exclude 'cache *'"), commands);
  const seed = (await readFile(`${dbPath}-marmot/credentials`, "utf8")).trim();
  assert.equal((marmot.output + again.stdout + again.stderr).includes(seed), false);
});

test("every line of a JSON log is valid JSON, including a startup error", async () => {
  await using folder = await tempFolder();
  const { code, stderr } = await run("--db-path", folder.file("none.db"), "--log-format", "json");
  assert.equal(code, EXIT.database);
  const lines = stderr.trim().split("\n").map((line) => JSON.parse(line));
  assert.match(lines.at(-1).message, /^Cannot open .*none\.db: the file does not exist/);
  assert.equal(lines.at(-1).level, "ERROR");
});

soakOnly(test)("a first start with an unreachable NATS server exits with code 4 and reports the address", async () => {
  await using folder = await tempFolder();
  const port = await freePort();
  const { code, stderr } = await run(
    "--db-path",
    folder.file("my.db"),
    "--create",
    "--nats-url",
    `nats://127.0.0.1:${port}`,
  );
  assert.equal(code, EXIT.broker, stderr);
  assert.match(stderr, new RegExp(`ERROR Cannot connect to NATS at 127\\.0\\.0\\.1:${port}: connection refused\\.`));
});

test("a first start with an unreachable NATS server leaves the database unchanged", async () => {
  await using folder = await tempFolder();
  const dbPath = folder.file("my.db");
  const db = new DatabaseSync(dbPath);
  db.exec("CREATE TABLE t(id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
  db.close();
  const before = await readFile(dbPath);
  const { code, stderr } = await run(
    "--db-path",
    dbPath,
    "--wal",
    "--nats-url",
    `nats://127.0.0.1:${await freePort()}`,
  );
  assert.equal(code, EXIT.broker, stderr);
  assert.deepEqual(await readFile(dbPath), before);
});

test("reads the password from a file, exits with code 4 if it is wrong, and never prints it", async () => {
  await using folder = await tempFolder();
  await using nats = await startNatsServer({ config: `authorization { user: joe, password: "right one" }` });
  const common = ["--db-path", folder.file("my.db"), "--create", "--nats-url", nats.url, "--nats-user", "joe"];
  const file = folder.file("password");
  await writeFile(file, "geheim\n");
  await chmod(file, 0o600);
  const rejected = await run(...common, "--nats-password-file", file);
  assert.equal(rejected.code, EXIT.broker, rejected.stderr);
  assert.doesNotMatch(rejected.stderr, /geheim/);

  const missing = await run(...common, "--nats-password-file", folder.file("none"));
  assert.equal(missing.code, EXIT.usage);
  assert.match(missing.stderr, /none: no such file\. Check the path given with --nats-password-file\.\n$/);

  await writeFile(file, "right one\n");
  await using marmot = await start(...common, "--nats-password-file", file);
  const [, commands = ""] = await marmot.waitFor(/to add another node, run:\n((?:marmot .*\n){2})/);
  assert.ok(commands.includes(`--nats-user joe --nats-password-file ${file}`), commands);
  assert.doesNotMatch(marmot.output, /right one/);
});

test("SIGTERM interrupts a start that is waiting for an unresponsive server", async () => {
  await using folder = await tempFolder();
  const silent = createServer();
  const accepted = new Promise((resolve) => silent.once("connection", resolve));
  await new Promise<void>((resolve) => silent.listen(0, "127.0.0.1", resolve));
  try {
    const address = silent.address();
    assert.ok(address !== null && typeof address !== "string");
    const url = `nats://127.0.0.1:${address.port}`;
    await using marmot = await start("--db-path", folder.file("my.db"), "--create", "--nats-url", url);
    await accepted;
    await assertStopsCleanly(marmot, "SIGTERM");
  } finally {
    silent.close();
  }
});
