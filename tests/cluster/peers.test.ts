/** Follows a cluster whose nodes all have the same list of peers and the same secret, through the loss of their disks. */
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { mkdirSync, renameSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { readFormerNode } from "../../src/state/metadata_backup.ts";
import { runProbe } from "../../src/state/probes.ts";
import { waitForReplicas } from "../harness/processes/autocluster.ts";
import { waitUntil } from "../harness/processes/cluster.ts";
import { type Program, runProgram, startProgram } from "../harness/runner/process.ts";
import { marmotCommand } from "../harness/runner/runtime.ts";
import { tempFolder } from "../harness/runner/tmp.ts";
import { freePort, natsServerFlags } from "../harness/servers/nats.ts";

const CREATING = /no listed node has a cluster; creating one/;
const CONNECTED = / connected broker=/;
const BUSY_TIMEOUT_MS = 30_000;

class Machine {
  readonly runs: Program[] = [];
  #disk = 0;

  constructor(private readonly folder: string, readonly address: string, private readonly flags: readonly string[]) {}

  get path(): string {
    return join(this.folder, `disk-${this.#disk}`, "app.db");
  }

  get marmot(): Program {
    return this.runs.at(-1)!;
  }

  async start(): Promise<void> {
    mkdirSync(dirname(this.path), { recursive: true });
    const own = ["--broker-addr", this.address, "--advertise-addr", this.address];
    this.runs.push(await startProgram([...marmotCommand(), this.path, ...own, ...this.flags]));
  }

  async loseDisk(how: "stop" | "kill"): Promise<void> {
    await this.marmot[how]();
    this.#disk++;
  }

  write(sql: string): void {
    using db = new DatabaseSync(this.path, { timeout: BUSY_TIMEOUT_MS });
    db.exec(sql);
  }

  async waitForNotes(expected: string): Promise<void> {
    await this.marmot.waitFor(CONNECTED);
    const hasNotes = () => {
      using db = new DatabaseSync(this.path, { timeout: BUSY_TIMEOUT_MS });
      return db.prepare("SELECT 1 FROM sqlite_schema WHERE name = 'note'").get() !== undefined &&
        db.prepare("SELECT id FROM note ORDER BY id").all().map(({ id }) => id).join() === expected;
    };
    await waitUntil(`${this.path} has the notes ${expected}`, hasNotes)
      .catch((error) => assert.fail(`${error.message}\n${this.marmot.output}`));
  }

  async run(command: string, ...args: string[]): Promise<string> {
    const { code, stdout, stderr } = await runProgram([...marmotCommand(), command, this.path, ...args]);
    assert.equal(code, 0, stderr);
    return stdout;
  }
}

test("nodes with one list and one secret form one cluster, rejoin it, and restore it after losing every disk", async () => {
  await using folder = await tempFolder();
  await using stack = new AsyncDisposableStack();
  const secrets = [randomBytes(32).toString("hex"), randomBytes(32).toString("hex")];
  const installSecret = (index: number) => writeFileSync(folder.file("secret"), `${secrets[index]}\n`, { mode: 0o600 });
  installSecret(0);
  mkdirSync(folder.file("store"));
  const addresses = [await freePort(), await freePort(), await freePort(), await freePort()]
    .map((port) => `127.0.0.1:${port}`);
  const flags = [
    ...["--peers", addresses.slice(0, 3).join(), "--peer-secret-file", folder.file("secret")],
    ...["--store", folder.file("store"), ...await natsServerFlags()],
  ];
  const machines = addresses.map((address, index) => new Machine(folder.file(`${index}`), address, flags));
  const [a, b, c, unlisted] = machines as [Machine, Machine, Machine, Machine];
  const listRuns = () => machines.flatMap(({ runs }) => runs);
  stack.defer(async () => void await Promise.all(listRuns().map((run) => run.kill())));

  // A majority is not enough to create a cluster.
  for (const machine of [c, a]) await machine.start();
  await a.marmot.waitFor(`these have not: ${b.address} (`);
  await b.start();
  await a.marmot.waitFor(/broker cluster formed/);
  a.write("CREATE TABLE note(id TEXT PRIMARY KEY); INSERT INTO note VALUES ('a')");
  for (const machine of [b, c]) await machine.waitForNotes("a");

  // The running nodes accept a new secret at once, from a node that is not listed too.
  installSecret(1);
  await unlisted.start();
  await unlisted.waitForNotes("a");
  await unlisted.marmot.stop();
  const { id } = readFormerNode({ dbPath: unlisted.path, folder: `${unlisted.path}-marmot`, created: false })!;
  assert.match(await b.run("forget", id), /if the machine has the secret of --peers, it can join again/);
  unlisted.write("INSERT INTO note VALUES ('d')");
  await unlisted.start();
  await unlisted.marmot.waitFor(/the cluster has forgotten this node; joining again/);
  await b.waitForNotes("a,d");
  await unlisted.loseDisk("stop");

  // The node that created the cluster comes back empty, and is ready only once it has replaced its broker.
  await waitForReplicas(b.path);
  await a.loseDisk("kill");
  await a.start();
  await a.waitForNotes("a,d");
  assert.equal(listRuns().filter(({ output }) => CREATING.test(output)).length, 1);
  await waitUntil("the empty node is ready", () => runProbe("readiness", a.path) === undefined);
  assert.match(a.marmot.output, /embedded broker started/);

  await b.run("snapshot");
  // A node that stops after the majority would wait for its backup.
  await Promise.all([a, b, c].map((machine) => machine.loseDisk("kill")));
  // One machine returns with an old file, which must not replace the backup.
  mkdirSync(dirname(c.path));
  c.write("CREATE TABLE note(id TEXT PRIMARY KEY); INSERT INTO note VALUES ('old')");
  await Promise.all([a, b, c].map((machine) => machine.start()));
  await a.marmot.waitFor(`data on ${c.address}, and the store has a backup`);
  renameSync(c.path, `${c.path}.old`);
  await a.marmot.waitFor(/restored the backup/);
  for (const machine of [a, b, c]) await machine.waitForNotes("a,d");
  assert.equal(listRuns().filter(({ output }) => CREATING.test(output)).length, 2);
  for (const { output } of listRuns()) assert.ok(secrets.every((secret) => !output.includes(secret)));
});
