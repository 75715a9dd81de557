/** Tests programs that embed a node through the library. */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { writeFile } from "node:fs/promises";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { join } from "node:path";
import { cleanUp, EXIT, type MarmotError, startNode, type StartOptions } from "../../mod.ts";
import { assertLibraryRunsCluster } from "../harness/applications/library_cluster.ts";
import { freePort, natsServerFlags, natsServerProgram, startNatsServer } from "../harness/servers/nats.ts";
import { runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand, PROJECT, scriptCommand } from "../harness/runner/runtime.ts";
import { type TempFolder, tempFolder } from "../harness/runner/tmp.ts";

const LIBRARY_URL = pathToFileURL(join(PROJECT, "mod.ts")).href;
const LIBRARY = JSON.stringify(LIBRARY_URL);

async function run(command: readonly string[], folder: TempFolder): Promise<string> {
  const { code, stdout, stderr } = await runProgram(command, { cwd: folder.path });
  assert.equal(code, 0, stderr);
  return stdout.trim();
}

async function runScript(text: string, folder: TempFolder): Promise<string> {
  await writeFile(folder.file("program.ts"), text);
  return await run(scriptCommand("mod.ts").with(-1, folder.file("program.ts")), folder);
}

function readNoteBodies(path: string): unknown[] {
  const db = new DatabaseSync(path, { timeout: 5_000 });
  try {
    return db.prepare("SELECT body FROM notes ORDER BY id").all().map(({ body }) => body);
  } finally {
    db.close();
  }
}

test("an embedded node joins by invitation, serves health checks and waits until all nodes have its writes", async () => {
  await using folder = await tempFolder();
  const marmot = marmotCommand();
  await using first = await startProgram([...marmot, "app.db", "--create", ...await natsServerFlags()], {
    cwd: folder.path,
  });
  await first.waitFor(/ connected broker=/);
  const db = new DatabaseSync(folder.file("app.db"), { timeout: 5_000 });
  db.exec("CREATE TABLE notes(id TEXT PRIMARY KEY, body TEXT); INSERT INTO notes VALUES ('a', 'first')");
  db.close();
  const invitation = await run([...marmot, "invite", "app.db", "--address", `127.0.0.1:${await freePort()}`], folder);
  // A separate directory simulates a second machine.
  mkdirSync(folder.file("other"));
  const http = `127.0.0.1:${await freePort()}`;
  const printed = await runScript(
    `import { DatabaseSync } from "node:sqlite";
    import { startNode } from ${LIBRARY};
    const node = await startNode({ dbPath: "other/app.db", join: ${JSON.stringify(invitation)}, http: "${http}" });
    const db = new DatabaseSync("other/app.db", { timeout: 5000 });
    console.log(db.prepare("SELECT body FROM notes").get().body);
    db.exec("INSERT INTO notes VALUES ('b', 'second')");
    await node.settled({ on: "all nodes", signal: AbortSignal.timeout(30_000) });
    const first = new DatabaseSync("app.db", { timeout: 5000 });
    console.log(first.prepare("SELECT count(*) AS n FROM notes").get().n);
    first.close();
    db.close();
    const ask = () => fetch("http://${http}/readyz?sync").then((response) => response.text(), () => "unreachable");
    console.log((await ask()).trim());
    await node.stop();
    console.log(await ask());`,
    folder,
  );
  assert.equal(printed, "first\n2\nok\nunreachable");
  assert.deepEqual(readNoteBodies(folder.file("app.db")), ["first", "second"]);
});

test("a program invites a node, adds up a column, waits for positions and disposes of its nodes", async () => {
  await using folder = await tempFolder();
  const [run, natsServer] = [scriptCommand("mod.ts").slice(0, -1), await natsServerProgram()];
  await assertLibraryRunsCluster({ run, cwd: folder.path, name: "app", library: LIBRARY_URL, natsServer });
});

test("a node explains a second start, invalid arguments and an edited copy, and its stop ends a wait", async () => {
  await using folder = await tempFolder();
  const brokerAddr = `127.0.0.1:${await freePort()}`;
  const options = { dbPath: folder.file("app.db"), brokerAddr, natsServer: await natsServerProgram() };
  await using node = await startNode(options);
  await assert.rejects(startNode(options), { exitCode: EXIT.conflict, message: /this process already runs a node/ });
  using db = new DatabaseSync(options.dbPath, { timeout: 60_000 });
  db.exec("CREATE TABLE notes(id TEXT PRIMARY KEY, body TEXT)");
  await assert.rejects(node.declareSum("notes", "body"), /Cannot use sum for notes\.body: its type cannot store/);
  await assert.rejects(node.invite({ uses: 0 }), /Cannot use uses 0: expected a positive integer/);

  const copy = folder.file("copy.db");
  db.prepare("VACUUM INTO ?").run(copy);
  using edited = new DatabaseSync(copy);
  edited.exec("INSERT INTO notes VALUES ('a', 'edited')");
  assert.throws(() => cleanUp({ dbPath: copy, force: false }), /is a copy of a node's database.* use --force/);
  await cleanUp({ dbPath: copy, force: true });
  assert.deepEqual(readNoteBodies(copy), ["edited"]);

  const future = (await node.position()).replace(/\d+$/, "1000000");
  await assert.rejects(node.waitFor(future, { signal: AbortSignal.abort() }), /Gave up waiting: this node is at/);
  const waiting = assert.rejects(node.waitFor(future), /Gave up waiting/);
  await node.stop();
  await waiting;
  await using restarted = await startNode(options);
  assert.equal(restarted.id, node.id);
});

test("a program written for the first release runs unchanged", async () => {
  await using server = await startNatsServer();
  await using folder = await tempFolder();
  const printed = await runScript(
    `import { DatabaseSync } from "node:sqlite";
    import { connectBroker, startNode, systemRuntime } from ${LIBRARY};

    const node = await startNode({
      dbPath: "my.db",
      create: true,
      connect: () => connectBroker({ urls: ["${server.url}"] }, console),
      runtime: systemRuntime(console),
    });
    const db = new DatabaseSync("my.db", { timeout: 5000 });
    db.exec("CREATE TABLE notes(id TEXT PRIMARY KEY, body TEXT); INSERT INTO notes VALUES ('a', 'hello')");
    await node.settled(); // Waits until the writes have been published and read back.
    console.log(node.status().shards);
    await node.stop();`,
    folder,
  );
  assert.match(printed, /marmot-changes-1/);
  assert.deepEqual(readNoteBodies(folder.file("my.db")), ["hello"]);
});

test("errors name library options instead of flags, and suggest a remedy", async () => {
  await using folder = await tempFolder();
  const dbPath = folder.file("app.db");
  const port = await freePort();
  const cases: readonly [Omit<StartOptions, "dbPath">, RegExp][] = [
    [
      { create: false },
      /^Cannot open .*app\.db: the file does not exist\. Use join INVITATION to download it from a cluster, or create: true to restore it from store\. Without a backup, that creates an empty database\.$/,
    ],
    [{ tlsCert: folder.file("cert.pem"), snapshotEveryMs: 60_000 }, /^Cannot use tlsCert alone: it requires tlsKey\./],
    [{ shards: 0 }, /^Cannot use shards 0: it must be a whole number from 1 to 256\.$/],
    [{ natsUser: "me", natsUrl: `nats://127.0.0.1:${port}` }, /Set natsPasswordFile or natsPassword\.$/],
    [{ natsServer: folder.file("none") }, /natsServer .*none: no such file/],
    [
      { natUrl: `nats://127.0.0.1:${port}` } as object,
      /^Cannot use natUrl: there is no such option\. Did you mean natsUrl\?$/,
    ],
    [
      { http: `0.0.0.0:${port}` },
      /^Cannot use http 0\.0\.0\.0:\d+ without a token: .* Use httpTokenFile, or listen on 127\.0\.0\.1\.$/,
    ],
    [{ connect: () => Promise.reject(), join: "x" }, /^Cannot use join with connect/],
  ];
  for (const [options, message] of cases) {
    await assert.rejects(startNode({ dbPath, ...options }), (error: MarmotError) => {
      assert.match(error.message, message);
      assert.doesNotMatch(error.message, /--|MARMOT_/);
      return true;
    });
  }
});
