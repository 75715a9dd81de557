/** The everyday tasks of the tour. Those of the cluster continue from each other's state, and need `join` first. */
import assert from "node:assert/strict";
import { mkdirSync, readdirSync, readFileSync, rmSync, statSync, writeFileSync } from "node:fs";
import process from "node:process";
import { EXIT } from "../../../src/core/errors.ts";
import { freePort } from "../servers/nats.ts";
import type { Machine, Platform } from "./machine.ts";

export interface Tour {
  readonly server: Machine;
  readonly node: Machine;
  readonly role: "member" | "device";
  /** An emulated machine can be too slow for Marmot's own time limits. */
  readonly isEmulated: boolean;
  /** The items that the cluster must have. */
  readonly items: string[];
  /** Adds a machine, by default with the node's platform. */
  addMachine(name: string, platform?: Platform): Machine;
}

export interface Step {
  readonly run: (tour: Tour) => Promise<void>;
  /** True if the step uses machines of its own instead of the cluster. */
  readonly isAlone?: boolean;
  readonly appliesTo?: (tour: Tour) => boolean;
}

const CREATE_SALES = "CREATE TABLE sales(id INTEGER PRIMARY KEY, item TEXT)";
const SELECT_SALES = "SELECT id, item FROM sales ORDER BY item";
const LONG_WAIT = ["--timeout", "1h"];

const isMember = ({ role }: Tour) => role === "member";
const isWindows = ({ node }: Tour) => node.platform.scanner !== undefined;
const isMixed = (tour: Tour) => isWindows(tour) && tour.server.platform.scanner === undefined;
/** Wine turns SIGINT into Ctrl-C. On Windows itself, the harness can only kill a program. */
const canInterrupt = () => process.platform !== "win32";

export const STEPS: Readonly<Record<string, Step>> = {
  join: { run: joinServer },
  writes: { run: writeOnBoth },
  commands: { run: runCommands },
  migration: { run: migrate },
  lock: { run: writeUnderLock, appliesTo: isMember },
  descendants: { run: stopDescendants, appliesTo: (tour) => isMember(tour) && canInterrupt() },
  uploads: { run: exchangeUploads, appliesTo: isMember },
  stop: { run: stopAndStart, appliesTo: canInterrupt },
  kill: { run: killAndStart },
  resync: { run: replaceDatabase },
  scanner: { run: workBesideScanner, appliesTo: isWindows },
  verify: { run: async ({ node }) => void await node.run("verify"), appliesTo: isMember },
  "open-file": { run: startWithOpenFile, isAlone: true, appliesTo: isWindows },
  permissions: { run: keepPermissions, isAlone: true, appliesTo: isMixed },
  backup: { run: backUpAndRestore, isAlone: true, appliesTo: isMember },
  site: { run: serveSite, isAlone: true, appliesTo: isMember },
};

/** Appends new items to those that are expected, and returns the statement that inserts them. */
function planSales(items: string[], count: number): string {
  const added = Array.from({ length: count }, (_, index) => `item ${String(items.length + index).padStart(4, "0")}`);
  items.push(...added);
  return `INSERT INTO sales(item) VALUES ${added.map((item) => `('${item}')`).join()}`;
}

/** Inserts one row in each transaction, because a device's block of IDs is small. */
async function sell(machine: Machine, items: string[], count: number): Promise<void> {
  for (let sold = 0; sold < count; sold++) await machine.write(planSales(items, 1));
}

async function assertItems(machine: Machine, items: readonly string[]): Promise<unknown[][]> {
  const rows = await machine.query(SELECT_SALES);
  assert.deepEqual(rows.map(([, item]) => item), items);
  return rows;
}

function waitUntilEqual({ server, node, items }: Tour): Promise<void> {
  return node.eventually(async () =>
    assert.deepEqual(await assertItems(node, items), await assertItems(server, items))
  );
}

async function chooseAddress(): Promise<string> {
  return `127.0.0.1:${await freePort()}`;
}

async function chooseBrokerOptions(given?: string): Promise<string[]> {
  const address = given ?? await chooseAddress();
  return ["--broker-addr", address, "--advertise-addr", address];
}

async function joinServer(tour: Tour): Promise<void> {
  const { server, node, items } = tour;
  // A cluster with uploads admits no device.
  const files = isMember(tour) ? ["--files", "uploads"] : [];
  await server.write(CREATE_SALES, planSales(items, 3));
  const address = await chooseAddress();
  await server.start(["app.db", "--wal", "--schema", "replicated", ...files, ...await chooseBrokerOptions(address)]);
  const terms = ["--address", address, "--broker-addr", address, ...isMember(tour) ? [] : ["--role", "device"]];
  writeFileSync(node.file("invitation"), await server.run("invite", ...terms));
  await node.start(["app.db", "--join", "invitation", ...files, ...isMember(tour) ? ["--broker", "never"] : []]);
  await waitUntilEqual(tour);
}

async function writeOnBoth(tour: Tour): Promise<void> {
  for (let round = 0; round < 15; round++) {
    for (const machine of [tour.node, tour.server]) await sell(machine, tour.items, 1);
  }
  await waitUntilEqual(tour);
}

async function runCommands(tour: Tour): Promise<void> {
  const { server, node } = tour;
  const administrator = isMember(tour) ? node : server;
  await node.run("wait", ...LONG_WAIT);
  await administrator.run("wait", "--nodes", "all", ...LONG_WAIT);
  await node.eventually(() => node.run("status", "--check"));
  await node.run("conflicts");
  await administrator.run("nodes");

  if (isWindows(tour)) assert.doesNotMatch(node.output, /inotify/);
}

async function migrate(tour: Tour): Promise<void> {
  const { server, node, items } = tour;
  await server.write("ALTER TABLE sales ADD COLUMN price INTEGER");
  await node.eventually(() => node.query("SELECT price FROM sales"));
  await (isMember(tour) ? node : server).write(
    "CREATE TABLE new_sales(id INTEGER PRIMARY KEY, item TEXT NOT NULL, price INTEGER, till TEXT)",
    "INSERT INTO new_sales SELECT id, item, price, 'front' FROM sales",
    "DROP TABLE sales",
    "ALTER TABLE new_sales RENAME TO sales",
  );
  for (const machine of [server, node]) {
    await machine.eventually(async () =>
      assert.deepEqual(await machine.query("SELECT count(*) FROM sales WHERE till = 'front'"), [[items.length]])
    );
  }
  await waitUntilEqual(tour);
}

/** Starts `marmot lock` with an application, and waits until that answers. */
async function startLocked(node: Machine, wrap: (command: string[]) => string[] = (command) => command) {
  const { marmot, application } = node.platform;
  const port = await freePort();
  const program = await node.launch([...marmot, "lock", "app.db", "--", ...wrap([...application, String(port)])]);
  await node.eventually(() => node.post(port, "/", []));
  return { program, port };
}

function waitUntilClosed(machine: Machine, port: number): Promise<void> {
  return machine.eventually(() => assert.rejects(machine.post(port, "/", []), "the application is still running"));
}

async function writeUnderLock(tour: Tour): Promise<void> {
  const { node, items } = tour;
  await node.run("lock", "--", ...node.platform.application, planSales(items, 1));
  await waitUntilEqual(tour);
  const { program, port } = await startLocked(node);
  await node.stop("SIGKILL", program);
  await waitUntilClosed(node, port);
}

/** A program that a shell has started under the lock must not go on writing without it. */
async function stopDescendants(tour: Tour): Promise<void> {
  const shell = isWindows(tour) ? ["cmd", "/c"] : ["/bin/sh", "-c", '"$@"; exit', "sh"];
  const { program, port } = await startLocked(tour.node, (command) => [...shell, ...command]);
  // A shell defers SIGINT until its command has ended.
  program.signal(isWindows(tour) ? "SIGINT" : "SIGTERM");
  await waitUntilClosed(tour.node, port);
}

async function exchangeUploads({ server, node, items }: Tour): Promise<void> {
  for (const [index, source, target] of [[1, server, node], [2, node, server]] as const) {
    const name = `uploads/reçu ${index}.txt`;
    for (const content of [`${items.length} items`, `${items.length} items, corrected`]) {
      writeFileSync(source.file(name), content);
      await target.eventually(() => assert.equal(readFileSync(target.file(name), "utf8"), content));
    }
    rmSync(source.file(name), { maxRetries: 100, recursive: true });
    await target.eventually(() => assert.throws(() => readFileSync(target.file(name)), /ENOENT/));
  }
}

async function stopAndStart(tour: Tour): Promise<void> {
  const { server, node, items } = tour;
  const { code, output } = await node.stop("SIGINT");
  for (const machine of [node, server]) await sell(machine, items, 5);
  await node.start();
  await waitUntilEqual(tour);
  if (!tour.isEmulated || !output.includes("shutdown took more than")) assert.equal(code, EXIT.ok);
}

async function killAndStart(tour: Tour): Promise<void> {
  const { node, items } = tour;
  await sell(node, items, 20);
  await node.stop("SIGKILL");
  await sell(node, items, 5);
  await node.start();
  await waitUntilEqual(tour);
}

async function replaceDatabase(tour: Tour): Promise<void> {
  const { server, node, items } = tour;
  await node.stop(canInterrupt() ? "SIGINT" : "SIGKILL");
  await node.closeApplication();
  for (const suffix of ["", "-wal", "-shm"]) rmSync(node.file(`app.db${suffix}`), { force: true });
  await sell(server, items, 5);
  await node.start();
  await waitUntilEqual(tour);
  await sell(node, items, 1);
  await waitUntilEqual(tour);
}

async function workBesideScanner(tour: Tour): Promise<void> {
  const { node } = tour;
  await using scanner = await node.launch(node.platform.scanner!);
  await scanner.waitFor("opened");
  for (let round = 0; round < 2; round++) {
    await writeOnBoth(tour);
    if (isMember(tour)) await exchangeUploads(tour);
    await killAndStart(tour);
  }
  assert.doesNotMatch(node.output, /EBUSY|EPERM/);
}

async function startWithOpenFile({ addMachine }: Tour): Promise<void> {
  await using machine = addMachine("open-file");
  const args = ["app.db", "--create", ...await chooseBrokerOptions()];
  await machine.start(args);
  await machine.stop("SIGKILL");
  writeFileSync(machine.file("app.db-marmot/starting"), "");
  await (await machine.launch([...machine.platform.scanner!, "app.db-marmot/starting"])).waitFor("opened");
  const { code, stderr } = await machine.tryRun(...args);
  assert.match(stderr, /Cannot delete \S+starting: another program has it open/);
  assert.doesNotMatch(stderr, /^\s+at /m);
  assert.equal(code, EXIT.database);
}

/** Windows reports that everyone may write each file, which must not become true on a Linux node. */
async function keepPermissions(tour: Tour): Promise<void> {
  await using windows = tour.addMachine("windows");
  await using linux = tour.addMachine("linux", tour.server.platform);
  const readMode = (name: string) => (statSync(linux.file(name)).mode & 0o777).toString(8);
  const waitForFile = (machine: Machine, name: string, content: string) =>
    machine.eventually(() => assert.equal(readFileSync(machine.file(name), "utf8"), content));
  await joinServer({ ...tour, server: windows, node: linux, role: "member", items: [] });
  writeFileSync(linux.file("uploads/private"), "first", { mode: 0o400 });
  await waitForFile(windows, "uploads/private", "first");
  mkdirSync(windows.file("uploads/new"));
  for (const name of ["uploads/private", "uploads/new/file"]) {
    writeFileSync(windows.file(name), "second");
    await waitForFile(linux, name, "second");
  }
  const names = ["app.db", "uploads/private", "uploads/new", "uploads/new/file"];
  await linux.eventually(() => assert.deepEqual(names.map(readMode), ["600", "400", "755", "644"]));
  writeFileSync(linux.file("uploads/private"), "third");
  await waitForFile(windows, "uploads/private", "third");
}

async function backUpAndRestore({ addMachine }: Tour): Promise<void> {
  await using machine = addMachine("backup");
  const items: string[] = [];
  await machine.write(CREATE_SALES, planSales(items, 50));
  mkdirSync(machine.file("store"));
  await machine.start(["app.db", "--wal", "--store", "store", ...await chooseBrokerOptions()]);
  await machine.run("snapshot");
  await sell(machine, items, 5);
  await machine.stop("SIGKILL");
  await sell(machine, items, 5);
  await machine.start();
  await machine.run("wait", ...LONG_WAIT);
  await machine.eventually(() => machine.run("verify", "--restore"));
  await machine.run("snapshot");
  await machine.stop(canInterrupt() ? "SIGINT" : "SIGKILL");
  await machine.closeApplication();
  await machine.run("cleanup");

  await using restored = addMachine("restored");
  const { code, stderr } = await restored.tryRun("restore", "--store", "../backup/store", "--to", "app.db");
  assert.equal(code, EXIT.ok, stderr);
  await assertItems(restored, items);
}

async function serveSite({ addMachine, isEmulated }: Tour): Promise<void> {
  await using site = addMachine("site");
  await site.write(CREATE_SALES);
  await site.closeApplication();
  const [proxy, port] = [await freePort(), await freePort()];
  const args = [
    ...["serve", "app.db", "--files", "uploads", ...await chooseBrokerOptions()],
    ...["--proxy", `127.0.0.1:${proxy}`, "--proxy-target", `http://127.0.0.1:${port}`],
    ...["--", ...site.platform.application, String(port)],
  ];
  const items: string[] = [];
  for (const round of ["first", "second"]) {
    await site.start(args);
    await site.eventually(() => site.post(proxy, "/", []));
    for (let sold = 0; sold < 5; sold++) {
      items.push(`${round}-${sold}`);
      const insert = `INSERT OR IGNORE INTO sales VALUES (${items.length}, '${items.at(-1)}')`;
      const post = () => site.post(proxy, `/uploads/${items.at(-1)}`, [insert]);
      await (isEmulated ? site.eventually(post) : post());
    }
    await site.stop("SIGKILL");
    await waitUntilClosed(site, port);
  }
  await assertItems(site, items);
  assert.deepEqual(readdirSync(site.file("uploads")).toSorted(), items);
}
