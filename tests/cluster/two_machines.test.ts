/** Follows docs/operate/two-machines.md under writes, as a sidecar and as a site, and accounts for every confirmed write. */
import assert from "node:assert/strict";
import { copyFileSync, existsSync, mkdirSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { DatabaseSync } from "node:sqlite";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { EXIT } from "../../src/core/errors.ts";
import { waitUntil } from "../harness/cluster.ts";
import { blocksOf, readSection } from "../harness/documents.ts";
import { type Machine, Machines } from "../harness/machines.ts";
import type { Program } from "../harness/process.ts";
import { marmotCommand, PROJECT } from "../harness/runtime.ts";
import { haveProgram, skipTest } from "../harness/skip.ts";
import { soakOnly } from "../harness/soak.ts";

const WRITE_INTERVAL_MS = 200;
const SQLITE = 'sqlite3 -cmd ".timeout 9000"';
const SCHEMA = "CREATE TABLE issue(id INTEGER PRIMARY KEY AUTOINCREMENT, title TEXT NOT NULL); " +
  "CREATE TABLE setting(name TEXT PRIMARY KEY, value)";
const TAKEN_OVER = /app\.db took over the cluster.*add --join/;

function readCommands(heading: string): string[] {
  const commands = blocksOf(readSection("docs/operate/two-machines.md", heading)).flat();
  return commands.map((line) => line.replace("/mnt/backup/app", "../store"));
}

const [START, INVITE, JOIN] = readCommands("Join the second machine") as [string, string, string];
const [DRAIN_SECOND, FORGET] = readCommands("Replace the second machine") as [string, string];
const [DRAIN_FIRST] = readCommands("Replace the first machine") as [string];
const [TAKE_OVER] = readCommands("If the first machine is lost") as [string];
const [LIST_NODES] = readCommands("Grow to three") as [string];

/** Returns each issue's title by its ID. */
function readIssues(path: string): Map<number, string> {
  const db = new DatabaseSync(path, { timeout: 9_000 });
  try {
    return new Map(db.prepare("SELECT id, title FROM issue").all().map(({ id, title }) => [Number(id), String(title)]));
  } finally {
    db.close();
  }
}

const listTitles = (path: string) => [...readIssues(path).values()];
const databaseOf = ({ folder }: Machine) => join(folder, "app.db");

/** The machines, their services, and a balancer that keeps sending them writes. */
class Deployment implements AsyncDisposable {
  readonly balancer = new Set<Machine>();
  /** The titles that the cluster must have. */
  readonly confirmed = new Set<string>();
  private readonly services = new Map<Machine, { command: string; program: Program }>();
  private readonly programs: Program[] = [];
  private round: Promise<unknown> = Promise.resolve();
  private count = 0;
  private isStopped = false;
  private readonly traffic = this.sendTraffic();

  constructor(readonly isSite: boolean) {}

  private async sendTraffic(): Promise<void> {
    for (; !this.isStopped; await sleep(WRITE_INTERVAL_MS)) {
      await (this.round = Promise.all([...this.balancer].map((machine) => this.write(machine))));
    }
  }

  /** Returns the title if the write was confirmed. A site's issue has an attachment that repeats its title. */
  async write(machine: Machine): Promise<string | undefined> {
    const title = `issue-${++this.count}`;
    const line = this.isSite
      ? `curl -sSf -m 9 -F title=${title} -F file=${title} 127.0.0.1:8080`
      : `${SQLITE} app.db "INSERT INTO issue (title) VALUES ('${title}')"`;
    if (!await machine.run(line).then(() => true, () => false)) return undefined;
    this.confirmed.add(title);
    return title;
  }

  async removeFromBalancer(...machines: readonly Machine[]): Promise<void> {
    for (const machine of machines) this.balancer.delete(machine);
    await this.round;
  }

  /** Starts the machine's service, by default with its usual command. */
  async boot(machine: Machine, command = this.services.get(machine)!.command): Promise<Program> {
    const site = "serve app.db queue.db --files uploads --proxy 127.0.0.1:8080 --proxy-target http://127.0.0.1:3000";
    const application = `python3 '${join(PROJECT, "examples/tracker.py")}' app.db 3000`;
    const program = await machine.spawn(this.isSite ? `${command.replace("app.db", site)} -- ${application}` : command);
    this.services.set(machine, { command, program });
    this.programs.push(program);
    return program;
  }

  service(machine: Machine): Program {
    return this.services.get(machine)!.program;
  }

  /** Waits until the machine is healthy and confirms a write, and adds it to the balancer. */
  async serve(machine: Machine): Promise<void> {
    await this.service(machine).waitFor(" connected broker=");
    await waitUntil("a write is confirmed", async () => await this.write(machine) !== undefined);
    this.balancer.add(machine);
    await machine.run("marmot wait app.db");
  }

  async join(first: Machine, machine: Machine): Promise<void> {
    await first.run(INVITE);
    copyFileSync(join(first.folder, "invitation"), join(machine.folder, "invitation"));
    await this.boot(machine, JOIN);
    await this.serve(machine);
    await this.service(machine).waitFor("registered as a candidate");
  }

  /** Removes the other machine's node, and erases its disk, so that the machine can stand in for a new one. */
  async forget(first: Machine, other: Machine): Promise<void> {
    const nodes = JSON.parse(await first.run("marmot nodes app.db --json || true"));
    const { name } = nodes.find(({ name }: { name: string }) => name.endsWith(databaseOf(other)));
    await first.run(FORGET.replace("NODE", name));
    eraseDisk(other);
  }

  /** Gives up the confirmed writes that only the lost machine's database has, and returns them. */
  giveUpWrites(lost: Machine, survivor: Machine): string[] {
    const missing = [...this.confirmed.difference(new Set(listTitles(databaseOf(survivor))))];
    assert.deepEqual(missing.filter((title) => !listTitles(databaseOf(lost)).includes(title)), []);
    for (const title of missing) this.confirmed.delete(title);
    return missing;
  }

  /** Checks that a directory has each confirmed write once, with its attachment. */
  assertComplete(folder: string): void {
    const issues = [...readIssues(join(folder, "app.db"))].filter(([, title]) => this.confirmed.has(title));
    assert.deepEqual(issues.map(([, title]) => title).sort(), [...this.confirmed].sort(), folder);
    if (!this.isSite) return;
    const db = new DatabaseSync(join(folder, "app.db"), { timeout: 9_000 });
    const rows = db.prepare("SELECT number, title FROM issue").all();
    db.close();
    for (const { number, title } of rows.filter(({ title }) => this.confirmed.has(String(title)))) {
      assert.equal(readFileSync(join(folder, "uploads", String(number)), "utf8"), title);
    }
  }

  /** Ends the traffic, and checks all machines and a plain restore. */
  async assertAllComplete(...machines: readonly [Machine, ...Machine[]]): Promise<void> {
    await this.removeFromBalancer(...machines);
    for (const machine of machines) await machine.run("marmot wait app.db --nodes all");
    for (const { folder } of machines) this.assertComplete(folder);
    const [machine] = machines;
    await machine.run("marmot verify app.db --restore");
    await machine.run("mkdir restored", "marmot restore --store ../store --to restored/app.db");
    this.assertComplete(join(machine.folder, "restored"));
  }

  get logs(): string {
    return this.programs.map(({ output }) => output).join("\n---\n");
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.isStopped = true;
    await this.traffic;
  }
}

function eraseDisk({ folder }: Machine): void {
  rmSync(folder, { recursive: true });
  mkdirSync(folder);
}

type Scenario = (deployment: Deployment, ...machines: [Machine, Machine, Machine]) => Promise<void>;

/** Runs a scenario on two joined machines, which are in the balancer, and a spare one. */
function pairTest(mode: "sidecar" | "site", name: string, scenario: Scenario): void {
  test(`a ${mode} ${name}`, async (context) => {
    for (const tool of ["python3", "curl", "sqlite3", "strace"]) {
      if (!await haveProgram(context, [tool, "--version"])) return;
    }
    if (!await Machines.isSupported()) return skipTest(context, "network namespaces are not available");
    await using machines = await Machines.start(3);
    await using deployment = new Deployment(mode === "site");
    const [first, second, spare] = machines.all as [Machine, Machine, Machine];
    try {
      const [database, schema] = mode === "site" ? ["queue.db", SCHEMA.split(";")[1]] : ["app.db", SCHEMA];
      await first.run("mkdir ../store uploads", `${SQLITE} ${database} "PRAGMA journal_mode = WAL; ${schema}"`);
      await deployment.boot(first, mode === "site" ? `${START} --create` : START);
      await deployment.serve(first);
      await deployment.join(first, second);
      await scenario(deployment, first, second, spare);
    } catch (cause) {
      throw new Error(`${cause}\n${deployment.logs}`, { cause });
    } finally {
      await Promise.all(machines.all.map((machine) => machine.killProcesses()));
    }
  });
}

/**
 * Kills the command at each of its synced writes in turn, starting from the same data directory. The node must remain a
 * whole member until it has taken over. Leaves the last interrupted attempt in place.
 */
async function killTakeoverAtEachStep(machine: Machine): Promise<void> {
  const command = TAKE_OVER.replace("marmot", marmotCommand().map((word) => `'${word}'`).join(" "));
  const read = (name: string) => readFileSync(join(machine.folder, "app.db-marmot", name), "utf8");
  const { key } = JSON.parse(read("member.json"));
  await machine.run("cp -a app.db-marmot member");
  for (let step = 1;; step++) {
    const strace = `strace -qq -o /dev/null -e trace=fsync -e inject=fsync:signal=KILL:when=${step}`;
    await assert.rejects(machine.run(`${strace} ${command}`), /: (137|null)\n/);
    if (!existsSync(join(machine.folder, "app.db-marmot/member.json"))) return assert.ok(step > 4);
    assert.equal(JSON.parse(read("member.json")).key, key);
    await machine.run("mv app.db-marmot interrupted", "cp -a member app.db-marmot", "rm -r interrupted");
  }
}

/** Kills the first start after a takeover at each step of its recovery. */
async function killRecoveryAtEachStep(deployment: Deployment, machine: Machine): Promise<void> {
  for (const step of [" connected broker=", "stream is missing changes", "code=stream_reinitialized"]) {
    await (await deployment.boot(machine)).waitFor(step);
    await machine.killProcesses();
  }
}

async function assertRefusesToRun(program: Program): Promise<void> {
  await program.waitFor(TAKEN_OVER);
  assert.equal((await program.exited).code, EXIT.refused);
  assert.doesNotMatch(program.output, /The tracker is listening| connected broker=/);
}

/** Makes each machine change the same setting while they are apart, and returns the second's list of conflicts. */
async function createConflict({ isSite }: Deployment, first: Machine, second: Machine): Promise<() => Promise<string>> {
  const database = isSite ? "queue.db" : "app.db";
  await second.disconnect();
  for (const { machine, value } of [{ machine: first, value: 1 }, { machine: second, value: 2 }]) {
    await machine.run(`${SQLITE} ${database} "INSERT INTO setting VALUES ('theme', ${value})"`);
  }
  await first.run("marmot wait app.db");
  await second.reconnect();
  const list = () => second.run(`marmot conflicts ${database} --json || true`);
  await waitUntil("the conflict is logged", async () => (await list()).includes("theme"));
  return list;
}

const loseFirst: Scenario = async (deployment, first, second) => {
  const listConflicts = await createConflict(deployment, first, second);
  await assert.rejects(second.run(TAKE_OVER), /10\.77\.0\.1:4223 can still be reached/);
  await second.run("marmot wait app.db");
  await second.disconnect();
  let stranded: string | undefined;
  await waitUntil("the first confirms a write", async () => (stranded = await deployment.write(first)) !== undefined);
  await first.run("marmot verify app.db --restore");
  await first.killProcesses();
  await deployment.removeFromBalancer(first);
  await second.reconnect();

  await deployment.service(second).stop();
  await assert.rejects(second.run(TAKE_OVER.replace(" --force", "")), /would be lost, including confirmed writes/);
  await killTakeoverAtEachStep(second);
  const [, restoreLost] = /`(marmot restore .*)`/.exec(await second.run(TAKE_OVER))!;
  // Only the store can tell the old machine, because the survivor has not started.
  await assertRefusesToRun(await deployment.boot(first));
  await deployment.removeFromBalancer(second);
  const lost = deployment.giveUpWrites(first, second);
  assert.ok(lost.includes(stranded!));
  if (!deployment.isSite) deployment.balancer.add(second);
  await killRecoveryAtEachStep(deployment, second);
  await deployment.boot(second);
  await deployment.serve(second);
  assert.match(await listConflicts(), /theme/);

  await deployment.join(second, first);
  const kept = join(first.folder, "app.db-marmot/previous-cluster-1/app.db");
  assert.deepEqual(lost.filter((title) => !listTitles(kept).includes(title)), []);
  await first.run("marmot status app.db | grep '^copy .*previous-cluster-1'");
  await deployment.assertAllComplete(second, first);
  // A sidecar assigns no ID near those of the lost rows. A site's IDs are consecutive.
  const [highest, highestLost] = [databaseOf(second), kept].map((path) => Math.max(...readIssues(path).keys()));
  assert.equal(highest! > highestLost! + 100_000, !deployment.isSite);
  await second.run("mkdir before", restoreLost!.replace("lost.db", "before/app.db"));
  assert.ok(listTitles(join(second.folder, "before/app.db")).includes(stranded!));
  for (const machine of [first, second]) await machine.run("marmot verify app.db", "marmot status app.db --check");
};

const replaceEachAndGrow: Scenario = async (deployment, a, b, c) => {
  await deployment.removeFromBalancer(b);
  await b.run(DRAIN_SECOND);
  await deployment.service(b).stop();
  await deployment.forget(a, b);
  await deployment.join(a, c);

  await c.killProcesses();
  await deployment.removeFromBalancer(c);
  // The first machine starts although its second does not respond.
  await deployment.service(a).stop();
  await deployment.boot(a);
  await deployment.serve(a);
  if (!deployment.isSite) deployment.giveUpWrites(c, a);
  await deployment.forget(a, c);
  await deployment.join(a, b);

  await deployment.removeFromBalancer(a, ...deployment.isSite ? [b] : []);
  await a.run(DRAIN_FIRST);
  await Promise.all([a, b].map((machine) => deployment.service(machine).stop()));
  await b.run(TAKE_OVER);
  await deployment.boot(b);
  await deployment.serve(b);
  // Without a store, only the survivor can tell the old machine.
  await assertRefusesToRun(await deployment.boot(a, "marmot app.db"));
  eraseDisk(a);
  await deployment.join(b, a);
  // The file that its --join names now has an invitation of its own.
  await deployment.service(b).stop();
  await deployment.boot(b);
  await deployment.serve(b);

  await deployment.join(b, c);
  await deployment.service(b).waitFor("broker cluster formed");
  await waitUntil("three brokers are complete", async () => {
    return (await c.run(`${LIST_NODES} || true`)).match(/ complete$/gm)?.length === 3;
  });
  await deployment.assertAllComplete(a, b, c);
};

/** Cuts off the first machine, which keeps running, and stops the second. */
async function cutOffFirst(deployment: Deployment, first: Machine, second: Machine): Promise<void> {
  await deployment.removeFromBalancer(first, second);
  await first.run(DRAIN_FIRST);
  await first.disconnect();
  await deployment.service(second).stop();
}

soakOnly(pairTest)("sidecar", "survives the loss of its first machine, and lets that machine rejoin", loseFirst);
pairTest("site", "survives the loss of its first machine, and lets that machine rejoin", loseFirst);
soakOnly(pairTest)("site", "replaces each machine, loses its second, and grows to three", replaceEachAndGrow);
pairTest("sidecar", "replaces each machine, loses its second, and grows to three", replaceEachAndGrow);

soakOnly(pairTest)("site", "stops a first machine that was only cut off", async (deployment, first, second) => {
  await cutOffFirst(deployment, first, second);
  await second.run(TAKE_OVER);
  await deployment.service(first).waitFor(TAKEN_OVER);
  assert.equal((await deployment.service(first).exited).code, EXIT.refused);
  // It remembers the takeover when it can reach nothing.
  await assertRefusesToRun(await deployment.boot(first, "marmot app.db"));
  await deployment.boot(second);
  await deployment.serve(second);
  await deployment.assertAllComplete(second);
});

soakOnly(pairTest)("site", "confirms nothing on a suspended first machine", async (deployment, first, second) => {
  // Only the survivor can tell it.
  await deployment.service(first).stop();
  await deployment.boot(first, "marmot app.db");
  await deployment.serve(first);
  await cutOffFirst(deployment, first, second);
  deployment.service(first).freeze();
  await second.run(TAKE_OVER);
  await deployment.boot(second);
  await deployment.serve(second);
  await first.reconnect();
  const writing = deployment.write(first);
  deployment.service(first).signal("SIGCONT");
  assert.equal(await writing, undefined);
  await deployment.service(first).waitFor(TAKEN_OVER);
  await deployment.assertAllComplete(second);
});
