/**
 * Upgrades a release's server and its devices node by node under writes, with the options of docs/operate/devices.md.
 * Two devices are offline with pending writes while the server upgrades and migrates. One of them upgrades before it
 * returns, and the other afterwards. Each version also joins a server of the other, and verifies the mixed cluster.
 * The devices either have the role `device` from the start, or one of the release's devices takes it at the end.
 * Every node and the backup must equal a plain database that ran the same writes.
 */
import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { basename } from "node:path";
import { DatabaseSync } from "node:sqlite";
import type { StatusReport } from "../../../src/state/status.ts";
import type { VerifyReport } from "../../../src/state/verify_report.ts";
import { differingTables, dumpDatabase } from "../observers/database_dump.ts";
import { runProgram, WAIT_TIMEOUT_MS } from "../runner/process.ts";
import { marmotCommand } from "../runner/runtime.ts";
import { SlowLink } from "../faults/slow_link.ts";
import { tempFolder } from "../runner/tmp.ts";
import { redirectInvitation } from "./join_protocol.ts";
import { readKeptSettings } from "./kept_settings.ts";
import { VersionedNode } from "./node.ts";

const WRITE_INTERVAL_MS = 300;
const IMPORTED_ROWS = 2_000;
const SERVER_FLAGS = ["--wal", "--id-block", "4096", "--retention-age", "30d", "--schema", "replicated"];
const ROLE_FLAGS = ["--role", "device"];
/** Each node counts in its own column of one shared row. */
const SCHEMA = `CREATE TABLE sales(id INTEGER PRIMARY KEY, item TEXT, quantity INT DEFAULT 1);
  CREATE TABLE totals(name TEXT NOT NULL PRIMARY KEY, server INT, till INT, kiosk INT, van INT, boat INT);
  INSERT INTO totals VALUES ('writes', 0, 0, 0, 0, 0)`;

/** Writes to each of its nodes at intervals, and repeats every write in the plain database. */
class Shop implements Disposable {
  readonly nodes: VersionedNode[] = [];
  readonly #plain: DatabaseSync;
  readonly #timer = setInterval(() => this.#isPaused || this.#writeToEachNode(), WRITE_INTERVAL_MS);
  #isPaused = false;
  #round = 0;

  constructor(readonly plainPath: string) {
    this.#plain = new DatabaseSync(plainPath);
    this.#plain.exec("PRAGMA synchronous = OFF");
  }

  exec(node: VersionedNode, sql: string): void {
    for (const db of [node, this.#plain]) db.exec(`BEGIN IMMEDIATE; ${sql}; COMMIT`);
  }

  /** The plain database gets the IDs that the application saw, and so rejects one that two nodes have assigned. */
  sell(node: VersionedNode, item: string, count: number): void {
    const rows = node.query(`WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${count})
      INSERT INTO sales(item) SELECT '${item}' FROM n RETURNING id`);
    this.#plain.exec(`INSERT INTO sales(id, item) VALUES ${rows.map(({ id }) => `(${id}, '${item}')`)}`);
  }

  /** Pauses the writes until every node equals the plain database. */
  async untilEqual(): Promise<void> {
    this.#isPaused = true;
    const expected = dumpDatabase(this.plainPath);
    for (const node of this.nodes) {
      const isEqual = () => differingTables(dumpDatabase(node.path), expected).length === 0;
      await node.until("it equals the plain database", isEqual);
    }
    this.#isPaused = false;
    console.log(`The server and its devices have the ${expected.sales!.rows.length} sales of the plain database.`);
  }

  stopWriting(): void {
    clearInterval(this.#timer);
  }

  [Symbol.dispose](): void {
    this.stopWriting();
    this.#plain.close();
  }

  #writeToEachNode(): void {
    const round = this.#round++;
    for (const node of this.nodes) {
      const name = basename(node.path, ".db");
      this.sell(node, `${name} ${round}`, 1);
      const edit = round % 3 === 0 ? "DELETE FROM sales" : "UPDATE sales SET quantity = quantity + 1";
      this.exec(node, `${edit} WHERE item = '${name} ${round >> 1}'; UPDATE totals SET ${name} = ${name} + 1`);
    }
  }
}

/** The command can fail because of an offline device, but all of `online` must respond and agree. */
async function verify(node: VersionedNode, online: readonly VersionedNode[]): Promise<void> {
  const command = [...node.command, "verify", node.path, "--json"];
  const { stdout, stderr } = await runProgram(command, { timeoutMs: WAIT_TIMEOUT_MS });
  assert.notEqual(stdout, "", stderr);
  const { nodes, silent, tables, differences, skipped, failure }: VerifyReport = JSON.parse(stdout);
  const responded = nodes.map(({ id }) => id).filter((id) => !silent.includes(id));
  assert.deepEqual(
    responded.sort(),
    online.map((one) => one.readJson<{ id: string }>("status.json")!.id).sort(),
    stdout,
  );
  assert.deepEqual([tables, differences, skipped, failure], [2, 0, [], null], stdout);
  console.log(`${basename(node.path)} has verified ${online.length} nodes.`);
}

/** The device must keep its rows, and publish the write that it makes while it is stopped. */
async function giveRole(shop: Shop, server: VersionedNode, device: VersionedNode): Promise<void> {
  await device.stop();
  shop.sell(device, "before the role", 1);
  await device.start("--join", await server.invite(...ROLE_FLAGS));
  await shop.untilEqual();
  assertHasRole(device);
}

function assertHasRole(device: VersionedNode): void {
  assert.equal(device.readJson<{ role: string }>("member.json")!.role, "device");
}

/** The release has created the store, which gets an ID when an upgraded node archives. */
async function checkBackup(server: VersionedNode, store: string, restored: string, plainPath: string): Promise<void> {
  await server.run(["verify", "--restore"]);
  const hasId = async () => (await server.json<StatusReport>(["status"])).backupStore?.id !== undefined;
  await server.until("the store has an ID", hasId);
  await server.run(["restore", "--store", store, "--to", restored]);
  assert.deepEqual(dumpDatabase(restored), dumpDatabase(plainPath));
  console.log("The server's backup also equals the plain database.");
}

export async function upgradeDevices(release: readonly string[], hasRoles: boolean): Promise<void> {
  await using folder = await tempFolder();
  const [store, current] = [folder.file("store"), marmotCommand()];
  mkdirSync(store);
  const createDevice = (command: readonly string[], name: string) =>
    VersionedNode.create(command, folder.file(name), "--wal", "--broker", "never");
  await using server = await VersionedNode.createSeed(release, folder.file("server.db"), "--store", store);
  await using link = await SlowLink.to(server.gatewayPort);
  await using van = await createDevice(release, "van.db");
  await using boat = await createDevice(release, "boat.db");
  await using kiosk = await createDevice(current, "kiosk.db");
  await using till = await createDevice(release, "till.db");
  using shop = new Shop(folder.file("plain.db"));
  // The van and the boat must learn no other address than that of the link.
  const serverFlags = [...SERVER_FLAGS, "--advertise-addr", link.address];
  const start = async (node: VersionedNode, ...flags: string[]) => {
    await node.start(...flags);
    await node.untilRow("SELECT 1 FROM __marmot__node WHERE name = 'lane'");
    shop.nodes.push(node);
  };
  const invite = (...flags: string[]) => server.invite(...flags, ...hasRoles ? ROLE_FLAGS : []);
  // Only a full member can start a verification.
  const listVerifiers = (...devices: VersionedNode[]) => hasRoles ? [server] : [server, ...devices];
  shop.exec(server, SCHEMA);
  await start(server, ...serverFlags);
  const invitation = redirectInvitation(await invite("--uses", "2"), link.port);
  for (const device of [van, boat]) await start(device, "--join", invitation);
  await server.run(["snapshot"]);
  await start(kiosk, "--join", await invite());
  for (const node of listVerifiers(kiosk)) await verify(node, shop.nodes);
  const settings = await readKeptSettings([server, van, boat], "totals");

  link.isDown = true;
  link.cut();
  for (const node of [server, van, boat]) shop.sell(node, "imported", IMPORTED_ROWS);
  await server.stop();
  server.command = current;
  await server.start(...serverFlags);
  shop.exec(server, "ALTER TABLE sales ADD currency TEXT DEFAULT 'EUR'; PRAGMA user_version = 1");
  await start(till, "--join", await invite());
  for (const node of [kiosk, till]) await node.untilRow("SELECT 1 FROM pragma_user_version WHERE user_version = 1");
  await verify(server, [server, kiosk, till]);
  await van.kill();
  van.command = current;
  await van.startOffline();
  for (const device of [van, boat]) {
    const { pending } = await device.json<StatusReport>(["status"]);
    assert.ok(pending.some(({ entries }) => entries >= IMPORTED_ROWS), device.log);
  }
  link.isDown = false;
  await shop.untilEqual();
  for (const node of listVerifiers(boat, van)) await verify(node, shop.nodes);

  for (const device of [till, boat]) {
    await (device === till ? device.kill() : device.stop());
    device.command = current;
    await device.start();
  }
  await server.run(["verify"]);
  shop.stopWriting();
  await shop.untilEqual();
  assert.deepEqual(await readKeptSettings([server, van, boat], "totals"), settings);
  for (const node of shop.nodes) assert.deepEqual(await node.json(["conflicts"]), []);
  for (const node of shop.nodes) await node.run(["status", "--check"]);
  if (hasRoles) [van, boat, kiosk, till].forEach(assertHasRole);
  else await giveRole(shop, server, till);
  await checkBackup(server, store, folder.file("restored.db"), shop.plainPath);
}
