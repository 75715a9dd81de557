/**
 * Creates a three-node cluster with the proxy and a backup store on a release, and upgrades one node at a time to the
 * current source while all nodes accept writes. It checks that every node has exactly the committed rows and every
 * confirmed request, that the release's snapshot and the continued archive restore, and that the cluster can then switch
 * to `serve` and gain a database and an upload directory.
 * It repeats this with two plain clusters, whose schemas are local and replicated, and which get the proxy with that
 * switch. The replicated one first upgrades and downgrades two nodes, and then rebuilds a table while each node is down.
 * Every cluster must keep its settings.
 * If the release has `--files`, a whole site is upgraded and migrated first, which needs the sqlite3 shell.
 * The last two clusters are a server with devices, without and with roles. Two devices are offline during its upgrade.
 *
 *     deno task test:upgrade RELEASE [site|proxy|local|replicated|devices|roles]...
 *
 * RELEASE is a checkout or an executable. Set MARMOT_PROGRAM to upgrade to an executable instead of the source.
 */
import assert from "node:assert/strict";
import { mkdirSync, readdirSync, writeFileSync } from "node:fs";
import { basename, dirname, join } from "node:path";
import process from "node:process";
import {
  checkoutCommand,
  queryDatabase,
  untilBrokersCurrent,
  VersionedNode,
} from "../tests/harness/compatibility/node.ts";
import { upgradeDevices } from "../tests/harness/compatibility/device_upgrade.ts";
import { IssueSites } from "../tests/harness/compatibility/issue_sites.ts";
import { readKeptSettings } from "../tests/harness/compatibility/kept_settings.ts";
import { upgradeSite } from "../tests/harness/compatibility/site_upgrade.ts";
import { runProgram } from "../tests/harness/runner/process.ts";
import { marmotCommand } from "../tests/harness/runner/runtime.ts";
import { type TempFolder, tempFolder } from "../tests/harness/runner/tmp.ts";

const WRITE_INTERVAL_MS = 100;
/** The flags of each cluster's first start, which it must remember. */
const FIRST_FLAGS = {
  proxy: [],
  local: ["--merge", "row"],
  replicated: ["--schema", "replicated", "--id-block", "128"],
} as const;
const KINDS = ["site", "proxy", "local", "replicated", "devices", "roles"] as const;
/**
 * Generated keys make the check cover ID partitions too: if two nodes assign the same ID, a row is lost. The
 * `user_version` would make a new cluster replicate its schema.
 */
const SCHEMA = `PRAGMA journal_mode = WAL; CREATE TABLE note(id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT);
  CREATE TABLE issue(id TEXT PRIMARY KEY, number INTEGER UNIQUE); CREATE TABLE tag(id INTEGER PRIMARY KEY);
  CREATE TABLE setting(name TEXT NOT NULL PRIMARY KEY); PRAGMA user_version = 1;
  CREATE TABLE item(name TEXT NOT NULL PRIMARY KEY, price INT, edits INT);
  INSERT INTO item VALUES ('edited', 1, 0), ('untouched', 1, 0)`;
const ALL_NOTES = "SELECT * FROM note ORDER BY id";

class Workload {
  readonly committed: string[] = [];

  constructor(private readonly nodes: readonly VersionedNode[]) {}

  writeToEachNode(): void {
    for (const node of this.nodes) {
      const body = `${basename(node.path)} ${this.committed.length}`;
      const [row] = node.query(`INSERT INTO note(body) VALUES ('${body}') RETURNING id`);
      this.committed.push(`${row!.id} ${body}`);
    }
  }

  /** Waits until every node has the rows that were committed before the call. */
  async untilReplicated(): Promise<void> {
    const expected = new Set(this.committed);
    for (const node of this.nodes) {
      await node.until(
        `all ${expected.size} committed rows exist`,
        () => expected.isSubsetOf(new Set(listNotes(node))),
      );
    }
  }
}

function listNotes(node: VersionedNode): string[] {
  return node.query(ALL_NOTES).map(({ id, body }) => `${id} ${body}`);
}

/** Adds a column on one node. The others must get it if the schema is replicated, and add it themselves otherwise. */
async function migrate(nodes: readonly VersionedNode[], origin: VersionedNode, workload: Workload): Promise<void> {
  const { schema } = await origin.json<{ schema: string }>(["schema"]);
  const version = Number(origin.query("PRAGMA user_version")[0]!.user_version) + 1;
  const sql = `BEGIN IMMEDIATE; ALTER TABLE setting ADD v${version}; PRAGMA user_version = ${version}; COMMIT`;
  const isMigrated = `SELECT 1 FROM pragma_table_info('setting'), pragma_user_version
    WHERE name = 'v${version}' AND user_version = ${version}`;
  origin.exec(sql);
  workload.writeToEachNode();
  await workload.untilReplicated();
  for (const node of nodes) {
    // This fails if the column has arrived.
    if (schema === "local" && node !== origin) node.exec(sql);
    await node.untilRow(isMigrated);
  }
}

/** Converts every price while a stopped node edits another column. Returns a query that finds a row if both survive. */
async function rebuildBesideEdit(origin: VersionedNode, stopped: VersionedNode): Promise<string> {
  const version = Number(origin.query("PRAGMA user_version")[0]!.user_version) + 1;
  const { price, edits } = origin.query("SELECT * FROM item WHERE name = 'edited'")[0]!;
  stopped.exec("UPDATE item SET edits = edits + 1 WHERE name = 'edited'");
  origin.exec(`BEGIN IMMEDIATE;
    CREATE TABLE rebuilt(name TEXT NOT NULL PRIMARY KEY, price INT DEFAULT ${version}, edits INT);
    INSERT INTO rebuilt SELECT name, price * 10, edits FROM item;
    DROP TABLE item; ALTER TABLE rebuilt RENAME TO item; PRAGMA user_version = ${version}; COMMIT`);
  await origin.run(["wait", "--timeout", "2m"]);
  return `SELECT count(*) FROM item HAVING sum(price = ${price} * 10) = 2 AND sum(edits) = ${edits} + 1`;
}

/** The release must resume from what the new version has written, also after a crash. */
async function abandonUpgrade(
  nodes: readonly VersionedNode[],
  workload: Workload,
  release: readonly string[],
): Promise<void> {
  for (const command of [marmotCommand(), release]) {
    for (const node of nodes.slice(0, 2)) {
      workload.writeToEachNode();
      await (node === nodes[1] ? node.kill() : node.stop());
      workload.writeToEachNode();
      node.command = command;
      await node.start();
      await untilBrokersCurrent(nodes);
    }
    await migrate(nodes, nodes[0]!, workload);
  }
  await nodes[0]!.run(["verify"]);
  console.log(`Upgraded and downgraded two nodes; ${workload.committed.length} rows committed so far.`);
}

async function upgradeUnderWrites(
  nodes: readonly VersionedNode[],
  workload: Workload,
  sites: IssueSites | undefined,
  rebuilds: boolean,
): Promise<void> {
  // A holder that is killed also undoes the pending writes that had no lease.
  const timer = setInterval(() => sites ?? workload.writeToEachNode(), WRITE_INTERVAL_MS);
  try {
    for (const node of nodes) {
      // The new version must also resume from what a crashed release has left.
      await (node === nodes[1] ? node.kill() : node.stop());
      // The first rebuild runs on the release, and the second on an upgraded node beside one that is not.
      const isRebuilt = rebuilds && await rebuildBesideEdit(nodes.find((other) => other !== node)!, node);
      node.command = marmotCommand();
      await node.start(...sites?.flagsOf(node) ?? []);
      await untilBrokersCurrent(nodes);
      await sites?.untilConfirmed(nodes);
      workload.writeToEachNode();
      await workload.untilReplicated();
      if (isRebuilt) await Promise.all(nodes.map((one) => one.untilRow(isRebuilt)));
      // The second node migrates before its own upgrade, after it, and after that of all nodes.
      if (sites === undefined) await migrate(nodes, nodes[1]!, workload);
      // Verification exchanges its own messages, which must also work between versions.
      await node.run(["verify"]);
      console.log(`Upgraded ${basename(node.path)}; ${workload.committed.length} rows committed so far.`);
    }
  } finally {
    clearInterval(timer);
  }
}

/** Restores the release's snapshot, alone and with the archive that both versions have written since. */
async function checkBackups(node: VersionedNode, store: string, snapshot: string, folder: TempFolder): Promise<void> {
  const restore = async (name: string, ...flags: string[]) => {
    const path = folder.file(name);
    const { code, stderr } = await runProgram([
      ...marmotCommand(),
      "restore",
      "--store",
      store,
      "--to",
      path,
      ...flags,
    ]);
    assert.equal(code, 0, stderr);
    return queryDatabase(path, ALL_NOTES);
  };
  const rows = node.query(ALL_NOTES);
  let attempts = 0;
  const isArchived = async () => (await restore(`attempt-${attempts++}.db`)).length === rows.length;
  await node.until("the archive has every row", isArchived);
  assert.deepEqual(await restore("latest.db"), rows);
  const early = await restore("snapshot.db", "--snapshot", snapshot);
  const ids = new Set(early.map(({ id }) => id));
  assert.ok(early.length > 0 && early.length < rows.length);
  assert.deepEqual(early, rows.filter(({ id }) => ids.has(id)));
  await node.run(["verify", "--restore"]);
  console.log(`The release's snapshot has ${early.length} rows, and the latest backup has all ${rows.length}.`);
}

/** Restarts each node with `serve`, a second database and an upload directory, which only the first node has. */
async function switchToSite(nodes: readonly VersionedNode[], sites: IssueSites): Promise<void> {
  const at = ({ path }: VersionedNode, ...names: string[]) => join(dirname(path), ...names);
  const [first, , last] = nodes as [VersionedNode, VersionedNode, VersionedNode];
  queryDatabase(at(first, "queue.db"), "CREATE TABLE job(name TEXT NOT NULL PRIMARY KEY)");
  const write = (node: VersionedNode, name: string) => {
    queryDatabase(at(node, "queue.db"), `INSERT INTO job VALUES ('${name}')`);
    writeFileSync(at(node, "uploads", name), name);
  };
  mkdirSync(at(first, "uploads"));
  write(first, "earlier");
  for (const node of nodes) {
    await node.stop();
    node.command = [...marmotCommand(), "serve"];
    await node.start(at(node, "queue.db"), "--files", at(node, "uploads"), ...sites.flagsOf(node));
    node.command = marmotCommand();
    await untilBrokersCurrent(nodes);
    await sites.untilConfirmed([node]);
  }
  await first.run(["schema", "replicated"]);
  write(last, "later");
  for (const node of nodes) {
    await node.until("both files exist", () => readdirSync(at(node, "uploads")).sort().join() === "earlier,later");
    await node.until("both jobs exist", () => queryDatabase(at(node, "queue.db"), "SELECT * FROM job").length === 2);
  }
  await sites.untilConfirmed(nodes);
  await first.run(["verify"]);
  console.log("Every node serves the site with its second database and its uploads.");
}

async function upgradeCluster(release: readonly string[], kind: keyof typeof FIRST_FLAGS): Promise<void> {
  await using folder = await tempFolder();
  const store = folder.file("store");
  for (const name of ["store", "a", "b", "c"]) mkdirSync(folder.file(name));
  await using a = await VersionedNode.createSeed(release, folder.file("a", "a.db"), "--store", store);
  await using b = await VersionedNode.create(release, folder.file("b", "b.db"), "--store", store);
  await using c = await VersionedNode.create(release, folder.file("c", "c.db"), "--store", store);
  const nodes = [a, b, c];
  a.exec(SCHEMA);
  await using sites = await IssueSites.start(nodes);
  const released = kind === "proxy" ? sites : undefined;
  await a.start(...released?.flagsOf(a) ?? [], ...FIRST_FLAGS[kind]);
  for (const node of [b, c]) await node.start("--join", await a.invite(), ...released?.flagsOf(node) ?? []);
  for (const node of nodes) await node.untilRow("SELECT 1 FROM __marmot__node WHERE name = 'lane'");

  const workload = new Workload(nodes);
  workload.writeToEachNode();
  await workload.untilReplicated();
  await untilBrokersCurrent(nodes);
  await a.run(["snapshot"]);
  const { snapshots } = await a.json<{ snapshots: { id: string }[] }>(["snapshots"]);
  const settings = await readKeptSettings(nodes, "tag");
  if (kind === "replicated") await abandonUpgrade(nodes, workload, release);
  await upgradeUnderWrites(nodes, workload, released, kind === "replicated");
  assert.deepEqual(await readKeptSettings(nodes, "tag"), settings);
  await workload.untilReplicated();
  assert.deepEqual(listNotes(a).sort(), workload.committed.toSorted());
  for (const node of [b, c]) assert.deepEqual(node.query(ALL_NOTES), a.query(ALL_NOTES));
  console.log(`All ${workload.committed.length} committed rows are on every node of the ${kind} cluster.`);
  await checkBackups(a, store, snapshots.map(({ id }) => id).sort().at(-1)!, folder);
  await switchToSite(nodes, sites);
  console.log(`All ${await sites.finish()} requests that the proxies confirmed are on every node.`);
}

async function main([checkout, ...names]: readonly string[]): Promise<number> {
  const kinds = KINDS.filter((kind) => names.length === 0 || names.includes(kind));
  if (checkout === undefined || kinds.length < names.length) {
    console.error(`Usage: deno task test:upgrade RELEASE [${KINDS.join("|")}]...`);
    return 2;
  }
  const release = checkoutCommand(checkout);
  const { stdout: help } = await runProgram([...release, "--help", "--all"]);
  if (kinds.includes("site") && help.includes("--files")) await upgradeSite(release);
  if (kinds.includes("proxy") && help.includes("--proxy")) await upgradeCluster(release, "proxy");
  for (const kind of ["local", "replicated"] as const) if (kinds.includes(kind)) await upgradeCluster(release, kind);
  if (kinds.includes("devices")) await upgradeDevices(release, false);
  if (kinds.includes("roles")) await upgradeDevices(release, true);
  return 0;
}

process.exit(await main(process.argv.slice(2)));
