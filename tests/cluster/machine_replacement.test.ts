/** Replaces all machines of a site under traffic, as a deploy by image does. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { openDatabase } from "../../src/sqlite/driver/connection.ts";
import { freePort } from "../harness/nats.ts";
import { haveProgram } from "../harness/skip.ts";
import { sized } from "../harness/seeds.ts";
import { ServedNode } from "../harness/served_node.ts";
import { tempFolder } from "../harness/tmp.ts";

const REPLACEMENTS = sized(3, 6);
const WRITE_PAUSE_MS = 200;

/** Stands for a DNS name, which leads to one of the current machines. */
async function startName(getPort: () => number): Promise<Disposable & { readonly address: string }> {
  const server = createServer((client) => {
    const gateway = connect(getPort(), "127.0.0.1");
    client.on("error", () => gateway.destroy()).pipe(gateway);
    gateway.on("error", () => client.destroy()).pipe(client);
  });
  const port = await freePort();
  await once(server.listen(port, "127.0.0.1"), "listening");
  return { address: `127.0.0.1:${port}`, [Symbol.dispose]: () => void server.close() };
}

test("a site replaces all machines with one invitation, and keeps its writes, uploads and backup", async (context) => {
  if (!await haveProgram(context, ["python3", "--version"])) return;
  await using folder = await tempFolder();
  await using cleanup = new AsyncDisposableStack();
  const store = folder.file("store");
  mkdirSync(store);
  const running: ServedNode[] = [];
  const confirmed = new Map<string, string>();
  const add = async (name: string, ...flags: string[]) => {
    const node = await ServedNode.create(folder.file(name));
    await node.serve("--ephemeral", "--store", store, ...flags);
    cleanup.defer(async () => void await node.program.kill());
    confirmed.set(name, await node.write(name));
    running.push(node);
    return node;
  };
  const first = await add("first", "--create");
  const direct = await first.invite();
  using name = await startName(() => running.at(-1)!.ports.gateway);
  const invitation = await first.run(`invite app.db --uses ${REPLACEMENTS} --address ${name.address}`);
  for (const name of ["second", "third"]) await add(name, "--join", direct);
  await first.program.waitFor("broker cluster formed", { timeoutMs: 90_000 });

  let isWriting = true;
  const writing = (async () => {
    for (let count = 0; isWriting; await sleep(WRITE_PAUSE_MS)) {
      const title = `visit-${count++}`;
      const body = new URLSearchParams({ title, file: title });
      const { status, text } = await running[count % running.length]!.request("/", { method: "POST", body });
      if (status === 303) confirmed.set(title, `/files/${/\d+/.exec(text)![0]}`);
    }
  })();
  try {
    for (let machine = 0; machine < REPLACEMENTS; machine++) {
      await add(`machine-${machine}`, "--join", invitation);
      const { program, folder } = running[0]!;
      program.signal("SIGTERM");
      await program.exited;
      assert.ok(program.output.includes("left the cluster"), running.map((node) => node.program.output).join("\n"));
      running.shift();
      rmSync(folder, { recursive: true });
    }
  } finally {
    isWriting = false;
    await writing;
  }

  const last = running.at(-1)!;
  for (const command of ["wait app.db --nodes all", "verify app.db", "status app.db --check"]) await last.run(command);
  assert.equal(JSON.parse(await last.run("nodes app.db --json")).length, 3);
  assert.equal(await last.run("invite app.db --list"), "No active invitations found.");
  for (const node of running) {
    for (const [title, path] of confirmed) assert.equal((await node.request(path)).text, title);
  }

  // Without a spare node, the brokers stay members.
  for (const { program } of running) program.signal("SIGTERM");
  await Promise.all(running.map(({ program }) => program.exited));
  for (const { program } of running) assert.match(program.output, /this node stays a member/);

  const restored = cleanup.use(await ServedNode.create(folder.file("restored")));
  restored.program = last.program;
  await restored.run(`restore --store ${store} --to app.db`);
  const uploads = join(restored.folder, "uploads");
  const contents = readdirSync(uploads).map((file) => readFileSync(join(uploads, file), "utf8"));
  assert.deepEqual([...confirmed.keys()].filter((title) => !contents.includes(title)), []);
  using db = openDatabase(join(restored.folder, "app.db"), { readOnly: true });
  const titles = db.prepare("SELECT title FROM issue").all().flat();
  assert.deepEqual([...confirmed.keys()].filter((title) => !titles.includes(title)), []);
});
